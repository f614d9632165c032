//! Authorization of commands. The required permissions depend on the records that a command would replace: write access
//! to one service must not allow replacing or removing another's instance by its ID.

use std::collections::BTreeSet;

use super::State;
use super::catalog::LIVENESS_CHECK;
use super::change_recorder::ChangeRecorder;
use super::snapshot::SnapshotRecord;
use super::tables::NodeRow;
use crate::acl::{Access, AclChange, HostChange, PermissionDenied, Resource};
use crate::authority::Authority;
use crate::change::KeySelection;
use crate::check::ReservedCheck;
use crate::command::{Command, CommandOutcome, CommandRefusal, Deregistration, DeregistrationTarget, Registration};
use crate::config_entry::{ConfigChange, ConfigKind};
use crate::ids::{FoldedName, NodeName};
use crate::kv::{KvChange, KvKey};
use crate::kv_replication::{KvGrant, KvReplicationChange, KvSubscription};
use crate::model::{CONNECT_PROXY, Check, Node, ServiceInstance};
use crate::prepared_query::PreparedQueryDefinition;
use crate::reconcile::SERVER_INSTANCE;
use crate::session::{SessionChange, SessionId, SessionRefusal};
use crate::txn::{CatalogOp, KvRead, Transaction, TxnOp, TxnResult};

type PermissionResult = Result<(), PermissionDenied>;

impl Command {
    /// Returns whether authorizing the command requires a state as current as the leader's.
    pub fn needs_state_to_authorize(&self) -> bool {
        match self {
            Self::Register(_)
            | Self::Degrade(_)
            | Self::Deregister(_)
            | Self::Session(_)
            | Self::Transaction(_)
            | Self::PutQuery { .. }
            | Self::DeleteQuery(_) => true,
            Self::Config(change) => change.kind() == ConfigKind::ServiceTraffic,
            Self::Kv(_)
            | Self::KvReplication(_)
            | Self::SetAutopilot { .. }
            | Self::PutCoordinates(_)
            | Self::RaiseFeatureLevel(_)
            | Self::SetDatacenterLink { .. }
            | Self::Federation(_)
            | Self::ShiftIndex(_)
            | Self::SetTakeover(_)
            | Self::SetBackupSecret(_)
            | Self::ChangeAlerts(_)
            | Self::PurgeHistory(_)
            | Self::Acl(_) => false,
        }
    }
}

impl State {
    /// Checks that the caller has the permissions that `command` requires.
    pub fn permit(&self, authority: &Authority, command: &Command) -> Result<(), PermissionDenied> {
        let checker = match authority {
            Authority::Unrestricted | Authority::Anonymous => return Ok(()),
            // An unresolved token cannot be authorized.
            Authority::Bearer(_) => return Err(authority.denial(Resource::Operator, "", Access::Write)),
            Authority::Token(_) => CommandAuthorizer { state: self, authority },
        };
        match command {
            // Version 0.1 applies no degradation that keeps the status, so this one is an ordinary registration.
            Command::Register(registration) if self.only_explains_denial(registration) => {
                checker.write_node(&registration.node.name).or_else(|_| checker.register(registration))
            }
            Command::Register(registration) => checker.register(registration),
            Command::Degrade(registration) => checker.write_node(&registration.node.name),
            Command::Deregister(Deregistration { node, target }) => {
                checker.deregister(&node.folded(), target, node.as_str())
            }
            Command::Kv(change) => checker.change_key(change),
            Command::KvReplication(change) => checker.change_kv_replication(change),
            Command::PurgeHistory(KeySelection::One(key)) => checker.write(Resource::Key, key.as_str()),
            Command::PurgeHistory(KeySelection::Below(prefix)) => authority.require_write_below(prefix),
            Command::Session(change) => checker.change_session(change),
            Command::Transaction(transaction) => {
                checker.transaction(transaction).into_iter().next().map_or(Ok(()), |(_, denied)| Err(denied))
            }
            Command::PutQuery { query, .. } => {
                checker.write_query(query)?;
                checker.bind_query(query)?;
                self.prepared_query(&query.id).map_or(Ok(()), |old| checker.write_query(&old.value))
            }
            Command::DeleteQuery(id) => self.prepared_query(id).map_or(Ok(()), |old| checker.write_query(&old.value)),
            Command::PutCoordinates(placed) => placed.iter().try_for_each(|placed| checker.write_node(&placed.node)),
            Command::SetAutopilot { .. }
            | Command::RaiseFeatureLevel(_)
            | Command::SetDatacenterLink { .. }
            | Command::ChangeAlerts(_)
            | Command::Federation(_)
            | Command::ShiftIndex(_) => checker.write(Resource::Operator, ""),
            Command::Config(change) => checker.change_config(change),
            Command::Acl(change) => checker.change_acl(change),
            Command::SetTakeover(_) | Command::SetBackupSecret(_) => checker.write(Resource::Acl, ""),
        }
    }

