//! Drafts built from the records of a remote lookup, which may come from several datacenters and may be stale or
//! incomplete.

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::answer_draft::{AnswerDraft, DraftDependencies};
use super::extended_error::ExtendedDnsError;
use super::record::{RecordData, RecordType, ResponseCode};
use super::subject::{LocatedSubject, parse_subject};
use super::zone::Zone;
use super::{DnsQuestion, draft_from_slice};
use crate::catalog::FoundRecords;
use crate::federation::{FederatedRecords, SearchScope};
use crate::lookup::LookupScope;
use crate::weight_scale::WeightScale;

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
    let (domain, labels) = zone.split_name(&question.name)?;
    let Some(LocatedSubject { location, .. }) = parse_subject(&labels, question.record_type) else {
        // The name is that of a datacenter, which the lookup has shown to exist.
        return AnswerDraft::for_parent_name(question, zone);
    };
    // A search list can produce a name without a location. A part then shows that the name was unused when last seen.
    // A prepared query always has a part while the other datacenters are reachable, so that shows nothing.
    let is_partitioned = records.unreachable.iter().any(|name| *name != zone.datacenter);
    let shows_unused = |part: &FoundRecords| part.query.is_none() || is_partitioned;
    let is_foreign = location == LookupScope::Default && records.parts.first().is_some_and(shows_unused);
    let draft_part = |part: &FoundRecords, zone: &Zone| {
        let query = part.query.as_deref();
        let view = part.state.view(&part.authority);
        if part.datacenter == zone.datacenter {
            return draft_from_slice(question, query, view, zone, client);
        }
        // Names in the answer must refer to the datacenter of the records. A zone there is never the caller's.
        let datacenter = part.datacenter.clone();
        let zone = Zone { datacenter, node: None, preference: None, prefers_wan: translates_wan, ..zone.clone() };
        draft_from_slice(question, query, view, &zone, client)
    };
    let mut drafts: Vec<AnswerDraft> =
        records.parts.iter().map(|part| draft_part(part, zone)).collect::<Option<_>>()?;

    // `_all` compares ranks across datacenters, so a preference in one makes health and weight count in all.
    if location == LookupScope::Search(SearchScope::All) && drafts.iter().any(|draft| draft.is_ranked) {
        let zone = Zone { always_ranks: true, ..zone.clone() };
        for (draft, part) in drafts.iter_mut().zip(&records.parts) {
            if !draft.is_ranked {
                *draft = draft_part(part, &zone)?;
            }
        }
    }
    let unusable = drafts.iter_mut().flat_map(|draft| std::mem::take(&mut draft.unusable)).collect();

    // A resolver applies an alias to all record types, so that of one datacenter would hide the addresses of another.
    if drafts.len() > 1 && drafts.iter().any(AnswerDraft::is_alias) && question.record_type != RecordType::A {
        let for_ipv4 = DnsQuestion { record_type: RecordType::A, ..question.clone() };
        let addresses = draft_from_records(&for_ipv4, records, zone, translates_wan, client);
        if addresses.is_some_and(|addresses| addresses.shuffled) {
            for draft in drafts.iter_mut().filter(|draft| draft.is_alias()) {
                draft.sets.clear();
                draft.authority = vec![zone.soa_record(domain)];
            }
        }
    }

    let found = match location {
        LookupScope::Search(SearchScope::All) => {
            let is_local = records.parts.iter().map(|part| part.datacenter == zone.datacenter);
            unite(drafts.into_iter().zip(is_local).collect())
        }
        LookupScope::Search(SearchScope::Group(_)) | LookupScope::Datacenter(_) | LookupScope::Default => drafts.pop(),
    };

    let absent = if zone.has_names_below(&question.name) { ResponseCode::NoError } else { ResponseCode::NxDomain };
    let mut draft = found.unwrap_or_else(|| AnswerDraft {
        authority: vec![zone.soa_record(domain)],
        ..AnswerDraft::empty(absent, DraftDependencies::Everything)
    });

    // Resolvers cache a negative answer whatever its extended error, so a name of ours gets one only from current data.
    let is_current = records.unreachable.is_empty() && records.age().is_none();
    if draft.code == ResponseCode::NxDomain && !is_current && !is_foreign {
        return Some(AnswerDraft::unreachable());
    }
    if !records.unreachable.is_empty() {
        draft.mark(ExtendedDnsError::NoReachableAuthority);
    }

    if records.age().is_some() {
        draft.mark(ExtendedDnsError::StaleAnswer);
    }
    Some(AnswerDraft { dependencies: DraftDependencies::Everything, unusable, ..draft })
}

