//! Proposes the commands of many nodes concurrently, so that Raft replicates them and syncs them to disk in batches.

use futures::future::join_all;
use tribune_core::{Command, FoldedName};

/// Maximum number of nodes in a batch. Bounds the time for which clients' writes wait behind one.
const BATCH_NODES_MAX: usize = 128;

/// Calls `propose` for all commands. Adjacent commands for one node may depend on each other, so they keep their order.
pub(super) async fn propose_by_node<F: Future<Output = ()>>(commands: Vec<Command>, propose: impl Fn(Command) -> F) {
    let nodes: Vec<&[Command]> = commands.chunk_by(|one, next| node_of(one) == node_of(next)).collect();
    for batch in nodes.chunks(BATCH_NODES_MAX) {
        let mut proposals = Vec::new();
        for commands in batch {
            proposals.push(propose_in_order(commands, &propose));
        }
        join_all(proposals).await;
    }
}

async fn propose_in_order<F: Future<Output = ()>>(commands: &[Command], propose: &impl Fn(Command) -> F) {
    for command in commands {
        propose(command.clone()).await;
    }
}

fn node_of(command: &Command) -> Option<FoldedName> {
    match command {
        Command::Register(registration) => Some(registration.node.name.folded()),
        Command::Deregister(deregistration) => Some(deregistration.node.folded()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use parking_lot::Mutex;
    use tokio::time::{Instant, sleep};
    use tribune_core::{Node, NodeName, Registration};

    use super::*;

    const COMMIT_TIME: Duration = Duration::from_millis(10);

    /// Returns the number of commits after which each registration of these nodes is proposed.
    async fn commits_before(names: &[String]) -> Vec<u128> {
        let register = |name: &String| Registration::new(Node::new(NodeName::new(name.as_str()).unwrap(), "10.0.0.1"));
        let start = Instant::now();
        let proposed = Mutex::new(Vec::new());
        let propose = |_: Command| {
            proposed.lock().push(start.elapsed().as_millis() / COMMIT_TIME.as_millis());
            sleep(COMMIT_TIME)
        };
        propose_by_node(names.iter().map(register).map(Command::from).collect(), propose).await;
        proposed.into_inner()
    }

    #[tokio::test(start_paused = true)]
    async fn nodes_are_proposed_in_bounded_batches() {
        let names: Vec<String> = (0..=BATCH_NODES_MAX).map(|number| format!("node-{number}")).collect();
        assert_eq!(commits_before(&names).await, [vec![0; BATCH_NODES_MAX], vec![1]].concat());
    }

    #[tokio::test(start_paused = true)]
    async fn commands_of_one_node_wait_for_each_other() {
        assert_eq!(commits_before(&["web", "Web", "web", "db"].map(str::to_owned)).await, [0, 0, 1, 2]);
    }
}
