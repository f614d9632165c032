//! Extended DNS Errors (RFC 8914), which mark answers that are stale or incomplete.

use super::answer_draft::{AnswerDraft, DraftDependencies};
use super::record::ResponseCode;

/// Maximum TTL of a marked answer in seconds, so that resolvers ask again soon after a partition heals (RFC 8767, 4).
const MARKED_TTL_MAX: u32 = 30;

/// An Extended DNS Error, by its code. Only clients that use EDNS receive it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u16)]
pub enum ExtendedDnsError {
    /// The answer uses records that their datacenter could not confirm.
    StaleAnswer = 3,
    /// The DNS token may read no name of this kind.
    Prohibited = 18,
    /// A datacenter that could have changed the answer is unreachable.
    NoReachableAuthority = 22,
}

impl AnswerDraft {
    /// Returns the SERVFAIL for an unreachable datacenter.
    pub fn unreachable() -> Self {
        let extended_error = Some(ExtendedDnsError::NoReachableAuthority);
        Self { extended_error, ..Self::empty(ResponseCode::ServFail, DraftDependencies::Everything) }
    }

    /// Turns NXDOMAIN into SERVFAIL, for a DNS token that cannot see whether the name exists. Resolvers would cache the
    /// denial, and load balancers would drop their backends.
    #[must_use]
    pub fn without_denial(self) -> Self {
        if self.code != ResponseCode::NxDomain {
            return self;
        }
        let extended_error = Some(ExtendedDnsError::Prohibited);
        Self { extended_error, ..Self::empty(ResponseCode::ServFail, self.dependencies) }
    }

    /// Marks the answer and caps its TTLs. [`ExtendedDnsError::StaleAnswer`] takes precedence over the other error.
    pub fn mark(&mut self, error: ExtendedDnsError) {
        if self.extended_error != Some(ExtendedDnsError::StaleAnswer) {
            self.extended_error = Some(error);
        }
        let fixed = self.answer.iter_mut().chain(&mut self.authority).chain(&mut self.additional);
        let bundles = self.sets.iter_mut().flatten();
        let bundled = bundles.flat_map(|bundle| std::iter::once(&mut bundle.answer).chain(&mut bundle.additional));
        for record in fixed.chain(bundled) {
            record.ttl = record.ttl.min(MARKED_TTL_MAX);
        }
    }
}
