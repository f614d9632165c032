//! Detects diverged servers: the leader periodically compares state hashes at equal log indexes.
//!
//! Servers that apply the same log must have equal states. A difference means that a bug or a memory fault has gone
//! unnoticed and that responses vary between servers. Hashes are computed in the background from a cheap clone; a hash
//! that is due while another is being computed is skipped.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use aws_lc_rs::digest::{Context, SHA256};
use parking_lot::Mutex;
use tribune_core::State;

use crate::blocking_pool::BlockingPool;
use crate::codec::{self, Positional};

/// Number of hashes retained, enough for slightly lagging servers.
const HASHES_KEPT: usize = 64;

/// State size, in records, above which hashing becomes less frequent to keep the cost per entry constant.
const SIZE_PER_INTERVAL: usize = 4096;

/// Hashes are only compared between servers with the same hash format: another version may encode records differently,
/// and which part of a state is hashed may change within one.
pub(crate) const HASH_FORMAT: &str = concat!(env!("CARGO_PKG_VERSION"), "-positional");

/// The hashes of this server's states.
#[derive(Debug)]
pub(crate) struct StateHashes {
    interval: u64,
    offload: BlockingPool,
    known: Arc<Mutex<VecDeque<(u64, String)>>>,
    busy: Arc<AtomicBool>,
}

impl StateHashes {
    pub(crate) fn new(interval: u64, offload: BlockingPool) -> Self {
        Self { interval: interval.max(1), offload, known: Arc::default(), busy: Arc::default() }
    }

    /// Hashes the state if this index is one of those that are compared.
    pub(crate) fn hash_if_due(&self, index: u64, state: &State) {
        if !self.is_compared(index, state) || self.busy.swap(true, Ordering::AcqRel) {
            return;
        }
        let known = self.known.clone();
        let state = state.clone();
        let offload = self.offload;
        let work = move || {
            let hash = hash_state(&state);
            let mut known = known.lock();
            if known.len() == HASHES_KEPT {
                known.pop_front();
            }
            known.push_back((index, hash));
        };

        if offload == BlockingPool::Inline {
            work();
            return self.busy.store(false, Ordering::Release);
        }

        let busy = self.busy.clone();
        // A shutdown does not wait for this task: it touches no file, and takes long at low priority on a busy host.
        tokio::spawn(async move {
            if let Err(error) = offload.run_in_background(work).await {
                tracing::warn!(%error, "failed to hash the state");
            }
            busy.store(false, Ordering::Release);
        });
    }

    /// Depends only on the state and its index, so that all servers choose the same indexes.
    fn is_compared(&self, index: u64, state: &State) -> bool {
        index.is_multiple_of(self.interval)
            && (index / self.interval)
                .is_multiple_of((state.record_count() / SIZE_PER_INTERVAL).next_power_of_two() as u64)
    }

    /// Returns recent (index, hash) pairs, oldest first.
    pub(crate) fn recent_hashes(&self) -> Vec<(u64, String)> {
        self.known.lock().iter().cloned().collect()
    }

    /// Keeps a computation from finishing until the guard is dropped.
    #[cfg(test)]
    pub(crate) fn stall(&self) -> impl Drop {
        self.known.lock()
    }
}

/// Servers whose states differ at the same index.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct StateDivergence {
    pub(crate) index: u64,
    /// Positions in the list of servers: those that differ from the majority, or all with a hash at the index when
    /// there is no majority.
    pub(crate) diverged: Vec<usize>,
    /// Whether a majority of the hashes at the index are equal, so that it is known which servers are wrong.
    pub(crate) decided: bool,
}

/// Compares the servers' hashes. The leader has no special weight, because its own state may be the wrong one. If
/// several indexes differ, reports the one at which the most servers have a hash.
pub(crate) fn find_divergence(servers: &[Vec<(u64, String)>]) -> Option<StateDivergence> {
    let mut indexes: BTreeMap<u64, Vec<(usize, &str)>> = BTreeMap::new();
    for (position, known) in servers.iter().enumerate() {
        for (index, hash) in known {
            indexes.entry(*index).or_default().push((position, hash));
        }
    }
    let hash_count = |index| indexes.get(&index).map_or(0, Vec::len);
    let differing = indexes.iter().filter_map(|(index, hashes)| compare_at_index(*index, hashes));
    differing.max_by_key(|divergence| (divergence.decided, hash_count(divergence.index)))
}

