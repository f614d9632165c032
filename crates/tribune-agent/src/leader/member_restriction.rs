//! With ACLs enabled, prevents gossip from changing node data that requires the node's token. The rules are in
//! `tribune-core/src/membership/ownership.rs`. This file decides which members are exempt and reports the others.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use tokio::time::{Instant, sleep};
use tracing::warn;
use tribune_core::membership::{Liveness, Member, UnknownNodes};
use tribune_core::state::View;
use tribune_core::{FoldedName, LogThrottle, State, Topic};
use tribune_gossip::{GossipMember, GossipPool};
use tribune_raft::{Replica, ServerInfo};

use super::{ROUND_INTERVAL, ROUND_PAUSE};

/// How long after a server first contradicts the catalog the leader looks for its new Raft address in every round.
const RAFT_ADDRESS_TIMEOUT: Duration = Duration::from_secs(30);

/// Restricts the members of one leader's rounds.
pub(super) struct MemberRestriction {
    /// Whether all hosts are enrolled. Each then creates its own node, so gossip alone creates none.
    requires_enrollment: bool,
    warnings: LogThrottle<Instant>,
    /// Since when each member that claims to be a server has contradicted the catalog.
    unverified_servers: BTreeMap<FoldedName, Instant>,
}

impl MemberRestriction {
    pub(super) fn new(requires_enrollment: bool) -> Self {
        Self { requires_enrollment, warnings: LogThrottle::per_minute(1), unverified_servers: BTreeMap::new() }
    }

    /// Restricts all members except servers that Raft has at the same address. Those have responded there with a server
    /// certificate, which is stronger evidence than any token.
    pub(super) fn apply(
        &mut self,
        members: &mut [Member],
        servers: &[ServerInfo],
        unknown: UnknownNodes,
        view: View<'_>,
        now: Instant,
    ) {
        let before = std::mem::take(&mut self.unverified_servers);
        let mut count = 0;
        for member in members.iter_mut().filter(|member| !servers.iter().any(|server| is_server(member, server))) {
            if self.requires_enrollment && view.node(member.node.name.as_str()).is_none() {
                member.liveness = Liveness::Unconfirmed;
                continue;
            }
            let address = member.node.address.clone();
            let is_alive = member.liveness == Liveness::Alive;
            let claims_server = member.server.is_some();
            if !(member.restrict_to_catalog(unknown, view) && is_alive) {
                continue;
            }

            count += 1;
            let name = member.node.name.folded();
            if self.warnings.admit((), now).is_some() {
                warn!(
                    member = %name, %address,
                    "a member announces another address or node id than the catalog has, and changing those needs an \
                     ACL token; if the agent is yours, give it an agent token with node:write"
                );
            }

            if claims_server {
                self.unverified_servers.insert(name.clone(), before.get(&name).copied().unwrap_or(now));
            }
        }
        record_unverified(count);
    }

    /// Whether a server may just have moved. No event signals the change of its Raft address.
    pub(super) fn awaits_raft_address(&self, now: Instant) -> bool {
        self.unverified_servers.values().any(|since| now.duration_since(*since) < RAFT_ADDRESS_TIMEOUT)
    }
}

/// Records the number of live members that differ from the catalog.
pub(super) fn record_unverified(count: u32) {
    metrics::gauge!("tribune.members.unverified").set(f64::from(count));
}

fn is_server(member: &Member, server: &ServerInfo) -> bool {
    let address = || Some(SocketAddr::new(member.node.address.parse().ok()?, member.server.as_ref()?.port));
    member.node.id == server.id && member.node.name == server.name && address() == Some(server.address)
}

/// Continuously passes the members' catalog addresses to the pool, so that an agent can reclaim its name from an
/// impostor. Runs on every server with ACLs enabled, and never returns.
pub(crate) async fn share_registered_addresses(replica: &Replica, pool: &GossipPool) {
    let mut changes = pool.changes();
    loop {
        changes.borrow_and_update();
        let state = replica.state();
        let addresses = registered_addresses(&state, pool);
        let seen = state.index();
        drop(state);
        pool.set_registered_addresses(addresses).await;
        sleep(ROUND_PAUSE).await;
        tokio::select! {
            _ = replica.changed(&Topic::Nodes, seen, Instant::now() + ROUND_INTERVAL) => {}
            changed = changes.changed() => if changed.is_err() { return std::future::pending().await },
        }
    }
}

/// Returns the IP addresses that the catalog has for the members of `pool`.
fn registered_addresses(state: &State, pool: &GossipPool) -> BTreeMap<FoldedName, IpAddr> {
    let registered = |member: &GossipMember| {
        let name = FoldedName::new(&member.name);
        let address: IpAddr = state.registered_address(&name)?.parse().ok()?;
        Some((name, address))
    };
    pool.members().iter().filter_map(registered).collect()
}

#[cfg(test)]
mod tests {
    use tribune_core::{Index, Node, Registration};

    use super::*;
    use crate::supervisor::fixtures::{TestLan, node};

    #[tokio::test(start_paused = true)]
    async fn only_members_with_an_ip_address_in_the_catalog_are_shared() {
        let mut lan = TestLan::default();
        let pool = lan.start(1, &[]).await;
        lan.join(2, &[]).await;
        lan.join(3, &[]).await;
        let mut state = State::default();
        for (number, address) in [(2, "127.0.0.22"), (3, "db.example"), (4, "127.0.0.4")] {
            let registration = Registration::new(Node { address: address.into(), ..node(number) });
            state.apply(Index(number.into()), &registration.into());
        }
        let expected = BTreeMap::from([(FoldedName::new("n2"), IpAddr::from([127, 0, 0, 22]))]);
        assert_eq!(registered_addresses(&state, &pool), expected);
    }
}
