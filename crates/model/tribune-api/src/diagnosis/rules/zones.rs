//! The rule about the distribution of the voters over zones.

use std::collections::BTreeSet;

use super::Diagnosis;
use crate::diagnosis::ProblemKind as Kind;
use crate::manual::manual_section;

impl Diagnosis<'_> {
    /// Reports each zone without which the voters have no quorum. A voter without a zone is assumed to survive, so a
    /// warning is never a guess. Failed voters count too, because they are a problem of their own.
    pub(super) fn check_zones(&mut self) {
        let status = self.status;
        let zones: BTreeSet<&String> = status.servers.iter().filter_map(|server| server.zone.as_ref()).collect();
        // Nobody expects a datacenter in one zone to survive its loss.
        if zones.len() < 2 {
            return;
        }

        let voters: Vec<_> = status.servers.iter().filter(|server| server.role.is_voter()).collect();
        let total = voters.len();
        for zone in zones {
            let in_zone = voters.iter().filter(|server| server.zone.as_ref() == Some(zone));
            let names: Vec<&str> = in_zone.map(|server| server.name.as_str()).collect();
            let lost = names.len();
            if lost == 0 || total - lost > total / 2 {
                continue;
            }
            let datacenter = &status.datacenter;
            let what = format!(
                "{datacenter} loses quorum if zone {zone} fails, which has {lost} of {total} voters: {}.",
                names.join(", ")
            );
            let next = format!(
                "Add or move servers until every zone has fewer than half of the voters. With two zones, that takes \
                 the same number in both, and a server with tie_breaker = true in a third place: see {}",
                manual_section("Two rooms and a tie-breaker")
            );
            self.warn(Kind::ZoneHoldsQuorum, zone, &what, &next);
        }
    }
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;

    use crate::diagnosis::{ClusterStatus, ProblemKind, ProblemSeverity, ServerStatus, diagnose};
    use crate::operator::AutopilotRole;

    /// Each letter is a server in that zone, and a capital one does not vote. `-` is a voter without a zone.
    #[track_caller]
    fn check(servers: &str, expected: &str) {
        let server = |letter: char| ServerStatus {
            zone: (letter != '-').then(|| letter.to_lowercase().to_string()),
            role: if letter.is_uppercase() { AutopilotRole::NonVoter } else { AutopilotRole::Voter },
            ..ServerStatus::default()
        };
        let status = ClusterStatus { servers: servers.chars().map(server).collect(), ..ClusterStatus::default() };
        let mut problems = diagnose(&status, Timestamp::UNIX_EPOCH);
        problems.retain(|problem| problem.kind == ProblemKind::ZoneHoldsQuorum);
        assert!(problems.iter().all(|problem| problem.severity == ProblemSeverity::Warning));
        assert_eq!(problems.iter().map(|problem| problem.subject.as_str()).collect::<String>(), expected);
    }

    #[test]
    fn a_zone_with_half_of_the_voters_is_reported() {
        check("aab", "a");
        check("aabb", "ab");
        check("aabc", "a");
        check("abc", "");
        check("aabbc", "");
    }

    #[test]
    fn servers_in_one_zone_or_in_none_are_not_reported() {
        check("aaa", "");
        check("---", "");
        check("aa-", "");
    }

    #[test]
    fn a_voter_without_a_zone_is_assumed_to_survive() {
        check("aabb-", "");
        check("aaab-", "a");
    }

    #[test]
    fn only_voters_count() {
        check("aabbC", "ab");
        check("abcAA", "");
        check("AB", "");
    }
}
