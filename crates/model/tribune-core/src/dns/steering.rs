//! Applies the shares of a [traffic rule](crate::traffic) to records.
//!
//! Resolvers and forwarders reorder addresses, so their order cannot carry a share. Each answer therefore has the
//! addresses of only one tag, which is drawn by share. SRV records carry the shares as weights, so all of them stay.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use super::answer_draft::{AnswerDraft, RecordBundle};
use super::record::{RecordData, RecordType};
use crate::split_mix::SplitMix64;
use crate::traffic::{InstanceShare, traffic_fractions};

/// HAProxy divides an SRV weight by this and rounds up, so only multiples of it keep their ratio there.
const SRV_WEIGHT_STEP: u32 = 256;
/// The number of steps in the greatest SRV weight.
const SRV_WEIGHT_STEPS: u32 = 256;

/// The share of the instance behind a record. Each datacenter divides its own part of an answer.
#[derive(Debug, Clone, Copy)]
pub(super) struct RecordShare {
    remoteness: usize,
    share: InstanceShare,
}

/// What the selection for one client needs to follow the shares. Both lists are by position in the table of records.
#[derive(Debug, Clone)]
pub(super) enum RecordSteering {
    /// An address is in the answer if the client's random point falls into its window.
    Addresses(Vec<Range<f64>>),
    /// An incomplete SRV answer gets new weights.
    Targets(Vec<Option<RecordShare>>),
}

impl RecordBundle {
    pub(super) fn share(&self) -> Option<RecordShare> {
        Some(RecordShare { remoteness: self.remoteness, share: self.instance.as_ref()?.share? })
    }

    /// Makes an SRV record that no rule steers claim its own weight, so that it can be scaled with steered ones.
    pub(super) fn claim_own_weight(&mut self) {
        if let (Some(instance), RecordData::Srv { weight: weight @ 1.., .. }) = (&mut self.instance, &self.answer.data)
        {
            instance.share = Some(InstanceShare { group: 0, share: 1, weight: *weight });
        }
    }
}

impl RecordShare {
    fn group(self) -> (usize, usize) {
        (self.remoteness, self.share.group)
    }
}

impl AnswerDraft {
    /// Returns whether a traffic rule decides about its records.
    pub fn is_steered(&self) -> bool {
        self.sets.iter().flatten().any(|bundle| bundle.share().is_some())
    }

    /// Returns the chance of each set: that of its first record, or under a traffic rule the shares of all its records.
    pub(super) fn set_weights(&self) -> Vec<u16> {
        if self.sets.len() < 2 || !self.is_steered() {
            return self.sets.iter().map(|set| set.first().map_or(0, |bundle| bundle.weight)).collect();
        }
        let shares = self.sets.iter().flatten().map(|bundle| Some(bundle.share()?.share));
        let mut fractions = traffic_fractions(shares).into_iter();
        let mut weights = Vec::with_capacity(self.sets.len());
        for set in &self.sets {
            let fraction: f64 = fractions.by_ref().take(set.len()).sum();
            weights.push((fraction * f64::from(u16::MAX)).ceil() as u16);
        }
        weights
    }

    /// Keeps only what an alias that leads here resolves to. Under a traffic rule, `random` draws the tag, so the
    /// result is for one client only.
    pub fn choose_for_alias(&mut self, random: u64) {
        if !self.is_steered() {
            return self.choose_set(0);
        }
        let mut random = SplitMix64(random);
        self.choose_set(random.next_u64());
        let point = random_point(&mut random);
        for set in &mut self.sets {
            let mut windows = draw_windows(&shares_of(set)).into_iter();
            set.retain(|_| windows.next().is_some_and(|window| window.contains(&point)));
        }
        self.group_ends.clear();
    }
}

impl RecordSteering {
    /// Returns `None` if no rule steers the records. `positions` are those of the first set in a table of `count`.
    pub(super) fn of(draft: &AnswerDraft, positions: impl Iterator<Item = usize>, count: usize) -> Option<Self> {
        let set = draft.sets.first()?;
        let record_type = set.first()?.answer.data.record_type();
        // Each alias is a set of its own, whose weight follows its share.
        if record_type == RecordType::CNAME || !draft.is_steered() {
            return None;
        }
        let mut shares = vec![None; count];
        for (position, bundle) in positions.zip(set) {
            shares[position] = bundle.share();
        }
        Some(if record_type == RecordType::SRV {
            Self::Targets(shares)
        } else {
            Self::Addresses(draw_windows(&shares))
        })
    }

    pub(super) fn memory_bytes(&self) -> usize {
        match self {
            Self::Addresses(windows) => size_of_val(windows.as_slice()),
            Self::Targets(shares) => size_of_val(shares.as_slice()),
        }
    }

    /// Keeps the addresses of one tag. Of SRV records, moves one of each tag to the front of the first `shuffled`, so
    /// that an incomplete answer still has every tag.
    pub(super) fn arrange<T: Copy>(
        &self,
        order: &mut Vec<T>,
        position_of: impl Fn(T) -> usize,
        shuffled: usize,
        random: &mut SplitMix64,
    ) {
        match self {
            Self::Addresses(windows) => {
                let point = random_point(random);
                order.retain(|record| windows[position_of(*record)].contains(&point));
            }
            Self::Targets(shares) => {
                let mut seen = BTreeSet::new();
                let mut front = 0;
                for at in 0..shuffled {
                    if shares[position_of(order[at])].is_some_and(|share| seen.insert(share.group())) {
                        order[front..=at].rotate_right(1);
                        front += 1;
                    }
                }
            }
        }
    }

