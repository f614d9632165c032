//! One comparison of the voters' clocks. The caller fetches the readings.

use std::time::{Duration, SystemTime};

use tracing::{debug, warn};
use tribune_core::{ClockReading, Timestamp};

use crate::agreement::ClockAgreement;
use crate::process_clock::{set_agreed_at_origin, since_origin};

/// The readings of one round, each converted to what its clock showed at the origin of this process.
#[derive(Debug)]
pub struct ClockRound {
    started: Duration,
    own_clock: Timestamp,
    readings: Vec<ClockReading>,
}

impl ClockRound {
    /// Starts a round. Call it before any reading is requested.
    pub fn start() -> Self {
        let started = since_origin();
        let own_clock = Timestamp::from(SystemTime::now()).saturating_sub(started);
        Self { started, own_clock, readings: Vec::new() }
    }

    /// Adds the reading of a voter, as soon as it has arrived.
    pub fn record(&mut self, reading: ClockReading) {
        let arrived = since_origin();
        let system = self.convert(reading.system, arrived);
        let agreed = reading.agreed.map(|time| self.convert(time, arrived));
        self.readings.push(ClockReading { system, agreed });
    }

    /// Updates `agreement` and the clock of this process. `voters` includes those that have not responded.
    pub fn finish(self, agreement: &mut ClockAgreement, voters: usize) {
        let before = agreement.time();
        agreement.update(self.own_clock, &self.readings, voters);
        match (before, agreement.time()) {
            (None, None) => return,
            (None, Some(_)) => debug!(voters, responses = self.readings.len(), "agreed on the time"),
            (Some(_), None) => warn!(
                "the system clocks of all reachable servers differ from the time that the servers agreed on earlier: \
                 check NTP on each server"
            ),
            (Some(_), Some(_)) => {}
        }
        set_agreed_at_origin(agreement.time());
    }

    /// A clock was read at some moment during its call. Assumes the moment that fits this server's clock best, so that
    /// latency never looks like an offset.
    fn convert(&self, time: Timestamp, arrived: Duration) -> Timestamp {
        self.own_clock.clamp(time.saturating_sub(arrived), time.saturating_sub(self.started))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latency_is_not_mistaken_for_an_offset() {
        let round = ClockRound { started: Duration::from_secs(1), own_clock: Timestamp(50_000), readings: Vec::new() };
        let convert = |time| round.convert(Timestamp(time), Duration::from_secs(3)).0;
        assert_eq!([51_000, 53_000, 63_000, 41_000].map(convert), [50_000, 50_000, 60_000, 40_000]);
    }
}
