//! Carries an operator's values from one registration of an instance to the next.
//!
//! A registration first reads the instance's copies in the catalog, and reaches the catalog together with their values,
//! so a drained instance is never served. If no server responds, the registration is acknowledged but deferred, because
//! not all clients repeat one that has failed.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use futures::{StreamExt, stream};
use http::Method;
use serde_json::json;
use tokio::time::timeout;
use tribune_core::check::MaintenanceRequest;
use tribune_core::ephemeral::{CopiesQuery, InstanceCopy};
use tribune_core::{Authority, CallError, CheckSpec, FoldedName, InstanceId, ServiceName};

use super::{BATCH_MAX, InstanceRegistry};
use crate::agent_api::NacosCaller;
use crate::claims::ClaimTable;
use crate::error::Error;
use crate::instance::{InstanceRegistration, NacosInstance};
use crate::operator::OperatorValues;

/// How long a request waits for the copies: long enough to fall back to a stale read if there is no leader.
const COPIES_TIMEOUT: Duration = Duration::from_millis(1250);

/// Maximum number of concurrent reads for deferred registrations. Without a leader, each takes a second.
const DEFERRED_READS_MAX: usize = 256;

/// An application's registration, without the operator's values.
#[derive(Debug)]
pub(crate) struct PendingRegistration {
    pub(super) authority: Authority,
    pub(super) service: ServiceName,
    pub(super) id: InstanceId,
    pub(super) instance: NacosInstance,
    /// A heartbeat does not say whether the application has disabled the instance.
    pub(super) is_from_heartbeat: bool,
}

impl InstanceRegistry {
    /// Tries once to complete the deferred registrations.
    pub(crate) async fn admit_deferred(&self) {
        let mut reads = Vec::new();
        for (authority, service, ids) in self.deferred_batches() {
            reads.push(self.admit_batch(authority, service, ids));
        }
        stream::iter(reads).buffer_unordered(DEFERRED_READS_MAX).count().await;
    }

    /// Groups deferred registrations by service and token. Those beyond a full batch wait for the next round.
    fn deferred_batches(&self) -> Vec<(Authority, ServiceName, Vec<InstanceId>)> {
        let claims = self.claims.lock();
        let mut batches = HashMap::new();
        for PendingRegistration { authority, service, id, .. } in claims.deferred() {
            let key = (service.as_str(), authority.secret());
            let (_, _, ids) = batches.entry(key).or_insert_with(|| (authority.clone(), service.clone(), Vec::new()));
            if ids.len() < BATCH_MAX {
                ids.push(id.clone());
            }
        }
        batches.into_values().collect()
    }

    async fn admit_batch(&self, authority: Authority, service: ServiceName, ids: Vec<InstanceId>) {
        let Ok(copies) = self.read_copies(&authority, &service, &ids).await else { return };
        let mut claims = self.claims.lock();
        for id in &ids {
            if let Some(pending) = claims.take_deferred(id)
                && let Err(error) = self.admit(&mut claims, pending, Some(&copies))
            {
                tracing::warn!(instance = %id, %error, "failed to complete a deferred Nacos registration");
            }
        }
    }

    /// Reads the copies of instances on behalf of a waiting client.
    pub(super) async fn find_copies(
        &self,
        authority: &Authority,
        service: &ServiceName,
        ids: &[InstanceId],
    ) -> Result<Vec<InstanceCopy>, Error> {
        let read = timeout(COPIES_TIMEOUT, self.read_copies(authority, service, ids)).await;
        read.map_err(|_| Error::Failed("failed to look up the instance: no server responded in time".to_owned()))?
    }

    async fn read_copies(
        &self,
        authority: &Authority,
        service: &ServiceName,
        ids: &[InstanceId],
    ) -> Result<Vec<InstanceCopy>, Error> {
        let ids: BTreeSet<FoldedName> = ids.iter().map(InstanceId::folded).collect();
        let read = |allows_stale| {
            let query = CopiesQuery { service: service.clone(), ids: ids.clone(), allows_stale };
            async move { self.api.host.find_copies(&query, authority).await.map_err(call_failure) }
        };
        self.api.read_latest(read).await
    }

