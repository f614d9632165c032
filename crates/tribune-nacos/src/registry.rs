//! Registers instances with the local agent, and removes ephemeral ones when their claims end.
//!
//! An instance that is not tied to a connection can get its next request at any server. That server forwards the
//! change to all others, and applies it itself if none holds the instance. The catalog is not consulted, because it can
//! lag behind and still lists what a restarted server has lost. If two servers hold the instance, as after a pause, the
//! one with the lower name keeps it.

use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;
use tribune_api::health::HealthEntry;
use tribune_core::acl::{Access, Resource, TokenSecret};
use tribune_core::ephemeral::{EPHEMERAL_KEY, is_ephemeral};
use tribune_core::{Authority, FoldedName, HealthStatus, InstanceId, ServiceInstance, ServiceName};
use tribune_local::{LocalAgent, RegistrationOrigin};

use crate::agent_api::{AgentApi, NacosCaller, decode};
use crate::claims::{ClaimTable, HeartbeatExpiry};
use crate::discovery::health_path;
use crate::error::Error;
use crate::instance::{ENABLED_KEY, InstanceRegistration, NacosInstance, WEIGHT_KEY, liveness_check_id};
use crate::names::NacosService;

/// Maximum size of an encoded [`ForwardedChange`]: the largest metadata, with room for the other fields.
pub const FORWARDED_BYTES_MAX: usize = 128 * 1024;

/// Maximum number of instances in a batch. They are registered under one lock.
const BATCH_MAX: usize = 1024;

/// Maximum number of instances of one connection. They are removed under one lock when it closes.
const CONNECTION_INSTANCES_MAX: usize = 4096;

/// How long a response waits until the change is in the catalog, so that callers can normally read it back.
const SYNC_WAIT: Duration = Duration::from_millis(500);

/// How long a takeover waits for the instance's previous settings.
const TAKEOVER_READ_TIMEOUT: Duration = Duration::from_millis(500);

/// The API paths whose `http_config` rules also apply to Nacos clients.
const REGISTER_PATH: &str = "/v1/agent/service/register";
const DEREGISTER_PATH: &str = "/v1/agent/service/deregister/";

/// A change to an instance that is not tied to the sender's connection, as servers pass it to each other.
#[derive(Debug, Serialize, Deserialize)]
pub struct ForwardedChange {
    action: InstanceAction,
    service: ServiceName,
    instance: NacosInstance,
    token: Option<TokenSecret>,
}

