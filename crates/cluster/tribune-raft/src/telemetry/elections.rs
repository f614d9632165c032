//! Metrics for transitions to follower, candidate and leader, and for the time a new leader takes to apply all
//! previously committed entries.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use openraft::ServerState;
use openraft::alias::WatchReceiverOf;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::metrics::RaftServerMetrics;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::types::TypeConfig;

/// The last observed Raft state of a server.
#[derive(Debug, Default)]
struct ElectionCounter {
    /// The last term in which it was a candidate, and in which it was elected.
    campaigned: u64,
    elected: u64,
    was_follower: bool,
}

impl ElectionCounter {
    /// Returns the states entered since the last observation. A candidate may win its election between observations.
    fn observe(&mut self, state: ServerState, term: u64) -> Vec<&'static str> {
        let campaigns = matches!(state, ServerState::Candidate | ServerState::Leader);
        let mut entered = Vec::new();
        if !campaigns && !self.was_follower {
            entered.push("raft.state.follower");
        }

        self.was_follower = !campaigns;
        if campaigns && self.campaigned != term {
            self.campaigned = term;
            entered.push("raft.state.candidate");
        }
        if state == ServerState::Leader && self.elected != term {
            self.elected = term;
            entered.push("raft.state.leader");
        }
        entered
    }
}

/// Counts this server's elections until Raft stops, and keeps `leads` up to date.
pub(crate) async fn count_elections(
    mut servers: WatchReceiverOf<TypeConfig, RaftServerMetrics<TypeConfig>>,
    mut applied_term: watch::Receiver<u64>,
    leads: Arc<AtomicBool>,
) {
    let mut counter = ElectionCounter::default();
    // Every server begins as a follower.
    let mut entered = counter.observe(ServerState::Follower, 0);
    let mut elected: Option<(u64, Instant)> = None;
    loop {
        let (state, term) = {
            let servers = servers.borrow_watched();
            (servers.state, servers.vote.leader_id().term)
        };
        entered.extend(counter.observe(state, term));
        leads.store(state == ServerState::Leader, Ordering::Relaxed);
        for name in entered.drain(..) {
            metrics::counter!(name).increment(1);
            if name == "raft.state.leader" {
                metrics::counter!("raft.barrier").increment(1);
                elected = Some((term, Instant::now()));
            }
        }

        if let Some((_, since)) = elected.take_if(|(elected, _)| *elected == *applied_term.borrow()) {
            metrics::histogram!("leader.barrier").record(since.elapsed().as_secs_f64() * 1e3);
        }
        let is_over = tokio::select! {
            changed = servers.changed() => changed.is_err(),
            changed = applied_term.changed() => changed.is_err(),
        };

        if is_over {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_state_is_counted_when_it_is_entered() {
        let mut counter = ElectionCounter::default();
        let mut check = |state, term, expected: &[&str]| {
            let entered = counter.observe(state, term);
            assert_eq!(entered, expected.iter().map(|name| format!("raft.state.{name}")).collect::<Vec<_>>());
        };
        check(ServerState::Follower, 0, &["follower"]);
        check(ServerState::Follower, 1, &[]);
        check(ServerState::Candidate, 2, &["candidate"]);
        check(ServerState::Leader, 2, &["leader"]);
        check(ServerState::Leader, 2, &[]);
        check(ServerState::Learner, 3, &["follower"]);
        check(ServerState::Leader, 4, &["candidate", "leader"]);
    }
}
