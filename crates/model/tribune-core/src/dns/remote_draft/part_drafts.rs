//! The drafts of the datacenters in a remote lookup, and the steps that make one draft of them. Whether the records are
//! stale or incomplete plays no part here.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use super::{RemoteDraftSource, RemoteQuestion};
use crate::dns::steering::steer_srv_records;
use crate::dns::{AnswerDraft, DnsQuestion, DraftDependencies, RecordData, RecordType, ResponseCode, Zone};
use crate::federation::SearchScope;
use crate::lookup::LookupScope;
use crate::weight_scale::WeightScale;

/// One draft for each part of the records, in the same order.
pub(super) struct PartDrafts<'a> {
    remote: &'a RemoteQuestion<'a>,
    parts: Vec<PartDraft>,
}

/// The draft for one datacenter.
struct PartDraft {
    draft: AnswerDraft,
    is_local: bool,
}

impl<'a> PartDrafts<'a> {
    /// Drafts each datacenter on its own. Returns `None` if such a question never needs a remote lookup.
    pub(super) fn draft(remote: &'a RemoteQuestion<'a>) -> Option<Self> {
        let RemoteDraftSource { records, zone, .. } = remote.source;
        let mut parts = Vec::with_capacity(records.parts.len());
        for found in &records.parts {
            let draft = remote.draft_part(found, zone)?;
            parts.push(PartDraft { draft, is_local: found.datacenter == zone.datacenter });
        }
        Some(Self { remote, parts })
    }

    /// Drafts the unranked datacenters again, with ranks, if another one is ranked. `_all` compares ranks across
    /// datacenters, so a preference in one makes health and weight count in all.
    pub(super) fn rank(mut self) -> Option<Self> {
        let remote = self.remote;
        let is_union = remote.location == LookupScope::Search(SearchScope::All);
        if !is_union || !self.parts.iter().any(|part| part.draft.is_ranked) {
            return Some(self);
        }

        let zone = Zone { always_ranks: true, ..remote.source.zone.clone() };
        for (part, found) in self.parts.iter_mut().zip(&remote.source.records.parts) {
            if !part.draft.is_ranked {
                part.draft = remote.draft_part(found, &zone)?;
            }
        }
        Some(self)
    }

    /// Drops the aliases if the name has IPv4 addresses. A resolver applies an alias to all record types, so that of
    /// one datacenter would hide the addresses of another.
    pub(super) fn drop_aliases(mut self) -> Self {
        let remote = self.remote;
        let has_competing_alias = self.parts.len() > 1 && self.parts.iter().any(|part| part.draft.is_alias());
        // The drafts of an A question contain those addresses, so combining them already chooses between the two.
        if !has_competing_alias || remote.question.record_type == RecordType::A {
            return self;
        }

        if draft_for_ipv4(remote).is_some_and(|addresses| addresses.shuffled) {
            for part in self.parts.iter_mut().filter(|part| part.draft.is_alias()) {
                part.draft.sets.clear();
                part.draft.authority = vec![remote.source.zone.soa_record(remote.domain)];
            }
        }
        self
    }

    /// Returns one draft, which reports the unusable registrations of all datacenters.
    pub(super) fn combine(self) -> AnswerDraft {
        let Self { remote, mut parts } = self;
        let unusable = parts.iter_mut().flat_map(|part| std::mem::take(&mut part.draft.unusable)).collect();
        let found = match remote.location {
            LookupScope::Search(SearchScope::All) => unite(parts),
            // The lookup has already chosen the datacenter.
            LookupScope::Search(SearchScope::Group(_)) | LookupScope::Datacenter(_) | LookupScope::Default => {
                parts.pop().map(|part| part.draft)
            }
        };
        let draft = found.unwrap_or_else(|| remote.draft_absence());
        AnswerDraft { dependencies: DraftDependencies::Everything, unusable, ..draft }
    }
}

