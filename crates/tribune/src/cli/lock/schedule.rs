//! Decides whether a start of `tribune lock -once-per` runs the job.
//!
//! Calendar periods would run it twice for starts around midnight, and a fixed pause would skip a start that is a
//! second early. Each run therefore sets the earliest time of the next, which is one period after its own earliest
//! time. That is the generic cell rate algorithm: starts may be early by a tenth of the period, but cannot add that up.

use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};

/// A start may be early by the period divided by this. For a day, that covers daylight saving time, and puts the
/// boundary at a minute at which no time zone starts the same job.
const EARLY_DIVISOR: i32 = 10;

/// A start that is one period after a run is never closer than this to the boundary, or its delay would decide.
const START_JITTER: SignedDuration = SignedDuration::from_secs(30);

/// When a job last ran, and when it may run next.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct JobSchedule {
    pub(super) started: Timestamp,
    pub(super) period: SignedDuration,
    /// The earliest time of the next run.
    pub(super) next: Timestamp,
    /// How far `next` was moved forward for [`START_JITTER`]. Starts in a loop would otherwise move it in every period.
    #[serde(default)]
    lead: SignedDuration,
}

/// One start of the command.
#[derive(Debug, Clone, Copy)]
pub(super) struct JobStart {
    pub(super) at: Timestamp,
    pub(super) period: Duration,
    /// How far the host's time zone has moved its clocks forward since the last run.
    pub(super) clock_change: SignedDuration,
}

/// What a start does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StartDecision {
    /// It records this schedule, and runs the job.
    Run(JobSchedule),
    Skip {
        until: Timestamp,
    },
}

impl JobStart {
    pub(super) fn decide(&self, last: Option<&JobSchedule>) -> StartDecision {
        let period = SignedDuration::try_from(self.period).unwrap_or(SignedDuration::MAX);
        let early = period / EARLY_DIVISOR;
        let soonest = later_by(self.at, period - early);
        let run = |next, lead| StartDecision::Run(JobSchedule { started: self.at, period, next, lead });
        let Some(last) = last else { return run(soonest, SignedDuration::ZERO) };

        let (due, lead) = if last.period == period {
            (last.next, last.lead)
        } else {
            (later_by(last.started, period - early), SignedDuration::ZERO)
        };
        // A late run can have used up the tolerance that daylight saving time needs.
        if later_by(self.at, self.clock_change.clamp(SignedDuration::ZERO, early)) < due {
            return StartDecision::Skip { until: due };
        }
        let jitter = START_JITTER.min(early / 2);
        let latest = later_by(self.at, period - jitter);
        // The clocks have moved, so the following starts come earlier too.
        if self.at < due {
            return run(latest, SignedDuration::ZERO);
        }
        let planned = later_by(due, period.saturating_add(lead)).max(soonest);
        let lead = latest.duration_until(planned).clamp(SignedDuration::ZERO, jitter);
        run(later_by(planned, -lead), lead)
    }
}

fn later_by(time: Timestamp, duration: SignedDuration) -> Timestamp {
    time.checked_add(duration).unwrap_or(Timestamp::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: i64 = 3600;
    const DAY: i64 = 24 * HOUR;

    fn start(second: i64, period: i64) -> JobStart {
        let at = Timestamp::from_second(second).unwrap();
        JobStart { at, period: Duration::from_secs(period.unsigned_abs()), clock_change: SignedDuration::ZERO }
    }

    /// Returns the seconds of the starts that run.
    fn runs(starts: impl IntoIterator<Item = JobStart>) -> Vec<i64> {
        let mut last = None;
        let mut runs = Vec::new();
        for start in starts {
            if let StartDecision::Run(schedule) = start.decide(last.as_ref()) {
                last = Some(schedule);
                runs.push(start.at.as_second());
            }
        }
        runs
    }

    fn daily_runs(seconds: impl IntoIterator<Item = i64>) -> Vec<i64> {
        runs(seconds.into_iter().map(|second| start(second, DAY)))
    }

    #[test]
    fn each_night_has_one_run() {
        let boundary = DAY - DAY / 10;
        let cases: [(&str, &[i64], &[i64]); 9] = [
            ("sites at the same time", &[0, 0, 2, DAY, DAY + 1], &[0, DAY]),
            ("a little early", &[5, DAY + 1, 2 * DAY - 3], &[5, DAY + 1, 2 * DAY - 3]),
            ("around midnight", &[DAY - 1, DAY + 1, 2 * DAY - 2, 2 * DAY + 1], &[DAY - 1, 2 * DAY - 2]),
            ("time zones", &[0, 9 * HOUR, 18 * HOUR, DAY, DAY + 9 * HOUR], &[0, DAY]),
            ("a site that is an hour ahead", &[0, 23 * HOUR, DAY, 47 * HOUR, 2 * DAY], &[0, 23 * HOUR, 47 * HOUR]),
            ("summer time", &[0, 23 * HOUR, 47 * HOUR, 3 * DAY], &[0, 23 * HOUR, 47 * HOUR, 3 * DAY]),
            ("an hour that repeats", &[0, HOUR, 25 * HOUR], &[0, 25 * HOUR]),
            ("no catching up", &[0, 9 * DAY, 9 * DAY + 1, 10 * DAY], &[0, 9 * DAY, 10 * DAY]),
            (
                "around the boundary",
                &[0, boundary - 1, boundary, boundary + 1, boundary + DAY - 5],
                &[0, boundary, boundary + DAY - 5],
            ),
        ];
        for (name, starts, expected) in cases {
            assert_eq!(daily_runs(starts.iter().copied()), expected, "{name}");
        }
    }

    #[test]
    fn frequent_starts_do_not_move_the_run() {
        for step in [60, HOUR] {
            let runs = daily_runs((0..60 * DAY / step).map(|count| count * step));
            assert_eq!(runs.len(), 61);
            assert!(runs[1..].windows(2).all(|pair| pair[1] - pair[0] == DAY), "{runs:?}");
        }
    }

    #[test]
    fn starts_in_a_loop_run_once_per_period() {
        let runs = runs((0..100 * 60).map(|second| start(second, 60)));
        assert_eq!(runs.len(), 101);
        assert!(runs[2..].windows(2).all(|pair| pair[1] - pair[0] == 60), "{runs:?}");
    }

    #[test]
    fn a_year_of_uneven_starts_in_three_sites_has_a_run_each_day() {
        let starts = (0..365).flat_map(|day| [0, 7 * HOUR, 15 * HOUR].map(|site| day * DAY + site + day * 37 % 50));
        assert!(daily_runs(starts).iter().map(|second| second / DAY).eq(0..365));
    }

    #[test]
    fn summer_time_skips_no_night_after_a_late_run() {
        let summer = JobStart { clock_change: SignedDuration::from_hours(1), ..start(47 * HOUR, DAY) };
        let starts = [start(2 * HOUR, DAY), start(DAY, DAY), summer, start(71 * HOUR, DAY)];
        assert_eq!(runs(starts), [2 * HOUR, DAY, 47 * HOUR, 71 * HOUR]);
    }

    #[test]
    fn a_new_period_counts_from_the_last_run() {
        assert_eq!(runs([start(0, DAY), start(60, HOUR), start(HOUR, HOUR), start(3 * HOUR, DAY)]), [0, HOUR]);
    }
}