    /// Rejects a command that refers to a hidden or missing record, with the same error for both. `None` leaves the
    /// outcome to the command itself.
    pub fn refuse_unseen(&self, authority: &Authority, command: &Command) -> Option<CommandRefusal> {
        if !matches!(authority, Authority::Token(_)) {
            return None;
        }
        match command {
            Command::Session(change) => match &**change {
                SessionChange::Create(session) => {
                    let on = self.nodes.get(&session.node.folded())?;
                    let unseen = session.checks().find(|id| !may_depend_on(authority, on, &id.folded()))?;
                    Some(CommandRefusal::Session(SessionRefusal::NoCheck(unseen.clone())))
                }
                _ => None,
            },
            Command::Transaction(transaction) if transaction.reads_catalog() => {
                match self
                    .clone()
                    .apply_transaction(self.index, transaction, authority, ChangeRecorder::default())
                    .outcome
                {
                    CommandOutcome::Refused(refusal) => Some(refusal),
                    _ => None,
                }
            }
            _ => None,
        }
    }

    /// Returns the denied operations of a transaction with their positions.
    pub fn refused_operations(
        &self,
        authority: &Authority,
        transaction: &Transaction,
    ) -> Vec<(usize, PermissionDenied)> {
        match authority {
            Authority::Token(_) => CommandAuthorizer { state: self, authority }.transaction(transaction),
            Authority::Unrestricted | Authority::Anonymous | Authority::Bearer(_) => Vec::new(),
        }
    }
}

/// Authorizes the parts of commands for one caller.
struct CommandAuthorizer<'a> {
    state: &'a State,
    authority: &'a Authority,
}