    /// Registers a claimed ephemeral instance with the agent. Defers a new one if its copies are unknown.
    pub(super) fn admit(
        &self,
        claims: &mut ClaimTable,
        mut pending: PendingRegistration,
        copies: Option<&[InstanceCopy]>,
    ) -> Result<(), Error> {
        let id = pending.id.clone();
        if copies.is_none() && !self.holds(&id) {
            claims.defer(&id, pending);
            return Ok(());
        }

        let copies = copies.unwrap_or_default();
        if pending.is_from_heartbeat {
            pending.instance.enabled = copies_of(&id, copies).max_by_key(|it| it.modified).map(|it| it.is_enabled);
        }
        let values = self.inherited_values(&id, copies);
        let registration = self.with_values(&pending, &values)?;
        if values.maintenance.is_none() && self.own_values(&id).maintenance.is_some() {
            // The maintenance ended while another agent held the instance.
            self.agent.deregister_ephemeral(&id);
        }

        claims.take_deferred(&id);
        claims.note_health(&id, pending.instance.is_healthy());
        let is_new = self.agent.snapshot().service(id.as_str()).is_none();
        self.put_ephemeral(&pending.authority, registration)?;
        let may_be_drained =
            |it: &InstanceCopy| it.operator_values.is_some() || it.maintenance.is_some() || !it.is_enabled;
        if is_new && copies_of(&id, copies).any(|it| self.is_own(it) && may_be_drained(it)) {
            // Only a full sync removes checks that this agent wrote before a restart.
            self.agent.request_full_sync();
        }
        Ok(())
    }

    /// Returns the latest operator's values of an instance. The agent knows its own copy better than the catalog does.
    pub(super) fn inherited_values(&self, id: &InstanceId, copies: &[InstanceCopy]) -> OperatorValues {
        let is_on_agent = self.agent.snapshot().service(id.as_str()).is_some();
        self.own_values(id).or_inherited(copies_of(id, copies).filter(|it| !(is_on_agent && self.is_own(it))))
    }

    /// Combines a registration with an operator's values.
    pub(super) fn with_values(
        &self,
        pending: &PendingRegistration,
        values: &OperatorValues,
    ) -> Result<InstanceRegistration, Error> {
        let mut registration = pending.instance.to_overridden_registration(&pending.service, values)?;
        if let Some(reason) = &values.maintenance {
            let check = MaintenanceRequest::new(Some(&pending.id), true, reason)?.spec;
            // An adopted check is written in the same command as its service.
            registration.checks.push(CheckSpec { is_adopted: true, ..check });
        }
        self.check_replacement(&pending.authority, &registration)?;
        Ok(registration)
    }

    pub(super) fn own_values(&self, id: &InstanceId) -> OperatorValues {
        OperatorValues::on_agent(&self.agent.snapshot(), id)
    }

    fn is_own(&self, copy: &InstanceCopy) -> bool {
        copy.node.as_str() == self.api.host.node_name()
    }

    /// Removes an ephemeral instance that has lost its last claim, or keeps it as departed for an operator's values.
    pub(super) fn release(&self, claims: &mut ClaimTable, id: &InstanceId) {
        if self.own_values(id) != OperatorValues::default() && claims.keep_departed(id) {
            self.agent.mark_ephemeral_departed(id);
        } else {
            self.agent.deregister_ephemeral(id);
        }
    }

    /// Removes the copies of a drained instance from nodes other than its holders. An agent that has just failed or
    /// restarted leaves such a copy, which DNS would go on serving.
    pub(super) async fn remove_left_behind(
        &self,
        caller: &NacosCaller,
        copies: &[InstanceCopy],
        holders: &[&str],
    ) -> Result<(), Error> {
        for copy in copies {
            if copy.is_ephemeral && copy.is_served && !holders.contains(&copy.node.as_str()) {
                let body = json!({"Node": copy.node.as_str(), "ServiceID": copy.id.as_str()}).to_string();
                self.api.write(Method::PUT, "/v1/catalog/deregister", caller, body.into()).await?;
            }
        }
        Ok(())
    }
}

fn copies_of<'a>(id: &InstanceId, copies: &'a [InstanceCopy]) -> impl Iterator<Item = &'a InstanceCopy> + use<'a> {
    let id = id.folded();
    copies.iter().filter(move |copy| copy.id == id)
}

fn call_failure(error: CallError) -> Error {
    let reason = error.reason().to_owned();
    if error.is_denied() { Error::Denied(reason) } else { Error::Failed(reason) }
}
