//! Ends the connections of a client host with its record.
//!
//! A server that lags, or has just restarted, may lack the record of an honest host. A new connection is therefore
//! refused only on a state that a quorum has confirmed. Until then it waits, and the host uses another server.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tracing::debug;
use tribune_core::acl::{AclId, TokenSecret};
use tribune_core::{NodeName, State, Topic};
use tribune_net::HostRecords;
use tribune_raft::Replica;

/// Maximum number of hosts that are remembered as gone. Forgetting one costs a consistent read if it connects again.
const GONE_HOSTS_MAX: usize = 4096;

/// Interval at which a waiting connection looks for its record. After a restart, it can appear without a change.
const ARRIVAL_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Minimum time between two checks of an open connection, because each change of the ACLs wakes all of them.
const RECHECK_PAUSE: Duration = Duration::from_millis(500);

/// Maximum time between two checks of an open connection.
const RECHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Time for the response to the request that has deleted the record, such as a leave. New requests are already refused.
const LAST_RESPONSE_WAIT: Duration = Duration::from_millis(500);

/// The host records in a server's replica.
pub(crate) struct ReplicatedHosts {
    replica: Replica,
    /// The hosts that a confirmed state has lacked.
    gone: Mutex<BTreeSet<AclId>>,
}

impl ReplicatedHosts {
    pub(crate) fn new(replica: Replica) -> Self {
        Self { replica, gone: Mutex::default() }
    }

    fn has_record(&self, host: &AclId) -> bool {
        enrolled_name(&self.replica, host).is_some()
    }

    /// Returns whether a confirmed state has the record. Stays pending without a leader.
    async fn confirm(&self, host: &AclId) -> bool {
        loop {
            match self.replica.confirmed_state().await {
                Ok(state) if state.acl().host(host).is_some() => return true,
                Ok(_) => break,
                Err(error) => debug!(%host, %error, "failed to confirm that a host is enrolled; retrying"),
            }
            sleep(RECHECK_PAUSE).await;
        }

        let mut gone = self.gone.lock();
        if gone.len() >= GONE_HOSTS_MAX {
            gone.pop_first();
        }
        gone.insert(host.clone());
        false
    }
}

impl HostRecords for ReplicatedHosts {
    fn is_gone(&self, host: &AclId) -> bool {
        // A restore into a rebuilt datacenter brings records back.
        !self.has_record(host) && self.gone.lock().contains(host)
    }

    fn is_enrolled<'a>(&'a self, host: &'a AclId) -> BoxFuture<'a, bool> {
        Box::pin(async move {
            let arrived = async {
                while !self.has_record(host) {
                    sleep(ARRIVAL_CHECK_INTERVAL).await;
                }
            };
            tokio::select! {
                biased;
                () = arrived => true,
                is_enrolled = self.confirm(host) => is_enrolled,
            }
        })
    }

    fn wait_until_gone<'a>(&'a self, host: &'a AclId) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            loop {
                let index = self.replica.state().index_of(&Topic::Acl);
                if !self.has_record(host) {
                    break;
                }
                sleep(RECHECK_PAUSE).await;
                self.replica.changed(&Topic::Acl, index, Instant::now() + RECHECK_INTERVAL).await;
            }
            debug!(%host, "closing the connection of a host because its record was deleted");
            sleep(LAST_RESPONSE_WAIT).await;
        })
    }
}

/// Returns the node name of a host, if this server has its record.
pub(crate) fn enrolled_name(replica: &Replica, host: &AclId) -> Option<NodeName> {
    let name_in = |state: &State| state.acl().host(host).map(|record| record.node.clone());
    // A server that has restarted without a leader serves discovery from the unconfirmed end of its log.
    name_in(&replica.state()).or_else(|| name_in(&replica.discovery().state()))
}

/// Returns whether a secret is that of a host's token, or of its operator.
pub(crate) fn owns_token(replica: &Replica, host: &AclId, secret: &TokenSecret) -> bool {
    let operated = secret.operated_host();
    let secret = operated.as_ref().unwrap_or(secret);
    let owns_in = |state: &State| state.acl().token(host).is_some_and(|token| token.secret.matches(secret));
    owns_in(&replica.state()) || owns_in(&replica.discovery().state())
}
