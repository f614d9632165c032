//! Changes that are not tied to a connection: HTTP requests, and those for persistent instances.
//!
//! Such a change can arrive at any server. That server forwards it to all others, and applies it itself if none holds
//! the instance. The catalog does not decide this, because it can lag behind and still lists what a restarted server
//! has lost. If two servers hold the instance, as after a pause, the one with the higher [`HolderRank`] keeps it.

use std::cmp::Reverse;
use std::slice;

use serde::{Deserialize, Serialize};
use tribune_api::health::HealthEntry;
use tribune_core::acl::TokenSecret;
use tribune_core::ephemeral::{EPHEMERAL_KEY, InstanceCopy, has_departed, into_departed, is_ephemeral};
use tribune_core::{Authority, FoldedName, HealthStatus, InstanceId, ServiceName};
use tribune_local::RegistrationOrigin;

use super::{DEREGISTER_PATH, InstanceRegistry, PendingRegistration, REGISTER_PATH};
use crate::agent_api::{NacosCaller, decode};
use crate::discovery::health_path;
use crate::error::Error;
use crate::instance::{InstanceRegistration, NacosInstance, liveness_check_id};
use crate::names::NacosService;
use crate::operator::{MetadataEdit, OperatorRank};

/// A change to an instance that is not tied to the sender's connection, as servers pass it to each other.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ForwardedChange {
    action: InstanceAction,
    scope: ChangeScope,
    service: ServiceName,
    id: InstanceId,
    instance: NacosInstance,
    token: Option<TokenSecret>,
}

/// What a server did with a [`ForwardedChange`].
#[derive(Debug, Serialize, Deserialize)]
pub enum ForwardOutcome {
    /// The server does not hold the instance.
    NotHeld,
    /// The server holds the instance, and has applied or rejected the change.
    Held(Result<HolderRank, Error>),
}

/// Orders the servers that hold an instance: by the operator's values that they have, and then by the lower name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct HolderRank {
    values: OperatorRank,
    node: Reverse<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum InstanceAction {
    Register,
    /// Changes the operator's values of an existing instance.
    Update(MetadataEdit),
    /// Renews an existing instance.
    Heartbeat,
    /// Renews an instance, or registers it if it does not exist.
    HeartbeatOrRegister,
    Deregister,
    /// Removes the instance from the holders that rank lower than this one.
    YieldTo(HolderRank),
}

/// The instances that a change applies to. The wider scopes are tried only if no server holds the exact instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum ChangeScope {
    Exact,
    AnyCluster,
    AlsoDeparted,
}

impl InstanceRegistry {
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
        let id = instance.to_registration(&service)?.instance.id;
        let path = if action == InstanceAction::Deregister { DEREGISTER_PATH } else { REGISTER_PATH };
        let authority = self.authorize(caller, path, &service).await?;
        let token = authority.secret().cloned();
        let change = ForwardedChange { action, scope: ChangeScope::Exact, service, id, instance, token };

