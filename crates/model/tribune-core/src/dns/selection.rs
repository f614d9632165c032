//! Selects and orders the records of a draft for one client. The caller's encoder reports how many of them fit.
//!
//! An answer that is too large loses its optional additional records first, then the addresses of targets, which a
//! client can look up, and only then records from the end of the shuffled set. The exception is a sample: an
//! incomplete datagram without the TC bit. It is all that the client will see, so each record keeps its address.
//!
//! Aliases (CNAME) do not count toward record limits, because they are useless without their targets' addresses.

use std::collections::BTreeMap;
use std::ops::Range;

use super::answer_draft::{AnswerDraft, MessageSection, RecordBundle};
use super::client_limits::{DnsClientLimits, DnsTransport};
use super::record::{DnsRecord, RecordData, RecordOwner, RecordType};
use super::steering::RecordSteering;
use super::weights::{choose_by_weight, random_rank};
use super::zone::Zone;
use crate::split_mix::SplitMix64;

/// The number of addresses for which dropping one SRV record usually makes room.
const ADDRESSES_PER_RECORD: usize = 3;
/// Maximum length of the text of a TXT record next to an SRV record. A higher length byte looks like a name pointer.
const BUNDLED_TEXT_BYTES_MAX: usize = 191;

/// The structure of a draft. It refers to records by their positions in a table, which the caller keeps in the form
/// that its encoder needs.
#[derive(Debug, Clone)]
pub struct AnswerLayout {
    answer: Range<usize>,
    authority: Range<usize>,
    additional: Range<usize>,
    sets: Vec<Vec<BundleLayout>>,
    set_weights: Vec<u16>,
    /// The additional records of all bundles.
    bundled: Vec<BundledRecord>,
    record_count: usize,
    shuffled: bool,
    /// Whether the bundles differ in weight. Otherwise a cheaper shuffle suffices.
    is_weighted: bool,
    group_ends: Vec<usize>,
    set_section: MessageSection,
    records_max: usize,
    steering: Option<RecordSteering>,
}

/// The records of one message.
#[derive(Debug, Clone, Default)]
pub struct SelectedRecords {
    /// Positions in the table, in the order of the message: answer, authority and additional section.
    pub positions: Vec<usize>,
    /// The index in `positions` at which the answer section ends.
    pub answer_end: usize,
    /// The index in `positions` at which the authority section ends.
    pub authority_end: usize,
    /// The index in `positions` at which the optional additional records start.
    essential_end: usize,
    /// Whether the size must be measured without name compression, because a forwarder may expand the names.
    pub is_measured_uncompressed: bool,
    /// Whether the message gets the TC bit.
    pub is_truncated: bool,
    /// The number of records of the set that the client's limits excluded.
    pub dropped: usize,
    /// The weights that replace those of the first records, in an incomplete SRV answer that a traffic rule steers.
    pub srv_weights: Vec<u16>,
}

#[derive(Debug, Clone)]
struct BundleLayout {
    answer: usize,
    is_alias: bool,
    weight: u16,
    /// A range of [`AnswerLayout::bundled`].
    additional: Range<usize>,
}

#[derive(Debug, Clone)]
struct BundledRecord {
    position: usize,
    /// Whether the client needs it to use the answer: the first address of the target.
    is_essential: bool,
}

/// The table of a draft's records while it is being built.
#[derive(Default)]
struct DnsRecordTable<'d> {
    records: Vec<&'d DnsRecord>,
    bundled: Vec<BundledRecord>,
    /// The positions of additional records, which several bundles may share.
    shared: BTreeMap<&'d DnsRecord, usize>,
}

impl AnswerLayout {
    /// Returns the layout of a draft and the table of its records.
    pub fn of(draft: &AnswerDraft) -> (Self, Vec<&DnsRecord>) {
        let mut table = DnsRecordTable::default();
        let mut layout = Self {
            answer: table.add_all(&draft.answer),
            authority: table.add_all(&draft.authority),
            additional: table.add_all(&draft.additional),
            sets: draft.sets.iter().map(|set| set.iter().map(|bundle| table.add_bundle(bundle)).collect()).collect(),
            set_weights: draft.set_weights(),
            bundled: table.bundled,
            record_count: table.records.len(),
            shuffled: draft.shuffled,
            is_weighted: draft.sets.iter().any(|set| set.windows(2).any(|pair| pair[0].weight != pair[1].weight)),
            group_ends: draft.group_ends.clone(),
            set_section: draft.set_section,
            records_max: draft.records_max,
            steering: None,
        };
        let positions = layout.sets.iter().take(1).flatten().map(|bundle| bundle.answer);
        layout.steering = RecordSteering::of(draft, positions, layout.record_count);
        (layout, table.records)
    }

