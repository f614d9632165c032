//! Random orders that follow the weights of instances, for clients that use the first address of an answer.
//!
//! Each item gets an exponentially distributed time whose rate is its weight, and the earliest comes first (Efraimidis and
//! Spirakis, 2006). The chance to be first is then the item's share of the total weight, and so on for the rest.

use crate::split_mix::SplitMix64;

/// The place of an item in a random order. Lower comes first, and the first field counts most.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RandomRank {
    is_weightless: bool,
    time_bits: u64,
}

/// Returns the position of a random item, or `None` if there is none.
pub(super) fn choose_by_weight(weights: impl Iterator<Item = u16>, random: &mut SplitMix64) -> Option<usize> {
    weights.map(|weight| random_rank(weight, random)).enumerate().min_by_key(|(_, rank)| *rank).map(|(at, _)| at)
}

/// Returns a sort key. Items with a weight of zero sort last, in random order.
pub(super) fn random_rank(weight: u16, random: &mut SplitMix64) -> RandomRank {
    let uniform = ((random.next_u64() >> 11) + 1) as f64 / (1_u64 << 53) as f64;
    let time = uniform.ln().abs() / f64::from(weight.max(1));
    // The bits of positive floats sort like their values.
    RandomRank { is_weightless: weight == 0, time_bits: time.to_bits() }
}