impl AnswerDraft {
    /// Returns whether the draft for a service has aliases. Its address and SRV records would be shuffled.
    fn is_alias(&self) -> bool {
        !self.shuffled && !self.sets.is_empty()
    }
}

/// Returns the combined draft that an A question for the same name gets from the same records.
fn draft_for_ipv4(remote: &RemoteQuestion<'_>) -> Option<AnswerDraft> {
    let question = DnsQuestion { record_type: RecordType::A, ..remote.question.clone() };
    // The name is parsed again, because only an SRV question may omit the keyword.
    let for_ipv4 = RemoteQuestion::parse(&question, remote.source)?;
    let drafts = PartDrafts::draft(&for_ipv4)?.rank()?;
    Some(drafts.combine())
}

/// Combines the drafts of several datacenters. The records of one rank keep this order. Returns `None` if no datacenter
/// has the service.
fn unite(parts: Vec<PartDraft>) -> Option<AnswerDraft> {
    let mut existing: Vec<_> = parts.into_iter().filter(|part| part.draft.code == ResponseCode::NoError).collect();
    let outranked: Vec<_> = existing.iter_mut().flat_map(|part| std::mem::take(&mut part.draft.outranked)).collect();
    // Aliases cannot be combined with anything, so they are the answer only if they outrank all addresses.
    let order = |draft: &AnswerDraft| (draft.sets.is_empty(), draft.best_rank(), !draft.shuffled);
    let best = (0..existing.len()).min_by_key(|position| order(&existing[*position].draft))?;

    let is_only_choice = existing.len() == 1 && existing[best].draft.sets.len() > 1;
    let mut united = if existing[best].draft.shuffled && !is_only_choice {
        let listing = existing.extract_if(.., |part| part.draft.shuffled).collect();
        unite_records(listing)
    } else {
        existing.remove(best).draft
    };
    united.outranked.extend(outranked);
    united.note_outranked(existing.into_iter().flat_map(|part| part.draft.sets).flatten());
    Some(united)
}

/// Ranks the address or SRV records of several datacenters as one answer.
fn unite_records(listing: Vec<PartDraft>) -> AnswerDraft {
    let records_max = listing.first().map_or(usize::MAX, |part| part.draft.records_max);
    // A client compares the SRV weights of all other datacenters with each other.
    let scale = listing.iter().map(|part| part.draft.weight_scale).max().unwrap_or(WeightScale::ONE);
    let has_rule = listing.iter().any(|part| part.draft.is_steered());
    let mut bundles = Vec::new();
    for (position, PartDraft { draft, is_local }) in listing.into_iter().enumerate() {
        let is_beside_rule = has_rule && !draft.is_steered();
        // Any further sets are aliases, which cannot be combined.
        for mut bundle in draft.sets.into_iter().take(1).flatten() {
            bundle.remoteness = if is_local { 0 } else { position + 1 };
            if let RecordData::Srv { priority, weight, .. } = &mut bundle.answer.data {
                // The ranks are counted again, and must not hide a duplicate until then.
                *priority = 0;
                if !is_local {
                    *weight = scale.convert(*weight, draft.weight_scale);
                }
            }
            if is_beside_rule {
                bundle.claim_own_weight();
            }
            bundles.push(bundle);
        }
    }

    bundles.sort_by_key(|bundle| (bundle.rank(), bundle.remoteness));
    steer_srv_records(&mut bundles);
    // A record belongs to the first datacenter that has it. There, each tag of a traffic rule may have it once.
    let mut owners = BTreeMap::new();
    bundles.retain(|bundle| match owners.entry(bundle.answer.data.clone()) {
        Entry::Vacant(unowned) => {
            unowned.insert(bundle.remoteness);
            true
        }
        Entry::Occupied(owner) => {
            let is_address = bundle.answer.data.record_type() != RecordType::SRV;
            is_address && bundle.share().is_some() && *owner.get() == bundle.remoteness
        }
    });
    AnswerDraft { records_max, ..AnswerDraft::ranked(bundles, DraftDependencies::Everything) }
}
