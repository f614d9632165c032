//! Drafts built from the records of a remote lookup, which may come from several datacenters and may be stale or
//! incomplete.
//!
//! ```text
//!  records ─▶ draft ─▶ rank ─▶ drop aliases ─▶ combine ─▶ mark ─▶ AnswerDraft
//!             └──── one draft per datacenter ────┘
//! ```

mod part_drafts;

use std::net::IpAddr;

use super::answer_draft::{AnswerDraft, DraftDependencies};
use super::extended_error::ExtendedDnsError;
use super::record::ResponseCode;
use super::subject::{LocatedSubject, parse_subject};
use super::zone::Zone;
use super::{DnsQuestion, DomainName, draft_from_slice};
use crate::catalog::FoundRecords;
use crate::federation::FederatedRecords;
use crate::lookup::LookupScope;
use part_drafts::PartDrafts;

/// Builds the draft for [`DnsResolution::AskRemote`](super::DnsResolution::AskRemote) from the records that were found.
///
/// `zone` is the local zone, and `client` is the address that a prepared query sorts by. The draft is marked if it is
/// stale or incomplete, and is a SERVFAIL if nothing was found while a datacenter is unreachable. Returns `None` if
/// such a question never needs a remote lookup.
pub fn draft_from_records(
    question: &DnsQuestion,
    records: &FederatedRecords,
    zone: &Zone,
    translates_wan: bool,
    client: IpAddr,
) -> Option<AnswerDraft> {
    let source = RemoteDraftSource { records, zone, translates_wan, client };
    let Some(remote) = RemoteQuestion::parse(question, source) else {
        // The name is that of a datacenter, which the lookup has shown to exist, or it is outside the zone.
        return AnswerDraft::for_parent_name(question, zone);
    };
    let combined = PartDrafts::draft(&remote)?.rank()?.drop_aliases().combine();
    Some(remote.mark(combined))
}

/// The inputs of a draft besides its question. See [`draft_from_records`].
#[derive(Clone, Copy)]
struct RemoteDraftSource<'a> {
    records: &'a FederatedRecords,
    zone: &'a Zone,
    translates_wan: bool,
    client: IpAddr,
}

/// A question that has a subject, with the records that were found for it.
struct RemoteQuestion<'a> {
    question: &'a DnsQuestion,
    /// The domain of the zone that holds the name.
    domain: &'a DomainName,
    location: LookupScope,
    source: RemoteDraftSource<'a>,
}

/// How far the records of a lookup can be relied on.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RecordReliability {
    /// Every datacenter that matters has confirmed its records.
    Current,
    /// The records are confirmed, but a datacenter that could have changed the result is unreachable.
    Incomplete,
    /// Some records could not be confirmed. Others may be missing too.
    Stale,
}

impl<'a> RemoteQuestion<'a> {
    /// Returns `None` if the name is outside the zone or has no subject.
    fn parse(question: &'a DnsQuestion, source: RemoteDraftSource<'a>) -> Option<Self> {
        let (domain, labels) = source.zone.split_name(&question.name)?;
        let LocatedSubject { location, .. } = parse_subject(&labels, question.record_type)?;
        Some(Self { question, domain, location, source })
    }

    /// Returns the draft for the records of one datacenter. `zone` is the local one.
    fn draft_part(&self, part: &FoundRecords, zone: &Zone) -> Option<AnswerDraft> {
        let RemoteDraftSource { translates_wan, client, .. } = self.source;
        let query = part.query.as_deref();
        let view = part.state.view(&part.authority);
        if part.datacenter == zone.datacenter {
            return draft_from_slice(self.question, query, view, zone, client);
        }
        // Names in the answer must refer to the datacenter of the records. A zone there is never the caller's.
        let datacenter = part.datacenter.clone();
        let zone = Zone { datacenter, node: None, preference: None, prefers_wan: translates_wan, ..zone.clone() };
        draft_from_slice(self.question, query, view, &zone, client)
    }

    /// Returns the draft for a subject that no datacenter has.
    fn draft_absence(&self) -> AnswerDraft {
        let zone = self.source.zone;
        let has_names_below = zone.has_names_below(&self.question.name);
        let code = if has_names_below { ResponseCode::NoError } else { ResponseCode::NxDomain };
        let authority = vec![zone.soa_record(self.domain)];
        AnswerDraft { authority, ..AnswerDraft::empty(code, DraftDependencies::Everything) }
    }

    /// Marks a draft from stale or incomplete records, or replaces it with a SERVFAIL.
    fn mark(&self, mut draft: AnswerDraft) -> AnswerDraft {
        let error = match RecordReliability::of(self.source.records) {
            RecordReliability::Current => return draft,
            RecordReliability::Incomplete => ExtendedDnsError::NoReachableAuthority,
            RecordReliability::Stale => ExtendedDnsError::StaleAnswer,
        };
        // Resolvers cache a negative answer whatever its extended error, so a name of ours gets one only from current
        // data.
        if draft.code == ResponseCode::NxDomain && !self.is_foreign() {
            return AnswerDraft::unreachable();
        }
        draft.mark(error);
        draft
    }

    /// Returns whether a name that was not found is probably not meant for this zone.
    ///
    /// A search list can produce a name without a location. A part then shows that the name was unused when last seen.
    /// A prepared query always has a part while the other datacenters are reachable, so that shows nothing.
    fn is_foreign(&self) -> bool {
        let RemoteDraftSource { records, zone, .. } = self.source;
        let is_partitioned = records.unreachable.iter().any(|name| *name != zone.datacenter);
        let shows_unused = |part: &FoundRecords| part.query.is_none() || is_partitioned;
        self.location == LookupScope::Default && records.parts.first().is_some_and(shows_unused)
    }
}

impl RecordReliability {
    fn of(records: &FederatedRecords) -> Self {
        if records.age().is_some() {
            Self::Stale
        } else if records.unreachable.is_empty() {
            Self::Current
        } else {
            Self::Incomplete
        }
    }
}

impl AnswerDraft {
    /// Returns the answer without records for a name that can only have names below it, or `None` for any other name.
    pub fn for_parent_name(question: &DnsQuestion, zone: &Zone) -> Option<Self> {
        let (domain, labels) = zone.split_name(&question.name)?;
        let draft = Self::empty(ResponseCode::NoError, DraftDependencies::Everything);
        let draft = Self { authority: vec![zone.soa_record(domain)], is_empty_non_terminal: true, ..draft };
        parse_subject(&labels, question.record_type).is_none().then_some(draft)
    }
}

#[cfg(test)]
mod tests;