impl CommandAuthorizer<'_> {
    fn write(&self, resource: Resource, name: &str) -> PermissionResult {
        self.authority.require(resource, name, Access::Write)
    }

    fn write_node(&self, node: &NodeName) -> PermissionResult {
        let stored = self.state.nodes.get(&node.folded());
        self.write(Resource::Node, stored.map_or(node.as_str(), |stored| stored.node.value.name.as_str()))
    }

    fn register(&self, registration: &Registration) -> PermissionResult {
        let Registration { node, skip_node_update, service, checks } = registration;
        let stored = self.state.nodes.get(&node.name.folded()).map(|stored| &**stored);
        if stored.is_none_or(|stored| !skip_node_update && !is_unchanged(node, &stored.node.value)) {
            self.put_node(node)?;
        }
        if let Some(service) = service {
            self.put_service(stored, service)?;
        }
        checks.iter().try_for_each(|check| self.put_check(stored, node.name.as_str(), service.as_ref(), check))
    }

    /// Writing a node replaces both the node with its name and the node with its ID.
    fn put_node(&self, node: &Node) -> PermissionResult {
        self.write_node(&node.name)?;
        self.write(Resource::Node, node.name.as_str())?;
        match self.state.node_ids.get(&FoldedName::new(&node.id)).and_then(|key| self.state.nodes.get(key)) {
            Some(holder) if !node.id.is_empty() => self.write(Resource::Node, holder.node.value.name.as_str()),
            _ => self.state.absent_host_with_id(&node.id).map_or(Ok(()), |host| self.write_node(host)),
        }
    }

    fn put_service(&self, on: Option<&NodeRow>, service: &ServiceInstance) -> PermissionResult {
        self.write(Resource::Service, service.name.as_str())?;
        // The leader treats a node with this instance as a server.
        if let Some(on) = on
            && service.id.folded().as_str() == SERVER_INSTANCE
        {
            self.write(Resource::Node, on.node.value.name.as_str())?;
        }

        // Lookups ignore case, so the existing spelling of the name must be writable too.
        let others = self.state.services.get(&service.name.folded()).and_then(|service| service.name());
        others.map_or(Ok(()), |name| self.write(Resource::Service, name.as_str()))?;
        if let Some(role) =
            service.mesh.as_ref().filter(|role| role.kind == CONNECT_PROXY && !role.destination.is_empty())
        {
            self.write(Resource::Service, &role.destination)?;
        }

        match on.and_then(|on| on.instances.get(&service.id.folded())) {
            Some(old) => self.write_on(on, old.service.value.name.as_str()),
            None => Ok(()),
        }
    }

    /// Checks write access to a service on a node. Callers that cannot read the service get the same error as if it did
    /// not exist.
    fn write_on(&self, on: Option<&NodeRow>, service: &str) -> PermissionResult {
        let refused = self.write(Resource::Service, service);
        let is_hidden = !self.authority.allows(Resource::Service, service, Access::Read);
        match (refused, on) {
            (Err(_), Some(on)) if is_hidden => {
                Err(self.authority.denial(Resource::Node, on.node.value.name.as_str(), Access::Write))
            }
            (result, _) => result,
        }
    }

    /// Checks write access to both the new and the current owner of a check.
    fn put_check(
        &self,
        on: Option<&NodeRow>,
        node: &str,
        new: Option<&ServiceInstance>,
        check: &Check,
    ) -> PermissionResult {
        self.put_reserved_check(on, node, check)?;
        let owner = check.service_id.as_ref().map(|id| {
            let new = new.filter(|service| service.id.folded() == id.folded());
            new.or_else(|| Some(&on?.instances.get(&id.folded())?.service.value))
        });
        match owner {
            Some(Some(service)) => self.write_on(on, service.name.as_str())?,
            // An unknown instance is treated like a node check, so that the error does not reveal what exists.
            None | Some(None) => self.write(Resource::Node, node)?,
        }
        self.replace_check(on, &check.id.folded())
    }

    /// A reserved id needs `node:write`, except for the maintenance check of an instance on that instance. No token may
    /// give a check of the node to a service.
    fn put_reserved_check(&self, on: Option<&NodeRow>, node: &str, check: &Check) -> PermissionResult {
        let node = on.map_or(node, |on| on.node.value.name.as_str());
        match (ReservedCheck::of(check.id.as_str()), &check.service_id) {
            (None, _) => Ok(()),
            (Some(ReservedCheck::ServiceMaintenance(instance)), Some(owner)) if instance == owner.folded() => Ok(()),
            (Some(ReservedCheck::Node), Some(_)) => Err(self.authority.denial(Resource::Node, node, Access::Write)),
            (Some(_), _) => self.write(Resource::Node, node),
        }
    }

    fn replace_check(&self, on: Option<&NodeRow>, id: &FoldedName) -> PermissionResult {
        let Some(on) = on.filter(|on| on.checks.contains_key(id)) else { return Ok(()) };
        match service_of_check(on, id) {
            Some(service) => self.write_on(Some(on), service),
            None => self.write(Resource::Node, on.node.value.name.as_str()),
        }
    }

    /// Node write access allows removing anything on the node; service write access allows removing only that service.
    fn deregister(&self, node: &FoldedName, target: &DeregistrationTarget, name: &str) -> PermissionResult {
        let Some(on) = self.state.nodes.get(node) else { return self.write(Resource::Node, name) };
        let service = match target {
            DeregistrationTarget::Node => None,
            DeregistrationTarget::Instance(id) => {
                on.instances.get(&id.folded()).map(|old| old.service.value.name.as_str())
            }
            DeregistrationTarget::Check(id) => service_of_check(on, &id.folded()),
        };
        let node = on.node.value.name.as_str();
        let Some(service) = service else { return self.write(Resource::Node, node) };

        // Either permission is enough, so the other must not be reported as missing.
        let is_allowed = self.authority.has_rule_allowing(Resource::Service, service, Access::Write)
            || self.authority.allows(Resource::Node, node, Access::Write);
        if is_allowed { Ok(()) } else { self.write_on(Some(on), service) }
    }

    /// A host may give up its own name. Freeing another one takes the permission of `force-leave`.
    fn change_acl(&self, change: &AclChange) -> PermissionResult {
        let AclChange::Host(HostChange::Leave(node)) = change else { return self.write(Resource::Acl, "") };
        if let Authority::Token(token) = self.authority
            && let Some(host) = self.state.acl.host_named(node.as_str())
            && token.accessor.as_ref() == Some(&host.id)
        {
            return Ok(());
        }
        self.write(Resource::Operator, "")
    }

    /// A traffic rule belongs to its service. Lookups ignore case, so the spelling in use must be writable too.
    fn change_config(&self, change: &ConfigChange) -> PermissionResult {
        if change.kind() != ConfigKind::ServiceTraffic {
            return self.write(Resource::Operator, "");
        }
        let (service, spelling) = match change {
            ConfigChange::Put { entry, .. } => {
                self.write(Resource::Service, &entry.name)?;
                (FoldedName::new(&entry.name), entry.name.as_str())
            }
            ConfigChange::Delete { name, .. } => (name.clone(), name.as_str()),
        };
        self.write(Resource::Service, self.state.traffic_owner(&service).unwrap_or(spelling))
    }

    fn change_key(&self, change: &KvChange) -> PermissionResult {
        match change {
            KvChange::Put(put) => self.write(Resource::Key, put.key.as_str()),
            KvChange::Delete { key, .. } => self.write(Resource::Key, key.as_str()),
            KvChange::DeleteTree(prefix) => self.authority.require_write_below(prefix),
        }
    }

    /// Sharing a prefix discloses it, and copying one replaces it. Both go on after the caller's token has been deleted,
    /// so they are an operator's decision too. Revoking freezes another datacenter's copy, which a mere reader must not
    /// be able to do.
    fn change_kv_replication(&self, change: &KvReplicationChange) -> PermissionResult {
        match change {
            KvReplicationChange::Allow(grant, _) => {
                self.authority.require_read_below(grant.prefix.as_str())?;
                self.write(Resource::Operator, "")
            }
            KvReplicationChange::Add { subscription: KvSubscription { prefix, .. }, .. }
            | KvReplicationChange::Copy { prefix, .. } => {
                self.authority.require_write_below(prefix.as_str())?;
                self.write(Resource::Operator, "")
            }
            KvReplicationChange::Revoke(KvGrant { prefix, .. }) | KvReplicationChange::Remove(prefix) => {
                self.authority.require_write_below(prefix.as_str())
            }
        }
    }

    fn change_session(&self, change: &SessionChange) -> PermissionResult {
        match change {
            SessionChange::Create(session) => {
                // The request may spell the node name in a different case.
                let node = self.state.nodes.get(&session.node.folded());
                node.map_or(Ok(()), |node| self.write(Resource::Session, node.node.value.name.as_str()))?;
                self.write(Resource::Session, session.node.as_str())
            }
            SessionChange::Destroy(id) => match self.state.sessions.by_id.get(id) {
                Some(session) => self.write(Resource::Session, session.value.node.as_str()),
                None => Ok(()),
            },
            // Only a leader decides these.
            SessionChange::KeepLeases { .. } | SessionChange::Expire { .. } | SessionChange::EndDelays(_) => {
                self.write(Resource::Operator, "")
            }
        }
    }

    /// Checks the `query` rule. An unnamed query is protected only by its secret ID. A template is checked by its
    /// prefix, which may be empty.
    fn write_query(&self, query: &PreparedQueryDefinition) -> PermissionResult {
        if query.is_unnamed() {
            return Ok(());
        }
        self.write(Resource::Query, &query.name)
    }

    /// An unnamed query needs no `query` rule, so it requires write access to the session that it is bound to.
    fn bind_query(&self, query: &PreparedQueryDefinition) -> PermissionResult {
        if !query.is_unnamed() {
            return Ok(());
        }
        let session = SessionId::new(&query.session).ok().and_then(|id| self.state.sessions.by_id.get(&id));
        session.map_or(Ok(()), |session| self.write(Resource::Session, session.value.node.as_str()))
    }

    fn transaction(&self, transaction: &Transaction) -> Vec<(usize, PermissionDenied)> {
        let operations = transaction.0.iter().enumerate();
        operations.filter_map(|(at, operation)| Some((at, self.operation(operation).err()?))).collect()
    }

    fn operation(&self, operation: &TxnOp) -> PermissionResult {
        let row = |node: &NodeName| self.state.nodes.get(&node.folded()).map(|row| &**row);
        match operation {
            TxnOp::Kv(change) => self.change_key(change),
            TxnOp::KvRead(KvRead::Get(_) | KvRead::GetOrEmpty(_) | KvRead::GetTree(_)) => Ok(()),
            TxnOp::KvRead(KvRead::CheckIndex(key, _) | KvRead::CheckSession(key, _)) => {
                self.authority.require(Resource::Key, key.as_str(), Access::Read)
            }
            TxnOp::KvRead(KvRead::CheckNotExists(key)) => self.write(Resource::Key, key.as_str()),
            TxnOp::Node(CatalogOp::Get(_))
            | TxnOp::Service(_, CatalogOp::Get(_))
            | TxnOp::Check(_, CatalogOp::Get(_)) => Ok(()),
            TxnOp::Node(CatalogOp::Set(node) | CatalogOp::SetAt(node, _)) => self.put_node(node),
            TxnOp::Node(CatalogOp::Delete(named) | CatalogOp::DeleteAt(named, _)) => {
                self.deregister(&FoldedName::new(&named.name), &DeregistrationTarget::Node, &named.name)
            }
            TxnOp::Service(node, CatalogOp::Set(service) | CatalogOp::SetAt(service, _)) => {
                self.put_service(row(node), service)
            }
            TxnOp::Service(node, CatalogOp::Delete(id) | CatalogOp::DeleteAt(id, _)) => {
                self.deregister(&node.folded(), &DeregistrationTarget::Instance(id.clone()), node.as_str())
            }
            TxnOp::Check(node, CatalogOp::Set(check) | CatalogOp::SetAt(check, _)) => {
                self.put_check(row(node), node.as_str(), None, check)
            }
            TxnOp::Check(node, CatalogOp::Delete(id) | CatalogOp::DeleteAt(id, _)) => {
                self.deregister(&node.folded(), &DeregistrationTarget::Check(id.clone()), node.as_str())
            }
        }
    }
}

