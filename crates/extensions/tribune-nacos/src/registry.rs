//! Registers instances with the local agent, and removes ephemeral ones when their claims end.
//!
//! This file handles the instances of gRPC connections, and `changes` all others. Both go through `inheritance`.

mod changes;
mod inheritance;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::timeout;
use tribune_core::acl::{Access, Resource};
use tribune_core::ephemeral::{EPHEMERAL_KEY, InstanceCopy, has_departed, is_ephemeral};
use tribune_core::{Authority, FoldedName, HealthStatus, InstanceId, ServiceInstance, ServiceName};
use tribune_local::{LocalAgent, RegistrationOrigin};

use crate::agent_api::{AgentApi, NacosCaller};
use crate::claims::{ClaimTable, HeartbeatExpiry};
use crate::error::Error;
use crate::instance::{InstanceRegistration, NacosInstance, liveness_check_id};
use crate::names::NacosService;

pub(crate) use changes::InstanceAction;
pub use changes::{ForwardOutcome, ForwardedChange, HolderRank};
pub(crate) use inheritance::PendingRegistration;

/// Maximum number of instances in a batch. They are registered under one lock.
const BATCH_MAX: usize = 1024;

/// Maximum number of instances of one connection. They are removed under one lock when it closes.
const CONNECTION_INSTANCES_MAX: usize = 4096;

/// How long a response waits until the change is in the catalog, so that callers can normally read it back.
const SYNC_WAIT: Duration = Duration::from_millis(500);

/// The API paths whose `http_config` rules also apply to Nacos clients.
const REGISTER_PATH: &str = "/v1/agent/service/register";
const DEREGISTER_PATH: &str = "/v1/agent/service/deregister/";

/// This agent's Nacos instances.
pub(crate) struct InstanceRegistry {
    api: AgentApi,
    agent: LocalAgent,
    /// Also held while ephemeral instances are changed in the agent, so that the two always agree.
    claims: Mutex<ClaimTable>,
    /// A lock for each persistent instance that is being changed, because saving it is not atomic with reading it.
    persistent_locks: Mutex<HashMap<FoldedName, Arc<tokio::sync::Mutex<()>>>>,
}

impl InstanceRegistry {
    pub(crate) fn new(api: AgentApi, agent: LocalAgent) -> Self {
        Self { api, agent, claims: Mutex::default(), persistent_locks: Mutex::default() }
    }

    pub(crate) fn ephemeral_count(&self) -> usize {
        self.claims.lock().instance_count()
    }

    /// Lets a connection register instances. Returns `false` if it is already open.
    pub(crate) fn open_connection(&self, connection: u64) -> bool {
        self.claims.lock().open(connection)
    }

    /// Removes the instances that only this connection kept alive.
    pub(crate) fn close_connection(&self, connection: u64) {
        let mut claims = self.claims.lock();
        claims.close(connection).iter().for_each(|id| self.release(&mut claims, id));
    }

    /// Lets time pass for the instances that send heartbeats or have departed.
    pub(crate) fn expire_heartbeats(&self, elapsed: Duration) {
        let mut claims = self.claims.lock();
        claims.expire_departed(elapsed).iter().for_each(|id| self.agent.deregister_ephemeral(id));
        for expiry in claims.advance(elapsed) {
            match expiry {
                HeartbeatExpiry::Critical(id) => self.report(&id, HealthStatus::Critical, "No heartbeat received"),
                HeartbeatExpiry::Removed(id) => {
                    metrics::counter!("tribune.nacos.timeouts", "transport" => "http").increment(1);
                    self.release(&mut claims, &id);
                }
            }
        }
    }

    /// Replaces the ephemeral instances that the caller's connection has in a service. Changes nothing on error.
    pub(crate) async fn register_on_connection(
        &self,
        caller: &NacosCaller,
        service: &NacosService,
        instances: &[NacosInstance],
    ) -> Result<(), Error> {
        if instances.len() > BATCH_MAX || !instances.iter().all(NacosInstance::is_ephemeral) {
            return Err(Error::Invalid(format!("a batch must have at most {BATCH_MAX} instances, all ephemeral")));
        }
        let name = service.writable_name()?;
        let authority = self.authorize(caller, REGISTER_PATH, &name).await?;
        let ids = instances.iter().map(|it| it.id(&name)).collect::<Result<Vec<_>, _>>()?;
        let copies = match self.find_copies(&authority, &name, &ids).await {
            Err(Error::Failed(_)) => None,
            found => Some(found?),
        };
        let authority = self.authorize(caller, REGISTER_PATH, &name).await?;
        self.replace_claimed(caller.connection.id(), &authority, &name, instances, copies.as_deref())?;
        self.wait_for_catalog().await;
        Ok(())
    }

    fn replace_claimed(
        &self,
        connection: u64,
        authority: &Authority,
        service: &ServiceName,
        instances: &[NacosInstance],
        copies: Option<&[InstanceCopy]>,
    ) -> Result<(), Error> {
        let registrations = batch_registrations(service, instances)?;
        let mut claims = self.claims.lock();
        if !claims.is_open(connection) {
            return Err(Error::NoStream);
        }
        if claims.count_others(connection, &service.folded()) + registrations.len() > CONNECTION_INSTANCES_MAX {
            return Err(Error::Invalid(format!("a connection can have at most {CONNECTION_INSTANCES_MAX} instances")));
        }

        registrations.iter().try_for_each(|it| self.check_replacement(authority, it))?;
        // Claim the instances even if one fails below, so that those before it are removed with the connection.
        let ids = registrations.iter().map(|it| it.instance.id.clone()).collect();
        let unclaimed = claims.replace(connection, service.folded(), ids);
        let registered = instances.iter().zip(registrations).try_for_each(|(instance, registration)| {
            let pending = PendingRegistration {
                authority: authority.clone(),
                service: service.clone(),
                id: registration.instance.id,
                instance: instance.clone(),
                is_from_heartbeat: false,
            };
            self.admit(&mut claims, pending, copies)
        });
        unclaimed.iter().for_each(|id| self.release(&mut claims, id));
        registered
    }

