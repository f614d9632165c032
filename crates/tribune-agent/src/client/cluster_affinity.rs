//! Cluster affinity, which restricts a client agent to the servers of one cluster.
//!
//! Usually all servers in the pool belong to one cluster. If an agent has joined two clusters, servers of both are
//! members, and a write sent to the wrong cluster is lost to the other. A client agent therefore stays with its cluster
//! while any of its servers is known, even a failed one. It follows when those servers take on a new cluster ID, as
//! after `operator raft recover`. An enrolled host also follows a cluster that was restored from a backup.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwapOption;
use tokio::time::Instant;
use tracing::{debug, warn};
use tribune_gossip::{CLUSTER_TAG, GossipMember, MemberStatus};

/// How long after the first server is seen the choice may still switch to a larger cluster. Servers are discovered one
/// at a time, and the first may belong to the wrong cluster.
const CHOICE_OPEN_TIME: Duration = Duration::from_secs(10);

/// The cluster that this agent has chosen. Lock-free because it is read for every request; concurrent updates produce
/// the same result.
#[derive(Debug, Default)]
pub(crate) struct ClusterAffinity(ArcSwapOption<ChosenCluster>);

#[derive(Debug, Clone, PartialEq, Eq)]
struct ChosenCluster {
    id: String,
    /// Ids of the servers whose tags name it or no cluster yet, and of those that may have been recovered from it.
    servers: BTreeSet<String>,
    /// Names of the servers of other clusters.
    foreign_servers: BTreeSet<String>,
    /// When the choice began.
    choice_started: Instant,
}

/// How far an earlier choice of a cluster binds the agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ClusterChoice<'a> {
    /// No cluster was chosen, or none of its servers is left. The choice starts again.
    None,
    /// The choice is so recent that a larger cluster may still replace it.
    Open { since: Instant },
    /// The agent stays with its cluster, whose current ID is `id`.
    Final { id: &'a str, since: Instant },
}

impl<'a> ClusterChoice<'a> {
    fn at(before: Option<&ChosenCluster>, clusters: &BTreeMap<&'a str, Vec<&GossipMember>>, now: Instant) -> Self {
        let Some(before) = before else { return Self::None };
        let since = before.choice_started;
        if now.duration_since(since) < CHOICE_OPEN_TIME {
            return Self::Open { since };
        }
        match follow_cluster(before, clusters) {
            Some(id) => Self::Final { id, since },
            None => Self::None,
        }
    }
}

impl ChosenCluster {
    /// Returns whether these are exactly its servers and all of them name it, so that there is nothing to choose.
    fn consists_of(&self, servers: &[&GossipMember]) -> bool {
        self.foreign_servers.is_empty()
            && self.servers.len() == servers.len()
            && self.servers.iter().all(|id| servers.iter().any(|server| server.id == *id))
            && servers.iter().all(|server| server.tags.get(CLUSTER_TAG) == Some(&self.id))
    }
}

impl ClusterAffinity {
    /// Returns the servers that belong to this agent's cluster or to no cluster yet.
    pub(crate) fn own_servers<'a>(&self, mut servers: Vec<&'a GossipMember>, now: Instant) -> Vec<&'a GossipMember> {
        let before = self.0.load();
        if before.as_deref().is_some_and(|chosen| chosen.consists_of(&servers)) {
            return servers;
        }
        let chosen = choose_cluster(before.as_deref(), &servers, now);
        if before.as_deref() != chosen.as_ref() {
            let previous = before.as_deref().map(|before| before.id.as_str());
            let cluster = chosen.as_ref().map(|chosen| chosen.id.as_str());
            if cluster != previous {
                debug!(?cluster, ?previous, "changed the cluster whose servers this agent uses");
            }
            self.0.store(chosen.clone().map(Arc::new));
        }

        let Some(chosen) = chosen.filter(|chosen| !chosen.foreign_servers.is_empty()) else { return servers };
        let is_new = before.as_ref().is_none_or(|before| before.foreign_servers != chosen.foreign_servers);
        if is_new && alive_servers(&servers).any(|server| chosen.foreign_servers.contains(&server.name)) {
            let cluster = &chosen.id;
            let foreign_servers = &chosen.foreign_servers;
            warn!(%cluster, ?foreign_servers, "ignoring servers of another cluster in this pool: correct retry_join \
                             or stop them; if they replace lost servers, force-leave the lost ones");
        }
        servers.retain(|server| !chosen.foreign_servers.contains(&server.name));
        servers
    }
}