    /// Returns the approximate memory usage in bytes.
    pub fn memory_bytes(&self) -> usize {
        let sets: usize = self.sets.iter().map(|set| size_of_val(set.as_slice())).sum();
        sets + size_of_val(self.bundled.as_slice()) + self.steering.as_ref().map_or(0, RecordSteering::memory_bytes)
    }

    /// Selects the records for a client. `salt` must be fresh random bits: they decide the order. `count_fitting`
    /// returns how many of the given records, from the first, fit into the message.
    pub fn select(
        &self,
        client: DnsClientLimits,
        zone: &Zone,
        salt: u64,
        count_fitting: &dyn Fn(&SelectedRecords) -> usize,
    ) -> SelectedRecords {
        let mut random = SplitMix64(salt);
        let set = self.choose_set(&mut random);
        let aliases = set.iter().take_while(|bundle| bundle.is_alias).count();
        let steered = self.steer_bundles(set, &mut random);
        let available = steered.as_ref().map_or(set.len(), Vec::len).min(self.records_max.saturating_add(aliases));
        let allowed = available.min(client.records_max(zone) + aliases);
        let mut chosen = steered.unwrap_or_else(|| self.choose_bundles(set, allowed, &mut random));
        chosen.truncate(allowed);

        let signals_truncation = client.signals_truncation(zone);
        let gets_samples = client.transport == DnsTransport::Udp && !signals_truncation;
        // Aliases without their addresses are as useless as an empty answer.
        let useful_min = allowed.min(if allowed > aliases { aliases + 1 } else { 1 });
        loop {
            let mut selected = self.list_records(&chosen, available - chosen.len());
            selected.is_measured_uncompressed = client.is_plain_udp() && gets_samples && selected.dropped > 0;
            selected.is_truncated = selected.dropped > 0 && signals_truncation;
            let fitting = count_fitting(&selected);

            let spare = chosen.len() - useful_min;
            let mut excess = selected.authority_end.saturating_sub(fitting);
            if excess > spare {
                return SelectedRecords { dropped: available, ..SelectedRecords::truncated() };
            }
            if excess == 0 && gets_samples && selected.dropped > 0 {
                excess = selected.essential_end.saturating_sub(fitting).div_ceil(ADDRESSES_PER_RECORD).min(spare);
            }
            if excess == 0 {
                selected.srv_weights = self.replace_weights(&chosen, selected.dropped);
                return selected.trim_additional(fitting);
            }
            chosen.truncate(chosen.len() - excess);
        }
    }

    fn choose_set(&self, random: &mut SplitMix64) -> &[BundleLayout] {
        match self.sets.as_slice() {
            [] => &[],
            [only] => only,
            several => &several[choose_by_weight(self.set_weights.iter().copied(), random).unwrap_or_default()],
        }
    }

    /// Returns the [`SelectedRecords::srv_weights`] of a message. Those of a complete one are in its records already.
    fn replace_weights(&self, chosen: &[&BundleLayout], dropped: usize) -> Vec<u16> {
        match &self.steering {
            Some(steering) if dropped > 0 => steering.sample_weights(chosen.iter().map(|bundle| bundle.answer)),
            Some(_) | None => Vec::new(),
        }
    }

