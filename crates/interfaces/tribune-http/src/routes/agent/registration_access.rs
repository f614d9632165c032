//! ACL checks for this agent's services and checks. Write access to one service does not allow replacing another by
//! reusing its ID, or taking over its checks.

use std::sync::Arc;

use tribune_core::acl::{Access, PermissionDenied, Resource};
use tribune_core::check::ReservedCheck;
use tribune_core::{Authority, CheckSpec, InstanceId, NodeName, ServiceInstance};
use tribune_local::{AgentSnapshot, RegisteredCheck, RegisteredService};

use crate::read::list_filter::ListFilter;

/// A caller's permissions together with a snapshot of the registrations.
pub(super) struct RegistrationAccess {
    authority: Authority,
    node: NodeName,
    snapshot: Arc<AgentSnapshot>,
}

impl RegistrationAccess {
    pub(super) fn new(authority: Authority, node: NodeName, snapshot: Arc<AgentSnapshot>) -> Self {
        Self { authority, node, snapshot }
    }

    /// Returns all registrations, unfiltered.
    pub(super) fn snapshot(&self) -> &AgentSnapshot {
        &self.snapshot
    }

    /// Returns the services that the caller may read.
    pub(super) fn services<'a>(&'a self, acls: &'a ListFilter) -> impl Iterator<Item = &'a Arc<RegisteredService>> {
        self.snapshot.services().filter(move |service| acls.may_read(Resource::Service, service.instance.name.as_str()))
    }

    /// Returns the checks that the caller may read.
    pub(super) fn checks<'a>(&'a self, acls: &'a ListFilter) -> impl Iterator<Item = &'a Arc<RegisteredCheck>> {
        self.snapshot
            .checks()
            .filter(move |check| acls.shows(self.on_owner(check.spec.service_id.as_ref(), Access::Read).is_ok()))
    }

    /// Checks that the caller may register this service with these checks.
    pub(super) fn put_service(&self, service: &ServiceInstance, checks: &[CheckSpec]) -> Result<(), PermissionDenied> {
        self.write_service(service.name.as_str())?;
        if let Some(role) = service.mesh.as_ref().filter(|role| !role.destination.is_empty()) {
            self.write_service(&role.destination)?;
        }
        self.change_service(service.id.as_str())?;
        checks.iter().try_for_each(|check| {
            self.follow_service(check)?;
            self.change_check(check.id.as_str())
        })
    }

    /// Checks that the caller may change or remove a local service. A missing service requires no permission.
    pub(super) fn change_service(&self, id: &str) -> Result<(), PermissionDenied> {
        self.snapshot.service(id).map_or(Ok(()), |service| self.require_service(service, Access::Write))
    }

    /// Checks that the caller may register this check.
    pub(super) fn put_check(&self, check: &CheckSpec) -> Result<(), PermissionDenied> {
        self.on_owner(check.service_id.as_ref(), Access::Write)?;
        self.follow_service(check)?;
        self.change_check(check.id.as_str())
    }

    /// Requires read access to a local alias target, because an alias check exposes the target's status and output.
    /// Targets on other nodes are queried with the caller's token.
    fn follow_service(&self, check: &CheckSpec) -> Result<(), PermissionDenied> {
        let definition = &check.definition;
        let is_alias = !(definition.alias_service.is_empty() && definition.alias_node.is_empty());
        let is_here =
            definition.alias_node.is_empty() || definition.alias_node.eq_ignore_ascii_case(self.node.as_str());
        if !is_alias || !is_here {
            return Ok(());
        }
        let followed = InstanceId::new(definition.alias_service.as_str()).ok();
        // A hidden service gets the same error as a missing one.
        self.on_owner(followed.as_ref(), Access::Read)
            .or_else(|denied| self.on_owner(None, Access::Read).and(Err(denied)))
    }

    /// Checks that the caller may change or remove a local check. A missing check requires no permission.
    ///
    /// A maintenance check ID belongs to the node or service that it takes out of rotation, because replacing that
    /// check would put it back. IDs that the leader writes belong to the node.
    pub(super) fn change_check(&self, id: &str) -> Result<(), PermissionDenied> {
        match ReservedCheck::of(id) {
            Some(ReservedCheck::Node | ReservedCheck::Unreachable) => self.on_owner(None, Access::Write)?,
            Some(ReservedCheck::ServiceMaintenance(service)) => {
                self.on_owner(InstanceId::new(service.as_str()).ok().as_ref(), Access::Write)?;
            }
            None => {}
        }
        let owned = |check: &Arc<RegisteredCheck>| self.on_owner(check.spec.service_id.as_ref(), Access::Write);
        self.snapshot.check(id).map_or(Ok(()), owned)
    }

