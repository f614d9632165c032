//! Runs a task only while this server leads.

use tribune_raft::{RaftRole, Replica};

/// Runs `task` again and again in each term that this server leads, and cancels it when the role changes. Calls
/// `on_change` after each such change. Returns when Raft stops.
pub(crate) async fn repeat_while_leading<F: Future<Output = ()>>(
    replica: &Replica,
    task: impl Fn(u64) -> F,
    on_change: impl Fn(),
) {
    let mut leadership = replica.watch_leadership();
    let mut role = leadership.next_role().await;
    while let Some(current) = role {
        let leading = async {
            let RaftRole::Leader { term } = current else { return std::future::pending().await };
            loop {
                task(term).await;
            }
        };
        role = tokio::select! {
            next = leadership.next_role() => next,
            never = leading => never,
        };
        on_change();
    }
}
