//! Decides who may speak for a node.
//!
//! A certificate proves the role of its holder, but not the name. An agent that calls from the address that it
//! advertises keeps others from using its name. One behind NAT never does, so any client agent can speak for it.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use tokio::time::Instant;
use tribune_net::PeerRole;

use crate::messages::TakeoverMember;

/// How long a call from a member's own address reserves its name. It covers a poll and the survey that may follow.
const RESERVATION_TIME: Duration = Duration::from_secs(35);

/// The names that are reserved for their members' addresses. There is at most one entry per recent member.
#[derive(Default)]
pub(super) struct NameReservations {
    by_name: BTreeMap<String, (IpAddr, Instant)>,
    next_sweep: Option<Instant>,
}

impl NameReservations {
    /// Returns whether a caller may speak for `member`.
    pub(super) fn admit(&mut self, member: &TakeoverMember, role: PeerRole, address: IpAddr, now: Instant) -> bool {
        if member.is_server {
            return role == PeerRole::Server;
        }
        if self.next_sweep.is_none_or(|at| at <= now) {
            self.by_name.retain(|_, (_, end)| now < *end);
            self.next_sweep = Some(now + RESERVATION_TIME);
        }
        if address.to_canonical() == member.address.to_canonical() {
            self.by_name.insert(member.name.clone(), (member.address, now + RESERVATION_TIME));
            return true;
        }
        self.by_name.get(&member.name).is_none_or(|(reserved, end)| *reserved != member.address || *end <= now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_reserved_only_while_its_agent_calls_from_its_advertised_address() {
        let advertised = IpAddr::from([10, 0, 0, 1]);
        let other = IpAddr::from([10, 0, 0, 2]);
        let name = "web".to_owned();
        let agent = TakeoverMember {
            name,
            address: advertised,
            is_server: false,
            is_alive: true,
            is_proxy: true,
            is_bypassed: false,
        };
        let mut names = NameReservations::default();
        let now = Instant::now();
        assert!(names.admit(&agent, PeerRole::Client, other, now), "an agent behind NAT");
        assert!(names.admit(&agent, PeerRole::Client, advertised, now), "an earlier impostor reserves nothing");
        assert!(!names.admit(&agent, PeerRole::Client, other, now));
        assert!(names.admit(&agent, PeerRole::Client, other, now + RESERVATION_TIME), "its route has changed");

        let server = TakeoverMember { is_server: true, ..agent };
        assert!(!names.admit(&server, PeerRole::Client, advertised, now));
        assert!(names.admit(&server, PeerRole::Server, other, now));
    }
}