/// Returns the name of the service whose permissions cover a stored check, or `None` if those of its node do.
fn service_of_check<'a>(on: &'a NodeRow, id: &FoldedName) -> Option<&'a str> {
    if matches!(ReservedCheck::of(id.as_str()), Some(ReservedCheck::Node | ReservedCheck::Unreachable)) {
        return None;
    }
    let instance = on.checks.get(id)?.value.service_id.as_ref()?;
    Some(on.instances.get(&instance.folded())?.service.value.name.as_str())
}

/// Returns whether the caller's session may depend on a check of this node. Any caller that may create sessions on a
/// node may use its liveness check.
fn may_depend_on(caller: &Authority, on: &NodeRow, check: &FoldedName) -> bool {
    let Some(found) = on.checks.get(check) else { return false };
    match found.value.service_id.as_ref().and_then(|id| on.instances.get(&id.folded())) {
        Some(owner) => caller.may_read_service(&owner.service.value.name),
        None => *check == FoldedName::new(LIVENESS_CHECK) || caller.may_read_node(&on.node.value.name),
    }
}

/// Whether registering `node` leaves the record as it is. An empty id keeps the one that is known.
fn is_unchanged(node: &Node, stored: &Node) -> bool {
    let id = if node.id.is_empty() { &stored.id } else { &node.id };
    Node { id: id.clone(), ..node.clone() } == *stored
}