/// What a server did with a [`ForwardedChange`].
#[derive(Debug, Serialize, Deserialize)]
pub enum ForwardOutcome {
    /// The server does not hold the instance.
    NotHeld,
    /// The server holds the instance, and has applied or rejected the change.
    Held(Result<(), Error>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum InstanceAction {
    Register,
    /// Changes the given fields of an existing instance.
    Update,
    /// Renews an existing instance.
    Heartbeat,
    /// Renews an instance, or registers it if it does not exist.
    HeartbeatOrRegister,
    Deregister,
}

/// This agent's Nacos instances.
pub(crate) struct InstanceRegistry {
    api: AgentApi,
    agent: LocalAgent,
    /// Also held while ephemeral instances are changed in the agent, so that the two always agree.
    claims: Mutex<ClaimTable>,
}

impl InstanceRegistry {
    pub(crate) fn new(api: AgentApi, agent: LocalAgent) -> Self {
        Self { api, agent, claims: Mutex::default() }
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
        claims.close(connection).iter().for_each(|id| self.agent.deregister_ephemeral(id));
    }

    /// Lets time pass for the instances that send heartbeats.
    pub(crate) fn expire_heartbeats(&self, elapsed: Duration) {
        let mut claims = self.claims.lock();
        for expiry in claims.advance(elapsed) {
            match expiry {
                HeartbeatExpiry::Critical(id) => self.report(&id, HealthStatus::Critical, "No heartbeat received"),
                HeartbeatExpiry::Removed(id) => {
                    metrics::counter!("tribune.nacos.timeouts", "transport" => "http").increment(1);
                    self.agent.deregister_ephemeral(&id);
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
        let registrations = instances.iter().map(|it| it.to_registration(&name)).collect::<Result<Vec<_>, _>>()?;
        self.replace_claimed(caller.connection.id(), &authority, &name, registrations)?;
        self.wait_for_catalog().await;
        Ok(())
    }

    fn replace_claimed(
        &self,
        connection: u64,
        authority: &Authority,
        service: &ServiceName,
        registrations: Vec<InstanceRegistration>,
    ) -> Result<(), Error> {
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
        let registered = registrations.into_iter().try_for_each(|it| self.put_ephemeral(&mut claims, authority, it));
        unclaimed.iter().for_each(|id| self.agent.deregister_ephemeral(id));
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
        let id = instance.id(&name)?;
        self.authorize(caller, DEREGISTER_PATH, &name).await?;
        {
            let mut claims = self.claims.lock();
            if claims.deregister(caller.connection.id(), &name.folded(), &id) {
                self.agent.deregister_ephemeral(&id);
            }
        }
        self.wait_for_catalog().await;
        Ok(())
    }

    /// Applies a change on the server that holds the instance, or else on this agent. Returns [`Error::NotFound`] if
    /// the action needs an existing instance and there is none.
    pub(crate) async fn change(
        &self,
        caller: &NacosCaller,
        action: InstanceAction,
        service: &NacosService,
        instance: NacosInstance,
    ) -> Result<(), Error> {
        let service = service.writable_name()?;
        let is_removal = action == InstanceAction::Deregister;
        let id = instance.to_registration(&service)?.instance.id;
        let authority =
            self.authorize(caller, if is_removal { DEREGISTER_PATH } else { REGISTER_PATH }, &service).await?;
        let mut change = ForwardedChange { action, service, instance, token: authority.secret().cloned() };
        let mut holders = Vec::new();
        for (server, outcome) in self.api.host.forward(&change).await {
            if let ForwardOutcome::Held(result) = outcome {
                holders.push(result.map(|()| server)?);
            }
        }

        if action == InstanceAction::HeartbeatOrRegister && holders.is_empty() && !self.holds(&id) {
            self.restore_settings(&mut change, &id).await;
        }

        let authority = self.api.authorize(change.token.as_ref()).await?;
        let is_outranked = holders.iter().any(|server| server.as_str() < self.api.host.node_name());
        match self.held_instance(&authority, &change.service, &id)? {
            // A heartbeat or an update says nothing about whether the other server's copy is persistent too.
            Some(held)
                if is_outranked
                    && (is_ephemeral(&held) || action == InstanceAction::Register)
                    && !self.has_connection(&id) =>
            {
                self.remove(&id).await
            }
            None if !holders.is_empty() => Ok(()),
            None if is_removal => self.refuse_stored_elsewhere(&change, &id).await,
            Some(_) | None => self.apply(&authority, &change).await,
        }
    }

    /// Applies another server's change if this agent holds the instance.
    pub(crate) async fn apply_forwarded(&self, change: &ForwardedChange) -> ForwardOutcome {
        let Some(id) = change.instance.id(&change.service).ok().filter(|id| self.holds(id)) else {
            return ForwardOutcome::NotHeld;
        };
        let apply = async {
            let authority = self.api.authorize(change.token.as_ref()).await?;
            self.held_instance(&authority, &change.service, &id)?;
            self.apply(&authority, change).await
        };
        ForwardOutcome::Held(apply.await)
    }

    fn holds(&self, id: &InstanceId) -> bool {
        self.agent.snapshot().service(id.as_str()).is_some_and(|it| it.instance.meta.get(EPHEMERAL_KEY).is_some())
    }

    /// Copies what an operator may have changed from the catalog, because a heartbeat must not enable a drained
    /// instance.
    async fn restore_settings(&self, change: &mut ForwardedChange, id: &InstanceId) {
        let Ok(Ok(entries)) = timeout(TAKEOVER_READ_TIMEOUT, self.catalog_entries(change, id, "stale")).await else {
            return;
        };
        let Some(HealthEntry { service, .. }) = entries.iter().max_by_key(|it| it.service.modify_index) else { return };
        change.instance.enabled = service.meta.get(ENABLED_KEY).and_then(|text| text.parse().ok());
        change.instance.weight =
            service.meta.get(WEIGHT_KEY).and_then(|text| text.parse().ok()).or(change.instance.weight);
    }

    /// Returns the catalog's entries of an instance, read with this consistency mode.
    async fn catalog_entries(
        &self,
        change: &ForwardedChange,
        id: &InstanceId,
        mode: &str,
    ) -> Result<Vec<HealthEntry>, Error> {
        let target = format!("{}?{mode}", health_path(change.service.as_str()));
        let mut entries: Vec<HealthEntry> = decode(&self.api.get(&target, change.token.as_ref()).await?)?;
        entries.retain(|entry| FoldedName::new(&entry.service.id) == id.folded());
        Ok(entries)
    }

    async fn authorize(&self, caller: &NacosCaller, path: &str, service: &ServiceName) -> Result<Authority, Error> {
        if let Some(reason) = self.api.host.write_refusal(path, caller.address) {
            return Err(Error::Denied(reason.to_owned()));
        }
        let authority = self.api.authorize(caller.token.as_ref()).await?;
        authority.require(Resource::Service, service.as_str(), Access::Write)?;
        Ok(authority)
    }

    /// Returns the Nacos instance with this ID on this agent. Fails unless the caller may write it.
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
        let was_ephemeral = snapshot.service(id.as_str()).map(|held| held.origin() == RegistrationOrigin::Ephemeral);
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

    fn has_connection(&self, id: &InstanceId) -> bool {
        self.claims.lock().has_connection(id)
    }

    async fn apply(&self, authority: &Authority, change: &ForwardedChange) -> Result<(), Error> {
        if change.action == InstanceAction::Deregister {
            self.remove(&change.instance.id(&change.service)?).await?;
        } else if let Some(InstanceRegistration { instance, checks }) = self.apply_in_memory(authority, change)? {
            self.agent.with_token(authority.secret().cloned()).register_service(instance, checks, true).await?;
        }
        if !matches!(change.action, InstanceAction::Heartbeat | InstanceAction::HeartbeatOrRegister) {
            self.wait_for_catalog().await;
        }
        Ok(())
    }

    async fn wait_for_catalog(&self) {
        // After the timeout, the sync continues in the background.
        let _ = timeout(SYNC_WAIT, self.agent.wait_for_sync()).await;
    }

    /// Applies a change other than a deregistration, or returns the persistent instance that has to be saved for it.
    fn apply_in_memory(
        &self,
        authority: &Authority,
        change: &ForwardedChange,
    ) -> Result<Option<InstanceRegistration>, Error> {
        let ForwardedChange { action, service, instance, .. } = change;
        let id = instance.id(service)?;
        let mut claims = self.claims.lock();
        let registration = match (action, self.held_instance(authority, service, &id)?) {
            (InstanceAction::Update | InstanceAction::Heartbeat, None) => {
                return Err(Error::NotFound(format!("instance {id} is not registered with this agent or a server")));
            }
            (InstanceAction::Heartbeat | InstanceAction::HeartbeatOrRegister, Some(held)) => {
                if is_ephemeral(&held) && claims.beat(&held) {
                    self.report(&id, HealthStatus::Passing, "");
                }
                return Ok(None);
            }
            (InstanceAction::Update, Some(held)) => instance.applied_to(&held).to_registration(service)?,
            _ => instance.to_registration(service)?,
        };
        self.check_replacement(authority, &registration)?;
        if !is_ephemeral(&registration.instance) {
            return Ok(Some(registration));
        }

        if *action != InstanceAction::Update {
            claims.beat(&registration.instance);
        }
        self.put_ephemeral(&mut claims, authority, registration).map(|()| None)
    }

    fn put_ephemeral(
        &self,
        claims: &mut ClaimTable,
        authority: &Authority,
        new: InstanceRegistration,
    ) -> Result<(), Error> {
        claims.note_passing(&new.instance.id);
        Ok(self.agent.with_token(authority.secret().cloned()).register_ephemeral(&new.instance, new.checks)?)
    }

    async fn remove(&self, id: &InstanceId) -> Result<(), Error> {
        {
            let mut claims = self.claims.lock();
            claims.forget(id);
            self.agent.deregister_ephemeral(id);
        }
        if self.agent.snapshot().service(id.as_str()).is_none_or(|it| it.origin() == RegistrationOrigin::Ephemeral) {
            return Ok(());
        }
        match self.agent.deregister_service(id).await {
            Err(tribune_local::Error::UnknownService(_)) => Ok(()),
            removed => Ok(removed?),
        }
    }

    /// A persistent instance on a client agent or a failed server would stay, so its removal must not be confirmed.
    async fn refuse_stored_elsewhere(&self, change: &ForwardedChange, id: &InstanceId) -> Result<(), Error> {
        if change.instance.is_ephemeral() {
            return Ok(());
        }
        let entries = self.catalog_entries(change, id, "consistent").await?;
        match entries.iter().map(|entry| &entry.node.node).find(|node| *node != self.api.host.node_name()) {
            Some(node) => Err(Error::Failed(format!("instance {id} is stored on node {node}; deregister it there"))),
            None => Ok(()),
        }
    }

    fn report(&self, id: &InstanceId, status: HealthStatus, output: &str) {
        if let Ok(check) = liveness_check_id(id) {
            self.agent.report_ephemeral(&check, status, output);
        }
    }
}