fn choose_cluster(before: Option<&ChosenCluster>, servers: &[&GossipMember], now: Instant) -> Option<ChosenCluster> {
    let mut clusters = BTreeMap::<&str, Vec<&GossipMember>>::new();
    let mut without_cluster = Vec::new();
    for server in servers {
        match server.tags.get(CLUSTER_TAG) {
            Some(id) => clusters.entry(id).or_default().push(server),
            None => without_cluster.push(*server),
        }
    }

    let (id, choice_started) = match ClusterChoice::at(before, &clusters, now) {
        ClusterChoice::None => (largest_cluster(&clusters)?, now),
        ClusterChoice::Open { since } => (largest_cluster(&clusters)?, since),
        ClusterChoice::Final { id, since } => (id, since),
    };
    let mut own: BTreeSet<_> =
        clusters.remove(id)?.iter().chain(&without_cluster).map(|server| server.id.clone()).collect();
    // Recovered servers can appear before gossip has marked the lost ones as failed, and must be followed once it has.
    if let Some(before) = before.filter(|before| before.id == id) {
        for others in clusters.values() {
            if others.iter().all(|server| before.servers.contains(&server.id)) {
                own.extend(others.iter().map(|server| server.id.clone()));
            }
        }
    }
    Some(ChosenCluster {
        id: id.to_owned(),
        servers: own,
        foreign_servers: clusters.values().flatten().map(|server| server.name.clone()).collect(),
        choice_started,
    })
}

/// Returns the ID of the cluster with the most live servers. The number of all its servers breaks a tie.
fn largest_cluster<'a>(clusters: &BTreeMap<&'a str, Vec<&GossipMember>>) -> Option<&'a str> {
    let largest = clusters.iter().max_by_key(|(_, servers)| (alive_servers(servers).count(), servers.len()));
    largest.map(|(id, _)| *id)
}

/// Returns the current ID of the chosen cluster, or `None` if none of its servers remain.
fn follow_cluster<'a>(chosen: &ChosenCluster, clusters: &BTreeMap<&'a str, Vec<&GossipMember>>) -> Option<&'a str> {
    let same = clusters.get_key_value(chosen.id.as_str());
    if same.is_none_or(|(_, servers)| alive_servers(servers).next().is_none()) {
        let is_ours =
            |servers: &[&GossipMember]| alive_servers(servers).any(|server| chosen.servers.contains(&server.id));
        if let Some((renamed, _)) = clusters.iter().find(|(_, servers)| is_ours(servers)) {
            return Some(renamed);
        }
    }
    same.map(|(id, _)| *id)
}

fn alive_servers<'a>(servers: &'a [&GossipMember]) -> impl Iterator<Item = &'a GossipMember> {
    servers.iter().copied().filter(|server| server.status == MemberStatus::Alive)
}

#[cfg(test)]
mod tests {
    use tribune_core::DatacenterName;

    use super::*;

    /// Servers as `name cluster`; one that failed has a `!` behind its name.
    fn members(text: &str) -> Vec<GossipMember> {
        let member = |text: &str| {
            let (name, cluster) = text.split_once(' ').unwrap();
            let status = if name.ends_with('!') { MemberStatus::Failed } else { MemberStatus::Alive };
            let name = name.trim_end_matches('!').to_owned();
            let tags = match cluster {
                "-" => BTreeMap::new(),
                cluster => BTreeMap::from([(CLUSTER_TAG.to_owned(), cluster.to_owned())]),
            };
            GossipMember {
                id: format!("id-of-{name}"),
                name,
                datacenter: DatacenterName::new("dc1").unwrap(),
                address: ([10, 0, 0, 1], 8301).into(),
                tags: tags.into(),
                status,
                since: Instant::now(),
                round_trip: None,
            }
        };
        text.split(", ").filter(|text| !text.is_empty()).map(member).collect()
    }

