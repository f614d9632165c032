//! Replication from a primary datacenter that runs Consul, and the choice between its HTTP API and a link.

use std::future::pending;
use std::mem::discriminant;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use tokio::time::{sleep, timeout};
use tracing::debug;
use tribune_core::{Backoff, DatacenterName};
use tribune_takeover::ConsulAclReader;

use super::{BACKOFF_MAX, BACKOFF_MIN, ReplicationRun, UPDATE_INTERVAL_MIN};

/// Interval between checks whether the source has changed. They cause no traffic.
const SOURCE_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Interval between checks whether Consul still has no ACLs. It bounds the age of the last success.
const NO_ACLS_INTERVAL: Duration = Duration::from_secs(10);

/// Returns where the ACLs of a primary must come from now.
pub(crate) type ConsulAclSource = Arc<dyn Fn(&DatacenterName) -> MigratingAclSource + Send + Sync>;

/// The source of a secondary's ACLs during a migration.
pub(crate) enum MigratingAclSource {
    /// Consul is in charge of this datacenter, and replicates them itself.
    Idle,
    Consul(ConsulAclReader),
    Link,
}

impl ReplicationRun<'_> {
    /// Follows whichever product is in charge of the primary. Never returns.
    pub(super) async fn follow_either_product(&self, source: &ConsulAclSource) {
        loop {
            let chosen = source(&self.primary);
            let kind = discriminant(&chosen);
            let is_on_consul = matches!(chosen, MigratingAclSource::Consul(_));
            let is_idle = matches!(chosen, MigratingAclSource::Idle);
            debug!(from = %self.primary, is_on_consul, is_idle, "chose the source of ACL replication");
            let following = async {
                match chosen {
                    MigratingAclSource::Idle => pending().await,
                    MigratingAclSource::Consul(reader) => self.follow_consul(reader).await,
                    MigratingAclSource::Link => self.follow_primary().await,
                }
            };
            let changed = async {
                while discriminant(&source(&self.primary)) == kind {
                    sleep(SOURCE_CHECK_INTERVAL).await;
                }
            };
            tokio::select! {
                () = following => {}
                () = changed => {}
            }
        }
    }

    /// Never returns.
    async fn follow_consul(&self, mut reader: ConsulAclReader) {
        let status = &self.replicator.status;
        let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
        loop {
            let request = status.latest_request();
            match Box::pin(self.copy_from_consul_and_wait(&mut reader, request)).await {
                Ok(()) => backoff.reset(),
                Err(error) => {
                    self.note_failure(&format!("{error:#}"));
                    status.serve_requests_up_to(request);
                    self.back_off(&mut backoff, request).await;
                }
            }
        }
    }

    /// Copies the changes, and waits until there may be more or a comparison is requested after `request`.
    async fn copy_from_consul_and_wait(&self, reader: &mut ConsulAclReader, request: u64) -> anyhow::Result<()> {
        let status = &self.replicator.status;
        if !reader.has_acls().await {
            debug!(from = %self.primary, "replicating nothing because Consul's ACLs are disabled");
            self.note_success(status.load().index);
            status.serve_requests_up_to(request);
            let _ = timeout(NO_ACLS_INTERVAL, status.wait_for_request_after(request)).await;
            return Ok(());
        }
        let token = (self.replicator.token)().context("it runs Consul, so the servers need acl.tokens.replication")?;
        let update = reader.read_update(&token, self.replica.state()).await.map_err(anyhow::Error::msg)?;
        for batch in update.batches {
            self.write_batch(batch).await?;
        }
        match update.problem {
            Some(problem) => self.note_failure(&problem),
            None => self.note_success(update.index),
        }
        status.serve_requests_up_to(request);

        // Each round reads whole lists, so even requested ones are spaced.
        sleep(UPDATE_INTERVAL_MIN).await;
        tokio::select! {
            () = status.wait_for_request_after(request) => Ok(()),
            changed = reader.wait_for_change(&token) => changed.map_err(anyhow::Error::msg),
        }
    }
}
