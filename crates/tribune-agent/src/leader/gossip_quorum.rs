//! Decides whether the gossip member list can be trusted to be complete, which requires it to contain a quorum of the
//! voters. A leader that is partitioned from gossip, or has an old keyring, still leads but sees only itself, and would
//! otherwise remove every node.

use std::time::Duration;

use tokio::time::Instant;
use tribune_core::membership::{Liveness, Member, UnknownNodes};

/// How long a quorum of the voters must have been members before a non-member node counts as gone. Covers two push-pull
/// exchanges, after which a pool knows every reachable member.
const QUORUM_TIME_MIN: Duration = Duration::from_secs(60);

/// How long a quorum of the voters must have been members before a node counts as replaced by a member with its name.
/// Gossip admits such a member only after probing the holder of the name, so this only has to cover a server that has
/// just started and is still joining.
const REPLACEMENT_TIME_MIN: Duration = Duration::from_secs(5);

/// How long running agents need to rejoin after all servers have restarted. They try about every ten seconds.
const REJOIN_TIME: Duration = Duration::from_secs(15);

/// One leader's observations of the voters during its term.
#[derive(Debug, Default)]
pub(super) struct GossipQuorum {
    /// Since when a quorum of the voters has been alive in gossip.
    majority_since: Option<Instant>,
}

impl GossipQuorum {
    /// Decides how to treat catalog nodes that are not members, given the current members and voter IDs.
    pub(super) fn unknown_node_policy<'a>(
        &mut self,
        members: &[Member],
        voters: impl Iterator<Item = &'a str>,
        now: Instant,
    ) -> UnknownNodes {
        let is_alive = |id: &str| members.iter().any(|it| it.node.id == id && it.liveness == Liveness::Alive);
        let mut all = 0;
        let mut alive = 0;
        for voter in voters {
            all += 1;
            alive += usize::from(is_alive(voter));
        }
        self.majority_since = (alive * 2 > all).then(|| self.majority_since.unwrap_or(now));
        match self.majority_since {
            Some(since) if now.duration_since(since) >= QUORUM_TIME_MIN => UnknownNodes::Remove,
            Some(since) if now.duration_since(since) >= REPLACEMENT_TIME_MIN => UnknownNodes::FailReplaced,
            _ => UnknownNodes::Keep,
        }
    }

    /// Returns whether the quorum is so recent that a running agent may not be a member yet.
    pub(super) fn awaits_rejoins(&self, now: Instant) -> bool {
        self.majority_since.is_some_and(|since| now.duration_since(since) < REJOIN_TIME)
    }

    /// Returns whether a quorum of the voters was alive at the last evaluation.
    pub(super) fn has_majority(&self) -> bool {
        self.majority_since.is_some()
    }
}

#[cfg(test)]
mod tests {
    use tribune_core::{Node, NodeName};

    use super::*;

    fn member(id: &str) -> Member {
        let node = Node { id: id.into(), ..Node::new(NodeName::new(id).unwrap(), "10.0.0.1") };
        Member { node, liveness: Liveness::Alive, server: None }
    }

    #[test]
    fn node_removal_requires_a_minute_of_gossip_quorum() {
        let mut quorum = GossipQuorum::default();
        let start = Instant::now();
        let mut observe = |members: &[&str], seconds: u64| {
            let members: Vec<Member> = members.iter().map(|id| member(id)).collect();
            quorum.unknown_node_policy(&members, ["a", "b", "c"].into_iter(), start + Duration::from_secs(seconds))
        };
        assert_eq!(observe(&["a", "agent"], 0), UnknownNodes::Keep);
        assert_eq!(observe(&["a", "agent"], 3600), UnknownNodes::Keep, "a leader that sees no other voter");
        assert_eq!(observe(&["a", "c"], 3601), UnknownNodes::Keep, "the others may follow");
        assert_eq!(observe(&["a", "b", "c"], 3660), UnknownNodes::FailReplaced);
        assert_eq!(observe(&["a", "b"], 3661), UnknownNodes::Remove);
        assert_eq!(observe(&["a"], 3662), UnknownNodes::Keep);
        assert_eq!(observe(&["a", "b"], 3663), UnknownNodes::Keep, "counted anew");
    }

    #[test]
    fn failed_voters_do_not_count_toward_quorum() {
        let mut quorum = GossipQuorum::default();
        let start = Instant::now();
        let failed = Member { liveness: Liveness::Failed, ..member("b") };
        for minute in 0..3 {
            let now = start + QUORUM_TIME_MIN * minute;
            let unknown_nodes = quorum.unknown_node_policy(&[member("a"), failed.clone()], ["a", "b"].into_iter(), now);
            assert_eq!(unknown_nodes, UnknownNodes::Keep);
        }
    }
}