        let holders = self.apply_on_holders(&change).await?;
        let Some(keeper) = holders.iter().max().cloned() else { return Box::pin(self.apply_unheld(change)).await };
        match change.action {
            InstanceAction::Update(_) if change.instance.is_drained() => {
                let copies = self.copies_for(&authority, &change).await?;
                let nodes: Vec<&str> = holders.iter().map(|holder| holder.node.0.as_str()).collect();
                self.remove_left_behind(caller, &copies, &nodes).await
            }
            InstanceAction::Update(_) | InstanceAction::Deregister => Ok(()),
            _ if holders.len() > 1 => {
                let change = ForwardedChange { action: InstanceAction::YieldTo(keeper), ..change };
                self.apply_on_holders(&change).await.map(drop)
            }
            _ => Ok(()),
        }
    }

    /// Applies a change if this agent holds the instance.
    pub(crate) async fn apply_forwarded(&self, change: &ForwardedChange) -> ForwardOutcome {
        let ids = self.instances_in_scope(change);
        if ids.is_empty() {
            return ForwardOutcome::NotHeld;
        }
        for id in &ids {
            if let Err(error) = Box::pin(self.apply_held(change, id)).await {
                return ForwardOutcome::Held(Err(error));
            }
        }
        ForwardOutcome::Held(Ok(self.own_rank(&change.id)))
    }

    async fn apply_on_holders(&self, change: &ForwardedChange) -> Result<Vec<HolderRank>, Error> {
        let mut outcomes = self.api.host.forward(change).await;
        outcomes.push(self.apply_forwarded(change).await);
        let results = outcomes.into_iter().filter_map(|outcome| match outcome {
            ForwardOutcome::Held(result) => Some(result),
            ForwardOutcome::NotHeld => None,
        });
        results.collect()
    }

    fn instances_in_scope(&self, change: &ForwardedChange) -> Vec<InstanceId> {
        let snapshot = self.agent.snapshot();
        let id = &change.id;
        let is_departed = || snapshot.service(id.as_str()).is_some_and(|it| has_departed(&it.instance));
        match change.scope {
            ChangeScope::AnyCluster => {
                let service = change.service.folded();
                let all = snapshot.services().map(|it| &it.instance);
                let found = all.filter(|it| change.instance.is_at(&it.address, it.port) && it.name.folded() == service);
                found.map(|it| it.id.clone()).filter(|id| self.holds(id)).collect()
            }
            scope if self.holds(id) || scope == ChangeScope::AlsoDeparted && is_departed() => vec![id.clone()],
            ChangeScope::Exact | ChangeScope::AlsoDeparted => Vec::new(),
        }
    }

    fn own_rank(&self, id: &InstanceId) -> HolderRank {
        HolderRank { values: self.own_values(id).rank(), node: Reverse(self.api.host.node_name().to_owned()) }
    }

    async fn copies_for(&self, authority: &Authority, change: &ForwardedChange) -> Result<Vec<InstanceCopy>, Error> {
        self.find_copies(authority, &change.service, slice::from_ref(&change.id)).await
    }

    async fn apply_held(&self, change: &ForwardedChange, id: &InstanceId) -> Result<(), Error> {
        let is_persistent = self.agent.snapshot().service(id.as_str()).is_some_and(|it| !is_ephemeral(&it.instance));
        let _lock = if is_persistent { Some(self.persistent_lock(id).lock_owned().await) } else { None };
        let authority = self.api.authorize(change.token.as_ref()).await?;
        let held = self.held_instance(&authority, &change.service, id)?;
        if let Some(held) = &held
            && change.scope != ChangeScope::AnyCluster
        {
            change.instance.check_same_endpoint(held)?;
        }

        match &change.action {
            InstanceAction::Heartbeat | InstanceAction::HeartbeatOrRegister => return self.renew(id),
            InstanceAction::Register => self.register(authority, change, None).await?,
            InstanceAction::Update(edit) => {
                if let Some(persistent) = self.update(&authority, change, *edit)? {
                    self.put_persistent(&authority, persistent).await?;
                }
            }
            InstanceAction::Deregister => self.deregister(id).await?,
            InstanceAction::YieldTo(keeper) => {
                // A heartbeat says nothing about whether the keeper's copy is persistent too.
                let is_same_kind = held.is_some_and(|held| is_ephemeral(&held) == change.instance.is_ephemeral());
                if is_same_kind && self.own_rank(id) < *keeper && !self.has_connection(id) {
                    self.deregister(id).await?;
                    self.remove_departed(id);
                }
            }
        }
        self.wait_for_catalog().await;
        Ok(())
    }

    async fn apply_unheld(&self, change: ForwardedChange) -> Result<(), Error> {
        let authority = self.api.authorize(change.token.as_ref()).await?;
        self.held_instance(&authority, &change.service, &change.id)?;
        match change.action {
            InstanceAction::Register | InstanceAction::HeartbeatOrRegister => {
                self.register_new(&authority, &change).await
            }
            InstanceAction::Update(_) => self.update_departed(&authority, change).await,
            InstanceAction::Deregister => self.deregister_unheld(change).await,
            InstanceAction::Heartbeat | InstanceAction::YieldTo(_) => Err(not_held(&change.id)),
        }
    }

    async fn register_new(&self, authority: &Authority, change: &ForwardedChange) -> Result<(), Error> {
        let copies = match self.copies_for(authority, change).await {
            Err(Error::Failed(_)) if change.instance.is_ephemeral() => None,
            found => Some(found?),
        };
        self.register(self.api.authorize(change.token.as_ref()).await?, change, copies.as_deref()).await?;
        if change.action == InstanceAction::Register {
            self.wait_for_catalog().await;
        }
        Ok(())
    }

    async fn register(
        &self,
        authority: Authority,
        change: &ForwardedChange,
        copies: Option<&[InstanceCopy]>,
    ) -> Result<(), Error> {
        let ForwardedChange { action, service, id, instance, .. } = change.clone();
        instance.check_priority()?;
        let plain = instance.to_registration(&service)?;
        self.check_replacement(&authority, &plain)?;
        let is_from_heartbeat = action == InstanceAction::HeartbeatOrRegister;
        let pending = PendingRegistration { authority, service, id, instance, is_from_heartbeat };
        if !pending.instance.is_ephemeral() {
            let values = self.inherited_values(&pending.id, copies.unwrap_or_default());
            let registration = self.with_values(&pending, &values)?;
            self.remove_departed(&pending.id);
            return self.put_persistent(&pending.authority, registration).await;
        }

        // A heartbeat has fewer fields than a registration that has overtaken it, or is deferred.
        if is_from_heartbeat && self.renew(&pending.id).is_ok() {
            return Ok(());
        }
        let mut claims = self.claims.lock();
        claims.beat(&plain.instance);
        let deferred = if is_from_heartbeat { claims.take_deferred(&pending.id) } else { None };
        self.admit(&mut claims, deferred.unwrap_or(pending), copies)
    }

    fn renew(&self, id: &InstanceId) -> Result<(), Error> {
        let mut claims = self.claims.lock();
        let snapshot = self.agent.snapshot();
        let held = match snapshot.service(id.as_str()) {
            Some(service) if self.holds(id) => &service.instance,
            _ => return Err(not_held(id)),
        };
        if is_ephemeral(held) && claims.beat(held) {
            self.report(id, HealthStatus::Passing, "");
        }
        Ok(())
    }

    /// Updates an ephemeral instance, or returns the persistent one that has to be saved. Its health stays as it is.
    fn update(
        &self,
        authority: &Authority,
        change: &ForwardedChange,
        edit: MetadataEdit,
    ) -> Result<Option<InstanceRegistration>, Error> {
        let id = &change.id;
        let _claims = self.claims.lock();
        let held = self.held_instance(authority, &change.service, id)?.ok_or_else(|| not_held(id))?;
        let values = self.own_values(id);
        let status = self.agent.snapshot().check(liveness_check_id(id)?.as_str()).map(|check| check.status);
        let mut application = NacosInstance::as_registered(&held, &values);
        application.healthy = Some(status != Some(HealthStatus::Critical));

        let mut new = application.to_overridden_registration(&held.name, &values.updated(&change.instance, edit)?)?;
        if has_departed(&held) {
            new.instance = into_departed(new.instance);
        }
        self.check_replacement(authority, &new)?;
        if is_ephemeral(&held) { self.put_ephemeral(authority, new).map(|()| None) } else { Ok(Some(new)) }
    }

    /// Updates an instance between two runs of its application, unless it has moved to an agent that is out of reach.
    async fn update_departed(&self, authority: &Authority, change: ForwardedChange) -> Result<(), Error> {
        let copies = self.copies_for(authority, &change).await?;
        let is_departed = !copies.is_empty() && copies.iter().all(|copy| copy.has_departed);
        let change = ForwardedChange { scope: ChangeScope::AlsoDeparted, ..change };
        if is_departed && !self.apply_on_holders(&change).await?.is_empty() {
            Ok(())
        } else {
            Err(not_held(&change.id))
        }
    }

    async fn put_persistent(&self, authority: &Authority, new: InstanceRegistration) -> Result<(), Error> {
        Ok(self.agent.with_token(authority.secret().cloned()).register_service(new.instance, new.checks, true).await?)
    }

    async fn deregister(&self, id: &InstanceId) -> Result<(), Error> {
        self.drop_claims(id);
        if self.agent.snapshot().service(id.as_str()).is_none_or(|it| it.origin() == RegistrationOrigin::Ephemeral) {
            return Ok(());
        }
        match self.agent.deregister_service(id).await {
            Err(tribune_local::Error::UnknownService(_)) => Ok(()),
            removed => Ok(removed?),
        }
    }

    /// Clients name the default cluster if the application names none, so that stands for any cluster.
    async fn deregister_unheld(&self, change: ForwardedChange) -> Result<(), Error> {
        // The registration may be deferred.
        self.drop_claims(&change.id);
        let change = ForwardedChange { scope: ChangeScope::AnyCluster, ..change };
        let is_removed = change.instance.has_default_cluster() && !self.apply_on_holders(&change).await?.is_empty();
        if is_removed || change.instance.is_ephemeral() { Ok(()) } else { self.refuse_stored_elsewhere(&change).await }
    }

    /// A persistent instance on a client agent or a failed server would stay, so its removal must not be confirmed.
    async fn refuse_stored_elsewhere(&self, change: &ForwardedChange) -> Result<(), Error> {
        let target = format!("{}?consistent", health_path(change.service.as_str()));
        let entries: Vec<HealthEntry> = decode(&self.api.get(&target, change.token.as_ref()).await?)?;
        let ForwardedChange { id, instance, .. } = change;
        let stored = entries.iter().find(|HealthEntry { node, service, .. }| {
            let is_meant = FoldedName::new(&service.id) == id.folded()
                || instance.has_default_cluster() && instance.is_at(&service.address, service.port);
            let is_persistent = service.meta.get(EPHEMERAL_KEY).is_some_and(|value| value == "false");
            is_meant && is_persistent && node.node != self.api.host.node_name()
        });
        match stored.map(|entry| &entry.node.node) {
            Some(node) => Err(Error::Failed(format!("instance {id} is stored on node {node}; deregister it there"))),
            None => Ok(()),
        }
    }

    fn has_connection(&self, id: &InstanceId) -> bool {
        self.claims.lock().has_connection(id)
    }

    fn drop_claims(&self, id: &InstanceId) {
        let mut claims = self.claims.lock();
        if claims.forget(id) {
            self.release(&mut claims, id);
        }
    }

    fn remove_departed(&self, id: &InstanceId) {
        let _claims = self.claims.lock();
        if !self.holds(id) {
            self.agent.deregister_ephemeral(id);
        }
    }
}

fn not_held(id: &InstanceId) -> Error {
    Error::NotFound(format!("instance {id} is not registered with this agent or a server"))
}
