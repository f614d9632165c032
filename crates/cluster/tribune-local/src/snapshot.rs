//! Immutable snapshots of the agent's services and checks. They are cheap to hold and republished on every change.

use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use smol_str::SmolStr;
use tribune_core::acl::TokenSecret;
use tribune_core::{Check, CheckKind, CheckSpec, FoldedName, HealthStatus, ServiceInstance};

use crate::registry::RegistryKey;
use crate::sync_authorizer::SyncToken;

/// The owner ID of node checks. No service has an empty ID.
pub(crate) const NODE_OWNER: &str = "";

/// A point-in-time view of this node's services and checks.
#[derive(Debug, Clone, Default)]
pub struct AgentSnapshot {
    pub(crate) services: OrdMap<FoldedName, Arc<RegisteredService>>,
    pub(crate) checks: OrdMap<FoldedName, Arc<RegisteredCheck>>,
    /// An index of `(owner, check)` pairs, where the owner is a service or the node.
    pub(crate) owned: OrdSet<(FoldedName, FoldedName)>,
}

/// A service of this node. The same `Arc` stays in all snapshots until the service itself changes.
#[derive(Debug, Clone, PartialEq)]
pub struct RegisteredService {
    /// The service's current definition.
    pub instance: ServiceInstance,
    /// The tags it was registered with, if they were overridden in the catalog.
    pub registered_tags: Option<Box<[SmolStr]>>,
    /// The origin and token of the registration.
    pub(crate) registrar: Registrar,
}

/// A check of this node with its current state.
#[derive(Debug, Clone, PartialEq)]
pub struct RegisteredCheck {
    /// The definition as registered.
    pub spec: Arc<CheckSpec>,
    /// The check's kind.
    pub kind: CheckKind,
    /// The origin and token of the registration.
    pub(crate) registrar: Registrar,
    /// Current status.
    pub status: HealthStatus,
    /// The output of the last applied result.
    pub output: Arc<str>,
}

/// The origin and token of a registration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Registrar {
    pub(crate) origin: RegistrationOrigin,
    /// The token supplied with the registration.
    pub(crate) token: Option<TokenSecret>,
}

impl Registrar {
    /// Returns a registrar for a configuration file, which may specify a token.
    pub(crate) fn file(token: Option<TokenSecret>) -> Self {
        Self { origin: RegistrationOrigin::File, token }
    }

    /// Returns a registrar for an API client.
    pub(crate) fn client(token: Option<TokenSecret>) -> Self {
        Self { origin: RegistrationOrigin::Api, token }
    }

    /// Returns the token for writing the registration to the catalog.
    pub(crate) fn sync_token(&self) -> SyncToken {
        match (self.origin, &self.token) {
            (RegistrationOrigin::File, None) => SyncToken::File,
            (_, token) => SyncToken::Client(token.clone()),
        }
    }
}

/// The source of a service or check definition, which determines whether it is persisted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RegistrationOrigin {
    /// A client of the API; saved on disk until it is deregistered.
    Api,
    /// A configuration file; present as long as the file defines it.
    File,
    /// An application that keeps in contact with this agent; never saved.
    Ephemeral,
}

impl RegisteredService {
    /// Returns the token for writing this service to the catalog.
    pub fn sync_token(&self) -> SyncToken {
        self.registrar.sync_token()
    }

    /// Returns where the service was registered from.
    pub fn origin(&self) -> RegistrationOrigin {
        self.registrar.origin
    }
}

impl AgentSnapshot {
    /// Returns the token for writing an entry to the catalog, or `None` if there is no such entry.
    pub(crate) fn sync_token(&self, key: &RegistryKey) -> Option<SyncToken> {
        match key {
            RegistryKey::Service(key) => self.services.get(key).map(|service| service.registrar.sync_token()),
            RegistryKey::Check(key) => self.checks.get(key).map(|check| self.check_token(check)),
        }
    }

    /// Returns the token for writing a check. An adopted check uses that of its service, or else the agent's.
    pub fn check_token(&self, check: &RegisteredCheck) -> SyncToken {
        if !check.spec.is_adopted {
            return check.registrar.sync_token();
        }
        let service = check.spec.service_id.as_ref().and_then(|id| self.service(id.as_str()));
        service.map_or(SyncToken::Agent, |service| service.sync_token())
    }

    /// Returns all services, ordered by case-folded ID.
    pub fn services(&self) -> impl ExactSizeIterator<Item = &Arc<RegisteredService>> {
        self.services.values()
    }

    /// Returns all checks, ordered by case-folded ID.
    pub fn checks(&self) -> impl ExactSizeIterator<Item = &Arc<RegisteredCheck>> {
        self.checks.values()
    }

    /// Looks up a service by ID, case-insensitively.
    pub fn service(&self, id: &str) -> Option<&Arc<RegisteredService>> {
        self.services.get(&FoldedName::new(id))
    }

    /// Looks up a check by ID, case-insensitively.
    pub fn check(&self, id: &str) -> Option<&Arc<RegisteredCheck>> {
        self.checks.get(&FoldedName::new(id))
    }

    /// Returns a service's checks, excluding node checks.
    pub fn checks_of(&self, service_id: &str) -> impl Iterator<Item = &Arc<RegisteredCheck>> {
        let owner = FoldedName::new(service_id);
        self.check_keys_of(owner).filter_map(|key| self.checks.get(key))
    }

    /// Returns the checks that belong to no service.
    pub fn node_checks(&self) -> impl Iterator<Item = &Arc<RegisteredCheck>> {
        self.check_keys_of(FoldedName::new(NODE_OWNER)).filter_map(|key| self.checks.get(key))
    }

    pub(crate) fn check_keys_of(&self, owner: FoldedName) -> impl Iterator<Item = &FoldedName> {
        let first = (owner.clone(), FoldedName::new(""));
        self.owned.range(first..).take_while(move |(service, _)| *service == owner).map(|(_, check)| check)
    }
}

impl RegisteredService {
    /// Returns the definition as registered, without tag overrides from the catalog.
    pub fn as_registered(&self) -> ServiceInstance {
        let tags = self.registered_tags.as_ref().unwrap_or(&self.instance.tags);
        ServiceInstance { tags: tags.clone(), ..self.instance.clone() }
    }
}

impl RegisteredCheck {
    /// Returns where the check was registered from.
    pub fn origin(&self) -> RegistrationOrigin {
        self.registrar.origin
    }

    /// Returns whether the check is written with the same token as its service.
    pub(crate) fn has_token_of(&self, service: &RegisteredService) -> bool {
        self.spec.is_adopted || self.registrar == service.registrar
    }

    /// Returns the check's catalog representation.
    pub fn to_check(&self) -> Check {
        self.spec.to_check(self.kind, self.status, self.output.clone())
    }
}