    /// Returns the weights with which the SRV records at these positions keep the shares. Empty for addresses.
    pub(super) fn sample_weights(&self, positions: impl Iterator<Item = usize>) -> Vec<u16> {
        match self {
            Self::Addresses(_) => Vec::new(),
            Self::Targets(shares) => srv_weights(&positions.map(|position| shares[position]).collect::<Vec<_>>()),
        }
    }
}

/// Sets the weights of SRV records by their shares, unless none has one. HAProxy ignores priorities, so a record
/// without a share gets the weight 0.
pub(super) fn steer_srv_records(bundles: &mut [RecordBundle]) {
    if bundles.iter().all(|bundle| bundle.share().is_none()) {
        return;
    }
    let weights = srv_weights(&shares_of(bundles));
    for (bundle, steered) in bundles.iter_mut().zip(weights) {
        if let RecordData::Srv { weight, .. } = &mut bundle.answer.data {
            *weight = steered;
            // A client that takes the first record then follows the shares too.
            bundle.weight = steered;
        }
    }
}

/// Removes and returns the aliases of the tags that have a share, but none of the `addresses`. Without them, the tags
/// with addresses would get all traffic, however small their shares are.
pub(super) fn take_aliases_of_other_tags(
    aliases: &mut Vec<RecordBundle>,
    addresses: &[RecordBundle],
) -> Vec<RecordBundle> {
    let served: BTreeSet<_> = addresses.iter().filter_map(RecordBundle::share).map(RecordShare::group).collect();
    aliases.extract_if(.., |alias| alias.share().is_some_and(|share| !served.contains(&share.group()))).collect()
}

fn shares_of(bundles: &[RecordBundle]) -> Vec<Option<RecordShare>> {
    bundles.iter().map(RecordBundle::share).collect()
}

/// Returns SRV weights in whole steps, with the greatest as large as possible.
///
/// Each tag is rounded as a whole, because rounding each of many small instances up would multiply its share. An
/// instance that is due less than a step can thus get none.
fn srv_weights(records: &[Option<RecordShare>]) -> Vec<u16> {
    let loads = record_loads(records);
    let heaviest = loads.iter().copied().fold(0.0, f64::max);
    // The exact number of steps that each tag is due so far, and the whole number that it has got.
    let mut progress = BTreeMap::<_, (f64, u32)>::new();
    let mut weights = vec![0; records.len()];
    for ((record, load), weight) in records.iter().zip(loads).zip(&mut weights) {
        let Some(record) = record else { continue };
        let (due, given) = progress.entry(record.group()).or_default();
        *due += load / heaviest * f64::from(SRV_WEIGHT_STEPS);
        let steps = (due.round() as u32).max(1).saturating_sub(*given).min(SRV_WEIGHT_STEPS);
        *given += steps;
        *weight = u16::try_from(steps * SRV_WEIGHT_STEP).unwrap_or(u16::MAX);
    }
    weights
}

/// Returns the relative load of each record. Each datacenter divides the sum of its weights by its shares.
fn record_loads(records: &[Option<RecordShare>]) -> Vec<f64> {
    let mut by_datacenter = BTreeMap::<usize, Vec<(usize, InstanceShare)>>::new();
    for (at, record) in records.iter().enumerate() {
        if let Some(RecordShare { remoteness, share }) = *record {
            by_datacenter.entry(remoteness).or_default().push((at, share));
        }
    }

    let mut loads = vec![0.0; records.len()];
    for shares in by_datacenter.values() {
        let total: f64 = shares.iter().map(|(_, share)| f64::from(share.weight)).sum();
        let fractions = traffic_fractions(shares.iter().map(|(_, share)| Some(*share)));
        for ((at, _), fraction) in shares.iter().zip(fractions) {
            loads[*at] = total * fraction;
        }
    }
    loads
}

/// Divides the range from 0 to 1 among the tags of each datacenter, and returns the part of each record. A record
/// without a share has all of it.
fn draw_windows(records: &[Option<RecordShare>]) -> Vec<Range<f64>> {
    let mut starts = BTreeMap::new();
    let mut totals = BTreeMap::<usize, f64>::new();
    for record in records.iter().flatten() {
        starts.entry(record.group()).or_insert_with(|| {
            let total = totals.entry(record.remoteness).or_default();
            let start = *total;
            *total += f64::from(record.share.share);
            start
        });
    }
    let window = |record: RecordShare| {
        let start = starts[&record.group()];
        let total = totals[&record.remoteness];
        start / total..(start + f64::from(record.share.share)) / total
    };
    records.iter().map(|record| record.map_or(0.0..1.0, window)).collect()
}

/// Returns a uniform number that is at least 0 and less than 1.
fn random_point(random: &mut SplitMix64) -> f64 {
    (random.next_u64() >> 11) as f64 / (1_u64 << 53) as f64
}

#[cfg(test)]
mod tests;