fn compare_at_index(index: u64, hashes: &[(usize, &str)]) -> Option<StateDivergence> {
    let count = |hash: &str| hashes.iter().filter(|(_, other)| *other == hash).count();
    let usual = hashes.iter().map(|(_, hash)| *hash).max_by_key(|hash| count(hash))?;
    let decided = count(usual) * 2 > hashes.len();
    let diverged: Vec<usize> =
        hashes.iter().filter(|(_, hash)| !decided || *hash != usual).map(|(position, _)| *position).collect();
    (!diverged.is_empty()).then_some(StateDivergence { index, diverged, decided })
}

/// Returns a hash that is equal for equal states.
pub(crate) fn hash_state(state: &State) -> String {
    let mut hasher = Context::new(&SHA256);
    for record in state.records_without_tombstones() {
        match codec::encode(&Positional(&record)) {
            Ok(bytes) => hasher.update(&bytes),
            Err(error) => hasher.update(error.to_string().as_bytes()),
        }
    }
    hex::encode(hasher.finish())
}

#[cfg(test)]
mod tests {
    use tribune_core::{Command, Index, KvChange, KvKey, KvPut, KvPutMode, KvValue};

    use super::*;

    fn outvoted(index: u64, diverged: &[usize]) -> StateDivergence {
        StateDivergence { index, diverged: diverged.to_vec(), decided: true }
    }

    fn undecided(index: u64, diverged: &[usize]) -> StateDivergence {
        StateDivergence { index, diverged: diverged.to_vec(), decided: false }
    }

    /// Each server as `index:hash index:hash`.
    fn check(servers: &[&str], expected: Option<StateDivergence>) {
        let read = |text: &&str| {
            text.split_whitespace()
                .map(|one| one.split_once(':').unwrap())
                .map(|(index, hash)| (index.parse().unwrap(), hash.to_owned()))
                .collect()
        };
        let servers: Vec<Vec<(u64, String)>> = servers.iter().map(read).collect();
        assert_eq!(find_divergence(&servers), expected, "{servers:?}");
    }

    #[test]
    fn large_states_are_hashed_at_fewer_indexes() {
        let hashes = StateHashes::new(4, BlockingPool::Inline);
        let mut state = State::default();
        let mut hashed = |size: usize, up_to: u64| {
            for number in state.record_count()..size {
                let put = KvPut {
                    key: KvKey::new(format!("{number}")).unwrap(),
                    value: KvValue::default(),
                    flags: 0,
                    mode: KvPutMode::Always,
                };
                state.apply(Index(1), &Command::Kv(Box::new(KvChange::Put(put))));
            }
            let before = hashes.recent_hashes().len();
            (1..=up_to).for_each(|index| hashes.hash_if_due(index, &state));
            hashes.recent_hashes().split_off(before).into_iter().map(|(index, _)| index).collect::<Vec<_>>()
        };
        assert_eq!(hashed(0, 16), [4, 8, 12, 16]);
        assert_eq!(hashed(2 * SIZE_PER_INTERVAL, 16), [8, 16]);
        assert_eq!(hashed(3 * SIZE_PER_INTERVAL, 32), [16, 32]);
    }

    #[test]
    fn equal_or_incomparable_hashes_report_no_divergence() {
        check(&[], None);
        check(&["4:a 8:b"], None);
        check(&["4:a 8:b", "8:b", "4:a 12:c", ""], None);
        check(&["4:a", "8:b", "12:c"], None);
    }

    #[test]
    fn minority_is_reported_even_if_it_includes_leader() {
        check(&["4:a 8:b", "4:a 8:b", "4:a 8:x"], Some(outvoted(8, &[2])));
        check(&["4:a 8:x", "4:a 8:b", "4:a 8:b"], Some(outvoted(8, &[0])));
        check(&["4:a", "4:x", "4:a", "4:y", "4:a"], Some(outvoted(4, &[1, 3])));
    }

    #[test]
    fn all_servers_are_reported_without_majority() {
        check(&["4:a", "4:x"], Some(undecided(4, &[0, 1])));
        check(&["4:a", "4:x", "4:y"], Some(undecided(4, &[0, 1, 2])));
        check(&["4:a", "4:a", "4:x", "4:x"], Some(undecided(4, &[0, 1, 2, 3])));
    }

    #[test]
    fn comparison_uses_index_with_most_hashes() {
        check(&["4:a 8:b 12:c", "4:x 8:y 12:z", "8:b"], Some(outvoted(8, &[1])));
        check(&["4:a 8:b", "4:x 8:b"], Some(undecided(4, &[0, 1])));
    }
}