    /// Returns all bundles that a traffic rule leaves for one client, in order, or `None` if no rule steers them.
    fn steer_bundles<'s>(&self, set: &'s [BundleLayout], random: &mut SplitMix64) -> Option<Vec<&'s BundleLayout>> {
        let steering = self.steering.as_ref()?;
        let mut order = self.choose_bundles(set, set.len(), random);
        let first_group = self.group_ends.first().map_or(set.len(), |end| set.len().min(*end));
        steering.arrange(&mut order, |bundle| bundle.answer, if self.shuffled { first_group } else { 0 }, random);
        Some(order)
    }

    /// Returns `count` bundles: random ones in random order, group by group, or the first ones if the order is fixed.
    fn choose_bundles<'s>(
        &self,
        set: &'s [BundleLayout],
        count: usize,
        random: &mut SplitMix64,
    ) -> Vec<&'s BundleLayout> {
        if !self.shuffled || set.first().is_some_and(|bundle| bundle.is_alias) {
            return set.iter().take(count).collect();
        }

        let mut order: Vec<&BundleLayout> = set.iter().collect();
        let mut group_ends = self.group_ends.iter().copied();
        let mut end = 0;
        for at in 0..count {
            while end <= at {
                end = group_ends.next().unwrap_or(set.len()).clamp(at, set.len());
                if self.is_weighted {
                    order[at..end].sort_by_cached_key(|bundle| random_rank(bundle.weight, random));
                }
            }
            if !self.is_weighted {
                order.swap(at, at + random.next_below(end - at));
            }
        }
        order.truncate(count);
        order
    }

    /// Lists the records of a message with these bundles. Only a complete set gets the optional ones.
    fn list_records(&self, chosen: &[&BundleLayout], dropped: usize) -> SelectedRecords {
        let set_in = |section: MessageSection| {
            let count = if section == self.set_section { chosen.len() } else { 0 };
            chosen.iter().take(count).map(|bundle| bundle.answer)
        };
        let mut positions = Vec::with_capacity(2 * chosen.len() + 1);
        positions.extend(self.answer.clone().chain(set_in(MessageSection::Answer)));
        let answer_end = positions.len();
        positions.extend(self.authority.clone().chain(set_in(MessageSection::Authority)));
        let authority_end = positions.len();

        let mut is_listed = vec![false; self.record_count];
        let mut list_once = |record: &BundledRecord| {
            (!std::mem::replace(&mut is_listed[record.position], true)).then_some(record.position)
        };
        let bundled = chosen.iter().flat_map(|bundle| &self.bundled[bundle.additional.clone()]);
        positions.extend(bundled.clone().filter(|record| record.is_essential).filter_map(&mut list_once));
        let essential_end = positions.len();
        if dropped == 0 {
            positions.extend(bundled.filter_map(list_once).chain(self.additional.clone()));
        }
        SelectedRecords { positions, answer_end, authority_end, essential_end, dropped, ..SelectedRecords::default() }
    }
}

impl SelectedRecords {
    /// Returns an empty message with the TC bit, which makes the client retry over TCP.
    pub fn truncated() -> Self {
        Self { is_truncated: true, ..Self::default() }
    }

    /// Drops the additional records that do not fit. The optional ones are kept or dropped together.
    fn trim_additional(mut self, fitting: usize) -> Self {
        if fitting < self.positions.len() {
            self.positions.truncate(fitting.min(self.essential_end));
        }
        self
    }
}

impl<'d> DnsRecordTable<'d> {
    fn add_all(&mut self, records: &'d [DnsRecord]) -> Range<usize> {
        let start = self.records.len();
        self.records.extend(records);
        start..self.records.len()
    }

    fn add_bundle(&mut self, bundle: &'d RecordBundle) -> BundleLayout {
        let answer = self.records.len();
        self.records.push(&bundle.answer);

        let start = self.bundled.len();
        let mut has_address = false;
        for record in bundle.additional.iter().filter(|record| may_accompany(record, &bundle.answer)) {
            let is_essential = !has_address && record.data.record_type() != RecordType::TXT;
            has_address |= is_essential;
            let position = *self.shared.entry(record).or_insert(self.records.len());
            if position == self.records.len() {
                self.records.push(record);
            }
            self.bundled.push(BundledRecord { position, is_essential });
        }

        let is_alias = bundle.answer.data.record_type() == RecordType::CNAME;
        BundleLayout { answer, is_alias, weight: bundle.weight, additional: start..self.bundled.len() }
    }
}

/// Returns whether an additional record of `answer` is sent: only the target's own addresses and short texts are.
///
/// HAProxy reads the data of an additional record that is not an address as the start of the next record's name. It
/// recovers from a short text, but after a long one or an alias it may reject the whole message.
fn may_accompany(record: &DnsRecord, answer: &DnsRecord) -> bool {
    if let RecordData::Txt(text) = &record.data {
        return text.len() <= BUNDLED_TEXT_BYTES_MAX;
    }
    let RecordOwner::Name(owner) = &record.owner else { return false };
    let is_of_target = answer.data.target().is_some_and(|target| target.eq_ignore_case(owner));
    is_of_target && record.data.record_type() != RecordType::CNAME
}
