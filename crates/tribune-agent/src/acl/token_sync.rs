//! Syncs this node's registrations again when its tokens or the ACLs change, because earlier attempts may have been
//! denied.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::sleep;
use tracing::info;
use tribune_core::{Authority, Catalog, Topic};
use tribune_local::LocalAgent;
use tribune_raft::Replica;

/// Delay after a wait that has failed.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Minimum duration of a wait.
const ROUND_PAUSE: Duration = Duration::from_millis(50);

/// Timeout of one wait for an ACL change.
const ACL_WAIT: Duration = Duration::from_secs(10);

/// The service that syncs after a change of permissions.
pub(crate) struct TokenSync {
    pub(crate) token_changes: watch::Receiver<()>,
    /// `None` on a client agent, which does not see the ACLs.
    pub(crate) replica: Option<Replica>,
    pub(crate) local_agent: LocalAgent,
}

impl TokenSync {
    pub(crate) async fn run(mut self) {
        loop {
            tokio::select! {
                changed = self.token_changes.changed() => if changed.is_err() { return },
                () = wait_for_acl_change(self.replica.as_ref()) => {}
            }
            if let Err(error) = self.local_agent.sync_now().await {
                info!(error = error.reason(), "failed to sync registrations after a token or ACL change");
            }
        }
    }
}

/// Waits until the permissions of a token may have changed.
async fn wait_for_acl_change(replica: Option<&Replica>) {
    let Some(replica) = replica else { return std::future::pending().await };
    let topic = Topic::Acl;
    let index = replica.state().index_of(&topic);
    while replica.state().index_of(&topic) == index {
        let changed = Catalog::wait_for_change(replica, &topic, index, ACL_WAIT, &Authority::Unrestricted);
        // A stopping replica returns immediately, so enforce a minimum delay.
        let (changed, ()) = tokio::join!(changed, sleep(ROUND_PAUSE));
        if changed.is_err() {
            sleep(RETRY_PAUSE).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;
    use tribune_api::acl::builtin_policies;
    use tribune_core::Command;
    use tribune_core::acl::{AclChange, AclObject};

    use super::*;
    use crate::supervisor::fixtures::{LoneLeader, eventually, while_running};

    #[tokio::test(start_paused = true)]
    async fn a_server_syncs_after_an_acl_change_but_not_after_an_idle_wait() {
        let leader = LoneLeader::start().await;
        let (local_agent, _tasks) = leader.start_agent().await;
        let (_tokens, token_changes) = watch::channel(());
        let sync = TokenSync { token_changes, replica: Some(leader.replica.clone()), local_agent };
        while_running(sync.run(), async {
            leader.lose_agent_node().await;
            sleep(ACL_WAIT + RETRY_PAUSE).await;
            assert!(!leader.has_node(1));

            let put = Vec::from(builtin_policies().map(AclObject::Policy));
            leader.write(Command::Acl(Box::new(AclChange::Copy { put, removed: Vec::new() }))).await;
            eventually("the agent syncs", || leader.has_node(1)).await;
        })
        .await;
        leader.stop().await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_token_change_is_synced_and_the_service_ends_with_the_tokens() {
        let leader = LoneLeader::start().await;
        let (local_agent, _tasks) = leader.start_agent().await;
        leader.lose_agent_node().await;
        let (tokens, token_changes) = watch::channel(());
        tokens.send(()).unwrap();
        drop(tokens);

        let sync = TokenSync { token_changes, replica: None, local_agent };
        timeout(ACL_WAIT, Box::pin(sync.run())).await.unwrap();
        assert!(leader.has_node(1));
        leader.stop().await;
    }
}
