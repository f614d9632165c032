//! Decides whether a datacenter keeps its rank in a failover: while it responds, and until it has been silent for
//! [`SourceContact::SILENCE_MAX`].
//!
//! Silence counts from the first call without a response, and not from the last response. An idle link is quiet without
//! anything being wrong, and so is a server that was down itself. For the count to start in time, a datacenter whose
//! rank matters is called every second.

use std::time::Duration;

use tokio::time::Instant;
use tribune_core::SourceContact;

use super::DatacenterMirror;

/// Time for which a datacenter is called every second after a lookup has ranked it. It outlasts the longest blocking
/// query.
const RANKED_TIME: Duration = Duration::from_secs(15 * 60);

/// Whether the source owes a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SourceSilence {
    /// It has responded to the last call that did not wait for a change.
    Ended,
    /// No call has had a usable response since this time.
    Since(Instant),
    /// The same since this server has started, and for as long before that as it knows of. Its downtime does not count.
    SinceStart(Instant),
}

impl SourceSilence {
    /// Notes a call that needs a response now, or one that has ended without a usable one.
    pub(super) fn begin(&mut self, now: Instant) {
        if *self == Self::Ended {
            *self = Self::Since(now);
        }
    }
}

impl DatacenterMirror {
    pub(super) fn contact(&self, now: Instant) -> SourceContact {
        if self.copy.header().is_none() {
            return SourceContact::NEVER;
        }
        // A sibling may have had a response since the silence began.
        let silent_for = |since: Instant| now - since.max(self.confirmed_at);
        let last_response = now - self.decided_at.map_or(self.confirmed_at, |at| at.max(self.confirmed_at));
        match self.silence {
            SourceSilence::Ended => SourceContact { silence: Duration::ZERO, last_response },
            SourceSilence::Since(since) => SourceContact { silence: silent_for(since), last_response },
            SourceSilence::SinceStart(since) => {
                SourceContact { silence: silent_for(since), last_response: silent_for(since) }
            }
        }
    }

    pub(super) fn is_ranked(&self, now: Instant) -> bool {
        self.ranked_at.is_some_and(|at| now - at < RANKED_TIME)
    }

    /// Notes that the link has had a response. A call that is still under way then is slow, as on a full line.
    pub(super) fn note_link_response(&mut self, at: Instant) {
        if let SourceSilence::Since(since) = &mut self.silence {
            *since = at.max(*since);
        }
    }

    /// Takes over a silence from before this server started. A restart would otherwise keep clients at a dead datacenter
    /// for longer, or send them back to it.
    pub(super) fn inherit_silence(&mut self, silence: Duration, now: Instant) {
        if let SourceSilence::SinceStart(since) = &mut self.silence {
            *since = now.checked_sub(silence).unwrap_or(self.confirmed_at).min(*since);
        }
    }
}
