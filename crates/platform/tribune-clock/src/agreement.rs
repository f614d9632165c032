//! The rule by which a server derives the time from the voters' clocks. It reads no clock and needs no leader.
//!
//! ```text
//!            another voter has a time, or two clocks match
//!   no time ──────────────────────────────────────────────▶ agreed ─╮ a majority is ahead or behind:
//!           ◀──────────────────────────────────────────────    ▲────╯ move until it no longer is
//!            no reachable clock has matched for ten rounds
//! ```
//!
//! If an odd number of voters all respond, the result is their median. Otherwise, the time so far breaks the tie.

use tribune_core::{ClockReading, Timestamp};

/// Two times match if they differ by at most this. It bounds the error that one clock can cause after a start.
const TOLERANCE_MS: u64 = 30_000;

/// Rounds after which a time that matches no clock is dropped. The monotonic clock stops while a machine is suspended,
/// and a server that kept its old time would reject the certificates of those that could correct it.
const UNMATCHED_ROUNDS_MAX: u32 = 10;

/// One server's view of the agreed time. All times refer to one fixed instant, so a good clock always reads the same.
#[derive(Debug, Default)]
pub struct ClockAgreement {
    time: Option<Timestamp>,
    unmatched_rounds: u32,
}

impl ClockAgreement {
    pub(crate) fn time(&self) -> Option<Timestamp> {
        self.time
    }

    /// Takes the readings of those of the `voters` that have responded, which may include this server.
    pub(crate) fn update(&mut self, own_clock: Timestamp, readings: &[ClockReading], voters: usize) {
        let mut clocks: Vec<Timestamp> = readings.iter().map(|reading| reading.system).collect();
        clocks.sort_unstable();
        let Some(mut time) = self.time.or_else(|| first_time(readings, &clocks, voters)) else { return };

        let majority = voters / 2 + 1;
        if clocks.len() >= majority {
            time = time.clamp(clocks[clocks.len() - majority], clocks[majority - 1]);
        }
        self.time = Some(time);

        // A server that is not a voter has no say in the time, but keeps it when it is cut off, as a voter does.
        if matches_any(time, &clocks) || matches_any(time, &[own_clock]) {
            self.unmatched_rounds = 0;
            return;
        }
        self.unmatched_rounds += 1;
        if self.unmatched_rounds >= UNMATCHED_ROUNDS_MAX {
            *self = Self::default();
        }
    }
}

/// Returns a time to start from. Of two candidates it takes the later one, which revives nothing.
fn first_time(readings: &[ClockReading], sorted_clocks: &[Timestamp], voters: usize) -> Option<Timestamp> {
    let running = readings.iter().filter_map(|reading| reading.agreed);
    if let Some(time) = running.filter(|time| matches_any(*time, sorted_clocks)).max() {
        return Some(time);
    }
    match *sorted_clocks {
        [only] if voters == 1 => Some(only),
        [earlier, later] if matches_any(later, &[earlier]) => Some(later),
        [_, _, _, ..] => Some(sorted_clocks[sorted_clocks.len() / 2]),
        _ => None,
    }
}

fn matches_any(time: Timestamp, clocks: &[Timestamp]) -> bool {
    clocks.iter().any(|clock| clock.0.abs_diff(time.0) <= TOLERANCE_MS)
}

#[cfg(test)]
mod tests {
    use super::*;

    const BEHIND: u64 = 1_000_000;
    const RIGHT: u64 = 2_000_000;
    const AHEAD: u64 = 3_000_000;

    fn readings(clocks: &[u64]) -> Vec<ClockReading> {
        clocks.iter().map(|clock| ClockReading { system: Timestamp(*clock), agreed: None }).collect()
    }

    #[track_caller]
    fn check(before: Option<u64>, clocks: &[u64], voters: usize, expected: Option<u64>) {
        let mut agreement = ClockAgreement { time: before.map(Timestamp), unmatched_rounds: 0 };
        agreement.update(Timestamp(RIGHT), &readings(clocks), voters);
        assert_eq!(agreement.time, expected.map(Timestamp), "{clocks:?} of {voters}");
    }

    #[test]
    fn one_wrong_clock_neither_sets_nor_moves_the_time() {
        for wrong in [0, BEHIND, AHEAD, u64::MAX] {
            for voters in 2..=7 {
                for others in 0..voters {
                    let mut clocks = vec![RIGHT; others];
                    clocks.push(wrong);
                    check(Some(RIGHT), &clocks, voters, Some(RIGHT));
                    check(None, &clocks, voters, (others >= 2).then_some(RIGHT));
                }
            }
        }
    }

    #[test]
    fn only_a_majority_moves_the_time() {
        check(Some(AHEAD), &[RIGHT], 1, Some(RIGHT));
        check(Some(BEHIND), &[RIGHT, AHEAD], 2, Some(RIGHT));
        check(Some(AHEAD), &[BEHIND, AHEAD, RIGHT], 3, Some(RIGHT));
        check(Some(RIGHT), &[AHEAD, AHEAD, RIGHT], 5, Some(RIGHT));
    }

    #[test]
    fn a_start_needs_a_second_clock_but_no_quorum() {
        check(None, &[], 0, None);
        check(None, &[RIGHT], 1, Some(RIGHT));
        check(None, &[RIGHT, RIGHT - TOLERANCE_MS], 5, Some(RIGHT));
    }

    #[test]
    fn a_restarted_server_adopts_a_running_time_that_matches_a_clock() {
        for (running, expected) in [(RIGHT, Some(RIGHT)), (BEHIND, None)] {
            let mut readings = readings(&[AHEAD, RIGHT]);
            readings[1].agreed = Some(Timestamp(running));
            let mut agreement = ClockAgreement::default();
            agreement.update(Timestamp(AHEAD), &readings, 2);
            assert_eq!(agreement.time, expected.map(Timestamp));
        }
    }

    #[test]
    fn an_isolated_server_drops_a_time_that_its_clock_contradicts() {
        for (clock, expected) in [(RIGHT, Some(RIGHT)), (AHEAD, None)] {
            let mut agreement = ClockAgreement { time: Some(Timestamp(RIGHT)), unmatched_rounds: 0 };
            for _ in 0..2 * UNMATCHED_ROUNDS_MAX {
                agreement.update(Timestamp(clock), &readings(&[clock]), 3);
            }
            assert_eq!(agreement.time, expected.map(Timestamp));
        }
    }
}