    /// Removes an ephemeral instance if the caller's connection was the last to register it.
    pub(crate) async fn deregister_on_connection(
        &self,
        caller: &NacosCaller,
        service: &NacosService,
        instance: &NacosInstance,
    ) -> Result<(), Error> {
        let name = service.writable_name()?;
        self.authorize(caller, DEREGISTER_PATH, &name).await?;
        {
            let mut claims = self.claims.lock();
            let connection = caller.connection.id();
            let ids = instance.deregistered_ids(&name, claims.claimed_by(connection, &name.folded()))?;
            for id in &ids {
                if claims.deregister(connection, &name.folded(), id) {
                    self.release(&mut claims, id);
                }
            }
        }
        self.wait_for_catalog().await;
        Ok(())
    }

    /// Returns whether this agent has a Nacos instance with this ID that has not departed.
    fn holds(&self, id: &InstanceId) -> bool {
        let snapshot = self.agent.snapshot();
        let held = snapshot.service(id.as_str()).map(|it| &it.instance);
        held.is_some_and(|it| it.meta.get(EPHEMERAL_KEY).is_some() && !has_departed(it))
    }

    async fn authorize(&self, caller: &NacosCaller, path: &str, service: &ServiceName) -> Result<Authority, Error> {
        if let Some(reason) = self.api.host.write_refusal(path, caller.address) {
            return Err(Error::Denied(reason.to_owned()));
        }
        let authority = self.api.authorize(caller.token.as_ref()).await?;
        authority.require(Resource::Service, service.as_str(), Access::Write)?;
        Ok(authority)
    }

    /// Returns the Nacos instance with this ID on this agent, even if it has departed. Fails unless the caller may
    /// write it.
    fn held_instance(
        &self,
        authority: &Authority,
        service: &ServiceName,
        id: &InstanceId,
    ) -> Result<Option<ServiceInstance>, Error> {
        authority.require(Resource::Service, service.as_str(), Access::Write)?;
        let snapshot = self.agent.snapshot();
        let Some(held) = snapshot.service(id.as_str()).map(|it| &it.instance) else { return Ok(None) };
        if held.name.folded() != service.folded() || held.meta.get(EPHEMERAL_KEY).is_none() {
            return Err(Error::Invalid(format!(
                "ID {id} belongs to another registration on this agent; deregister that first"
            )));
        }
        // A rule grants access only to the spelling that it names.
        authority.require(Resource::Service, held.name.as_str(), Access::Write)?;
        Ok(Some(held.clone()))
    }

    /// Fails if a registration would replace something that is not an earlier version of itself.
    fn check_replacement(&self, authority: &Authority, new: &InstanceRegistration) -> Result<(), Error> {
        let ServiceInstance { id, name, .. } = &new.instance;
        let snapshot = self.agent.snapshot();
        self.held_instance(authority, name, id)?;
        let held = snapshot.service(id.as_str()).filter(|held| !has_departed(&held.instance));
        if let Some(held) = held {
            NacosInstance::endpoint_of(&new.instance).check_same_endpoint(&held.instance)?;
        }
        let was_ephemeral = held.map(|held| held.origin() == RegistrationOrigin::Ephemeral);
        if was_ephemeral == Some(!is_ephemeral(&new.instance)) {
            return Err(Error::Invalid(format!("deregister instance {id} before changing whether it is ephemeral")));
        }

        let mut existing = new.checks.iter().filter_map(|check| snapshot.check(check.id.as_str()));
        match existing.find(|check| check.spec.service_id.as_ref().is_none_or(|owner| owner.folded() != id.folded())) {
            Some(check) => Err(Error::Invalid(format!(
                "check {} belongs to another registration; deregister it first",
                check.spec.id
            ))),
            None => Ok(()),
        }
    }

    fn persistent_lock(&self, id: &InstanceId) -> Arc<tokio::sync::Mutex<()>> {
        let mut locks = self.persistent_locks.lock();
        locks.retain(|_, lock| Arc::strong_count(lock) > 1);
        Arc::clone(locks.entry(id.folded()).or_default())
    }

    async fn wait_for_catalog(&self) {
        // After the timeout, the sync continues in the background.
        let _ = timeout(SYNC_WAIT, self.agent.wait_for_sync()).await;
    }

    fn put_ephemeral(&self, authority: &Authority, new: InstanceRegistration) -> Result<(), Error> {
        Ok(self.agent.with_token(authority.secret().cloned()).register_ephemeral(&new.instance, new.checks)?)
    }

    fn report(&self, id: &InstanceId, status: HealthStatus, output: &str) {
        if let Ok(check) = liveness_check_id(id) {
            self.agent.report_ephemeral(&check, status, output);
        }
    }
}

/// Validates and converts a batch. Fails if different instances would get the same ID.
fn batch_registrations(service: &ServiceName, instances: &[NacosInstance]) -> Result<Vec<InstanceRegistration>, Error> {
    let mut seen: HashMap<_, &NacosInstance> = HashMap::new();
    let mut registrations = Vec::new();
    for instance in instances {
        instance.check_priority()?;
        let registration = instance.to_registration(service)?;
        if let Some(earlier) = seen.insert(registration.instance.id.folded(), instance) {
            earlier.check_same_endpoint(&registration.instance)?;
        }
        registrations.push(registration);
    }
    Ok(registrations)
}