    /// Requires `access` to the service that owns a check, or else to the node. A missing service is treated as the
    /// node, so that errors do not reveal which services exist.
    fn on_owner(&self, owner: Option<&InstanceId>, access: Access) -> Result<(), PermissionDenied> {
        match owner.and_then(|id| self.snapshot.service(id.as_str())) {
            Some(service) => self.require_service(service, access),
            None => self.authority.require(Resource::Node, self.node.as_str(), access),
        }
    }

    /// Requires `access` to a service. If the caller may not read it, the error shows only the ID that the caller gave
    /// and not the service name.
    fn require_service(&self, service: &RegisteredService, access: Access) -> Result<(), PermissionDenied> {
        let instance = &service.instance;
        let checked = self.authority.require(Resource::Service, instance.name.as_str(), access);
        checked.map_err(|mut denied| {
            if !self.authority.may_read_service(&instance.name) {
                denied.permission.name = instance.id.as_str().into();
            }
            denied
        })
    }

    fn write_service(&self, name: &str) -> Result<(), PermissionDenied> {
        self.authority.require(Resource::Service, name, Access::Write)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tribune_core::acl::{AccessLevel, DefaultPolicy, Rights, Rule, TokenSecret};
    use tribune_core::{CheckDefinition, CheckId, Node, ServiceName, TokenAuthority};
    use tribune_local::{Config, FileDefinitions, LocalAgent, StoreLocation};
    use tribune_raft::{Replica, ReplicaStorage, ServerInfo};

    use super::*;

    fn service(id: &str, name: &str) -> ServiceInstance {
        ServiceInstance::new(InstanceId::new(id).unwrap(), ServiceName::new(name).unwrap())
    }

    fn check(id: &str, owner: Option<&str>) -> CheckSpec {
        let definition = CheckDefinition { ttl: Some(Duration::from_secs(3600)), ..CheckDefinition::default() };
        let mut spec = CheckSpec::new(CheckId::new(id).unwrap(), id, definition);
        spec.service_id = owner.map(|id| InstanceId::new(id).unwrap());
        spec
    }

    /// An agent with the service `db`, its check and a node check, and a caller that may write only `web`.
    async fn access() -> RegistrationAccess {
        let name = NodeName::new("n1").unwrap();
        let config = Config::new(Node::new(name.clone(), "10.0.0.1"), StoreLocation::Memory);
        let server = ServerInfo { id: "a".to_owned(), name: name.clone(), address: "127.0.0.1:8300".parse().unwrap() };
        let replica = Replica::start(tribune_raft::Config::new(ReplicaStorage::Memory, server)).await.unwrap();

        let definitions = FileDefinitions {
            services: vec![(service("x", "db"), vec![check("alive", None)]), (service("w", "web"), Vec::new())],
            checks: vec![check("disk", None)],
            ..FileDefinitions::default()
        };
        let (agent, _running) = LocalAgent::start(config, Arc::new(replica), || 1, definitions).await.unwrap();
        let rights = Rights::new(DefaultPolicy::Deny, [&Rule::exact(Resource::Service, "web", AccessLevel::Write)]);
        let secret = TokenSecret::new("s");
        let rights = Arc::new(rights);
        let authority = Authority::Token(Arc::new(TokenAuthority::configured(secret, rights)));
        RegistrationAccess::new(authority, name, agent.snapshot())
    }

    #[tokio::test]
    async fn replacing_a_registration_requires_write_access_to_it() {
        let access = access().await;
        assert!(access.put_service(&service("new", "web"), &[check("new", None)]).is_ok());
        for (taken, checks) in [(service("X", "web"), vec![]), (service("new", "web"), vec![check("alive", None)])] {
            let refused = access.put_service(&taken, &checks).unwrap_err();
            assert_eq!(refused.permission.to_string(), "'service:write' on \"x\"");
        }

        for (spec, lacks) in [
            (check("new", None), "'node:write' on \"n1\""),
            (check("new", Some("gone")), "'node:write' on \"n1\""),
            (check("disk", Some("w")), "'node:write' on \"n1\""),
            (check("alive", Some("w")), "'service:write' on \"x\""),
            (check("_service_maintenance:X", Some("w")), "'service:write' on \"x\""),
            (check("SerfHealth", Some("w")), "'node:write' on \"n1\""),
            (check("tribune-unreachable:w", Some("w")), "'node:write' on \"n1\""),
            (check("_Node_maintenance", Some("w")), "'node:write' on \"n1\""),
        ] {
            assert_eq!(access.put_check(&spec).unwrap_err().permission.to_string(), lacks);
        }

        assert!(access.put_check(&check("new", Some("w"))).is_ok());
        assert!(access.change_service("unknown").is_ok() && access.change_check("unknown").is_ok());

        let acls = ListFilter::new(&access.authority);
        let seen: Vec<_> = access.services(&acls).map(|service| service.instance.name.as_str()).collect();
        assert_eq!((seen, access.checks(&acls).count()), (vec!["web"], 0));
    }
}
