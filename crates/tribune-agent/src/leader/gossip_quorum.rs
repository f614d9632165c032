//! Whether gossip can be trusted to show all members: only while it shows a quorum of the voters. A leader that is cut
//! off from gossip, or has an old keyring, still leads, and sees itself alone: by that list every node would be gone.

use std::time::Duration;

use tokio::time::Instant;
use tribune_core::membership::{Liveness, Member, UnknownNodes};

/// For so long a majority of the voters must have been among the members before a node that is no member counts as
/// gone: two full exchanges, after which a pool knows everybody who can be reached.
const QUORUM_TIME_MIN: Duration = Duration::from_secs(60);

/// The same before a node counts as replaced by a member with its name. Gossip admits such a member only after probing
/// the holder of the name, so this only has to cover a server that has just started and is still joining.
const REPLACEMENT_TIME_MIN: Duration = Duration::from_secs(5);

/// What one leader has seen of the voters since it leads.
#[derive(Debug, Default)]
pub(super) struct GossipQuorum {
    /// Since when a majority of the voters have been alive among the members.
    majority_since: Option<Instant>,
}

impl GossipQuorum {
    /// What to do with catalog nodes that are no members, given the members and the voters' ids of this moment.
    pub(super) fn judge_unknown_nodes<'a>(
        &mut self,
        members: &[Member],
        voters: impl Iterator<Item = &'a str>,
        now: Instant,
    ) -> UnknownNodes {
        let lives = |id: &str| members.iter().any(|it| it.node.id == id && it.liveness == Liveness::Alive);
        let (mut all, mut living) = (0, 0);
        for voter in voters {
            all += 1;
            living += usize::from(lives(voter));
        }
        self.majority_since = (living * 2 > all).then(|| self.majority_since.unwrap_or(now));
        match self.majority_since {
            Some(since) if now.duration_since(since) >= QUORUM_TIME_MIN => UnknownNodes::Remove,
            Some(since) if now.duration_since(since) >= REPLACEMENT_TIME_MIN => UnknownNodes::FailReplaced,
            _ => UnknownNodes::Keep,
        }
    }

    /// Whether a majority of the voters were alive at the last judgement.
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
    fn nobody_goes_before_a_majority_was_seen_for_a_minute() {
        let (mut quorum, start) = (GossipQuorum::default(), Instant::now());
        let mut look = |members: &[&str], seconds: u64| {
            let members: Vec<Member> = members.iter().map(|id| member(id)).collect();
            quorum.judge_unknown_nodes(&members, ["a", "b", "c"].into_iter(), start + Duration::from_secs(seconds))
        };
        assert_eq!(look(&["a", "agent"], 0), UnknownNodes::Keep);
        assert_eq!(look(&["a", "agent"], 3600), UnknownNodes::Keep, "a leader that sees no other voter");
        assert_eq!(look(&["a", "c"], 3601), UnknownNodes::Keep, "the others may follow");
        assert_eq!(look(&["a", "b", "c"], 3660), UnknownNodes::FailReplaced);
        assert_eq!(look(&["a", "b"], 3661), UnknownNodes::Remove);
        assert_eq!(look(&["a"], 3662), UnknownNodes::Keep);
        assert_eq!(look(&["a", "b"], 3663), UnknownNodes::Keep, "counted anew");
    }

    #[test]
    fn failed_voters_are_no_majority() {
        let (mut quorum, start) = (GossipQuorum::default(), Instant::now());
        let failed = Member { liveness: Liveness::Failed, ..member("b") };
        for minute in 0..3 {
            let now = start + QUORUM_TIME_MIN * minute;
            let unknown_nodes = quorum.judge_unknown_nodes(&[member("a"), failed.clone()], ["a", "b"].into_iter(), now);
            assert_eq!(unknown_nodes, UnknownNodes::Keep);
        }
    }
}
