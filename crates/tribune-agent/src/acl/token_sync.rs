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