impl Transaction {
    /// Removes the reads that the caller is not allowed and returns the remaining operations with their original
    /// positions. Neither results nor errors then reveal whether a hidden key exists.
    pub fn readable_part(self, authority: &Authority) -> (Self, Vec<usize>) {
        let is_readable = |key: &KvKey| authority.may_read_key(key);
        let kept = self.0.into_iter().enumerate().filter(|(_, operation)| match operation {
            TxnOp::KvRead(KvRead::Get(key) | KvRead::GetOrEmpty(key)) => is_readable(key),
            TxnOp::Node(CatalogOp::Get(named)) if named.id.is_empty() => {
                authority.allows(Resource::Node, &named.name, Access::Read)
            }
            TxnOp::Service(node, CatalogOp::Get(_)) | TxnOp::Check(node, CatalogOp::Get(_)) => {
                authority.may_read_node(node)
            }
            _ => true,
        });
        let (positions, operations) = kept.unzip();
        (Self(operations), positions)
    }
}

impl TxnResult {
    /// Whether the caller may see it.
    pub fn is_visible_to(&self, authority: &Authority) -> bool {
        match self {
            Self::Kv(entry) => authority.may_read_key(&entry.value.key),
            Self::Node(node) => authority.may_read_node(&node.value.name),
            Self::Service(service) => authority.may_read_service(&service.value.name),
            Self::Check { node, service, .. } => {
                authority.may_read_node(node)
                    && service.as_ref().is_none_or(|service| authority.may_read_service(&service.name))
            }
            Self::LeftOut => true,
        }
    }
}

/// Removes the records that the caller may not see from a slice: nodes with their contents, and instances with their
/// checks.
pub(super) fn retain_visible(records: &mut Vec<SnapshotRecord>, authority: &Authority) {
    if !matches!(authority, Authority::Token(_)) {
        return;
    }

    let mut can_read_node = true;
    let mut hidden = BTreeSet::new();
    records.retain(|record| match record {
        SnapshotRecord::Node(node) => {
            hidden.clear();
            can_read_node = authority.may_read_node(&node.value.name);
            can_read_node
        }
        SnapshotRecord::Instance(service) => {
            let is_visible = can_read_node && authority.may_read_service(&service.value.name);
            if !is_visible {
                hidden.insert(service.value.id.folded());
            }
            is_visible
        }
        SnapshotRecord::Check(check) => {
            can_read_node && check.value.service_id.as_ref().is_none_or(|id| !hidden.contains(&id.folded()))
        }
        SnapshotRecord::Coordinate(placed) => authority.may_read_node(&placed.node),
        _ => true,
    });
}

#[cfg(test)]
mod tests;