    /// Returns the names of the servers that an agent uses.
    fn selected(affinity: &ClusterAffinity, servers: &str, now: Instant) -> String {
        let servers = members(servers);
        affinity.own_servers(servers.iter().collect(), now).iter().map(|server| server.name.as_str()).collect()
    }

    /// Presents each server list to an agent in turn, and checks which servers it uses immediately and a minute later.
    fn check(steps: &[(&str, &str)]) {
        let affinity = ClusterAffinity::default();
        let mut now = Instant::now();
        for (servers, expected) in steps {
            for pause in [1, 60] {
                assert_eq!(selected(&affinity, servers, now), *expected, "{servers}");
                now += Duration::from_secs(pause);
            }
        }
    }

    #[test]
    fn agent_keeps_its_cluster_while_any_server_is_a_member() {
        check(&[
            ("a X", "a"),
            ("a X, s Y, t Y, new -", "anew"),
            ("a! X, s Y, t Y", "a"),
            ("a X, b X, s Y", "ab"),
            // All servers of the cluster have left or were force-left.
            ("s Y", "s"),
            ("", ""),
        ]);
    }

    #[test]
    fn an_agent_follows_servers_that_were_recovered() {
        check(&[
            ("a X, b X, c X, s Y", "abc"),
            ("a! X, b! X, c! X, s Y", "abc"),
            ("a W, b! X, c! X, s Y", "a"),
            ("a W, b W, c! X, s Y", "ab"),
            // A server that was dropped rejoins.
            ("a W, b W, c X", "ab"),
        ]);
    }

    #[test]
    fn an_agent_follows_a_recovered_server_that_had_not_named_its_cluster() {
        check(&[("a X, b -", "ab"), ("a! X, b! -", "ab"), ("a! X, b W", "b")]);
    }

    #[test]
    fn an_agent_follows_a_server_that_was_recovered_before_the_others_failed() {
        check(&[("a X, b X, c X", "abc"), ("a W, b X, c X", "bc"), ("a W, b! X, c! X", "a")]);
        // A server that has joined another cluster was not recovered.
        check(&[("a X, b -", "ab"), ("a X, b Y, s Y", "a"), ("a! X, b Y, s Y", "a")]);
    }

    #[test]
    fn a_choice_is_open_at_first_and_final_while_its_servers_remain() {
        let since = Instant::now();
        let own = members("a X");
        let before = choose_cluster(None, &[&own[0]], since);
        let cases = [
            ("a X", 9, ClusterChoice::Open { since }),
            ("s Y", 9, ClusterChoice::Open { since }),
            ("a X", 10, ClusterChoice::Final { id: "X", since }),
            ("a! X", 10, ClusterChoice::Final { id: "X", since }),
            ("a W", 10, ClusterChoice::Final { id: "W", since }),
            ("s Y", 10, ClusterChoice::None),
        ];
        for (text, seconds, expected) in cases {
            let servers = members(text);
            let (_, cluster) = text.split_once(' ').unwrap();
            let clusters = BTreeMap::from([(cluster, vec![&servers[0]])]);
            let now = since + Duration::from_secs(seconds);
            assert_eq!(ClusterChoice::at(before.as_ref(), &clusters, now), expected, "{text} after {seconds} s");
            assert_eq!(ClusterChoice::at(None, &clusters, now), ClusterChoice::None);
        }
    }

    #[test]
    fn initial_cluster_choice_can_change_to_the_majority() {
        let affinity = ClusterAffinity::default();
        let start = Instant::now();
        assert_eq!(selected(&affinity, "s Y", start), "s");
        assert_eq!(selected(&affinity, "s Y, a X, b X", start + Duration::from_millis(10)), "ab");
        assert_eq!(selected(&affinity, "s Y, t Y, u Y, a X, b X", start + CHOICE_OPEN_TIME), "ab");
    }
}