impl AnswerDraft {
    /// Returns whether the draft for a service has aliases. Its address and SRV records would be shuffled.
    fn is_alias(&self) -> bool {
        !self.shuffled && !self.sets.is_empty()
    }

    /// Returns the answer without records for a name that can only have names below it, or `None` for any other name.
    pub fn for_parent_name(question: &DnsQuestion, zone: &Zone) -> Option<Self> {
        let (domain, labels) = zone.split_name(&question.name)?;
        let draft = Self::empty(ResponseCode::NoError, DraftDependencies::Everything);
        let draft = Self { authority: vec![zone.soa_record(domain)], is_empty_non_terminal: true, ..draft };
        parse_subject(&labels, question.record_type).is_none().then_some(draft)
    }
}

/// Combines the drafts of several datacenters, each paired with whether it is the local one. The records of one rank
/// keep this order. Returns `None` if no datacenter has the service.
fn unite(drafts: Vec<(AnswerDraft, bool)>) -> Option<AnswerDraft> {
    let mut existing: Vec<_> = drafts.into_iter().filter(|(draft, _)| draft.code == ResponseCode::NoError).collect();
    let outranked: Vec<_> = existing.iter_mut().flat_map(|(draft, _)| std::mem::take(&mut draft.outranked)).collect();
    // Aliases cannot be combined with anything, so they are the answer only if they outrank all addresses.
    let order = |draft: &AnswerDraft| (draft.sets.is_empty(), draft.best_rank(), !draft.shuffled);
    let best = (0..existing.len()).min_by_key(|position| order(&existing[*position].0))?;

    let mut united = if existing[best].0.shuffled {
        let listing = existing.extract_if(.., |(draft, _)| draft.shuffled).collect();
        unite_records(listing)
    } else {
        existing.remove(best).0
    };
    united.outranked.extend(outranked);
    united.note_outranked(existing.into_iter().flat_map(|(draft, _)| draft.sets).flatten());
    Some(united)
}

/// Ranks the address or SRV records of several datacenters as one answer.
fn unite_records(listing: Vec<(AnswerDraft, bool)>) -> AnswerDraft {
    let records_max = listing.first().map_or(usize::MAX, |(draft, _)| draft.records_max);
    // A client compares the SRV weights of all other datacenters with each other.
    let scale = listing.iter().map(|(draft, _)| draft.weight_scale).max().unwrap_or(WeightScale::ONE);
    let mut bundles = Vec::new();
    for (position, (draft, is_local)) in listing.into_iter().enumerate() {
        for mut bundle in draft.sets.into_iter().flatten() {
            bundle.remoteness = if is_local { 0 } else { position + 1 };
            if let RecordData::Srv { priority, weight, .. } = &mut bundle.answer.data {
                // The ranks are counted again, and must not hide a duplicate until then.
                *priority = 0;
                if !is_local {
                    *weight = scale.convert(*weight, draft.weight_scale);
                }
            }
            bundles.push(bundle);
        }
    }

    bundles.sort_by_key(|bundle| (bundle.rank(), bundle.remoteness));
    let mut seen = BTreeSet::new();
    bundles.retain(|bundle| seen.insert(bundle.answer.data.clone()));
    AnswerDraft { records_max, ..AnswerDraft::ranked(bundles, DraftDependencies::Everything) }
}
