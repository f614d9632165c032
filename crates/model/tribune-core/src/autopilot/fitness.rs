//! How well a server is suited to lead. Leadership moves by itself only to a server that is strictly better suited, so
//! it never goes back and forth.

use super::ServerVitals;

/// The gossip tag of a tie-breaker: a voter that leads, and that receives requests, only when no other server can.
pub const TIE_BREAKER_TAG: &str = "tie_breaker";

/// A server's suitability as the leader, best first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum LeaderFitness {
    /// Nothing speaks against it.
    Fit,
    /// It is probably small or far away, but it accepts writes.
    TieBreaker,
    /// It would reject the writes of clients.
    DiskFull,
    /// It has not reported its vitals, or has not caught up with the log.
    Unknown,
}

impl LeaderFitness {
    /// Returns the fitness of a server that has reported these vitals.
    pub fn of(vitals: &ServerVitals) -> Self {
        if vitals.is_disk_full {
            Self::DiskFull
        } else if vitals.is_tie_breaker {
            Self::TieBreaker
        } else {
            Self::Fit
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tie_breaker_ranks_behind_other_servers_unless_their_disks_are_full() {
        let of = |is_tie_breaker, is_disk_full| {
            LeaderFitness::of(&ServerVitals { is_tie_breaker, is_disk_full, ..ServerVitals::default() })
        };
        assert!(of(false, false) < of(true, false));
        assert!(of(true, false) < of(false, true));
        assert_eq!(of(true, true), of(false, true), "a transfer between full disks would gain nothing");
        assert!(of(true, true) < LeaderFitness::Unknown);
    }
}
