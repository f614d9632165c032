//! Compares the clock of a joining host with the time of the datacenter.
//!
//! That time arrives before the server is authenticated, because a wrong clock breaks TLS. It can therefore stop a join
//! or explain a failure, but never makes a certificate or an invitation valid.

use std::ops::RangeInclusive;
use std::time::Duration;

use jiff::SignedDuration;
use serde::{Deserialize, Serialize};
use tribune_api::timestamp::format_rfc3339;
use tribune_core::Timestamp;
use tribune_core::acl::InvitedRole;

/// A server's clock votes on the agreed time, and two that differ by more cannot agree after a restart.
const SERVER_SKEW_MAX: Duration = Duration::from_secs(30);

/// Any other clock that is off by this much has not been set, and the operator is there to correct it.
const SKEW_MAX: Duration = Duration::from_secs(50 * 60);

/// A client host issues no certificate, so it may be ahead by less than a certificate has left when it is renewed.
const CLIENT_LEAD_MAX: Duration = Duration::from_secs(24 * 3600);

/// The agreed time of a datacenter.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct DatacenterTime {
    pub(crate) now: Timestamp,
    /// Whether it has enough servers to outvote a wrong clock.
    pub(crate) is_confirmed: bool,
}

/// The two clocks at one moment.
#[derive(Clone, Copy)]
pub(crate) struct ClockComparison {
    own: Timestamp,
    pub(crate) datacenter: DatacenterTime,
}

impl ClockComparison {
    /// Compares a time with this host's clock during the call that fetched it, so that latency does not count.
    pub(crate) fn new(datacenter: DatacenterTime, call: RangeInclusive<Timestamp>) -> Self {
        Self { own: datacenter.now.max(*call.start()).min(*call.end()), datacenter }
    }

    pub(crate) fn is_safe_for(self, role: &InvitedRole) -> bool {
        let limit = match role {
            InvitedRole::Server => SERVER_SKEW_MAX,
            InvitedRole::Client if self.own > self.datacenter.now => CLIENT_LEAD_MAX,
            InvitedRole::Client | InvitedRole::Datacenter { .. } => SKEW_MAX,
        };
        self.skew() <= limit
    }

    /// Describes the difference and its remedy, unless the clocks match.
    pub(crate) fn describe(self) -> Option<String> {
        if self.skew() <= SERVER_SKEW_MAX {
            return None;
        }
        let skew = SignedDuration::from_secs(self.skew().as_secs_f64().round() as i64);
        let direction = if self.own > self.datacenter.now { "ahead of" } else { "behind" };
        let remedy = if self.datacenter.is_confirmed {
            "The servers agree on their time, so correct this host's clock"
        } else {
            "Correct the clock of whichever host shows the wrong time"
        };
        Some(format!(
            "this host's clock is {skew:#} {direction} the server's: it is {} here, and {} there. {remedy}, for \
             example with `sudo timedatectl set-ntp true`",
            format_rfc3339(self.own),
            format_rfc3339(self.datacenter.now)
        ))
    }

    fn skew(self) -> Duration {
        Duration::from_millis(self.own.0.abs_diff(self.datacenter.now.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_call_is_not_a_wrong_clock() {
        for (now, is_safe) in [(60_000, false), (100_000, true), (200_000, true), (240_000, false), (u64::MAX, false)] {
            let time = DatacenterTime { now: Timestamp(now), is_confirmed: false };
            let clocks = ClockComparison::new(time, Timestamp(100_000)..=Timestamp(200_000));
            assert_eq!(clocks.is_safe_for(&InvitedRole::Server), is_safe, "{now}");
            assert_eq!(clocks.describe().is_none(), is_safe, "{now}");
        }
    }
}
