//! Finds the names of datacenters that people have written, and that no datacenter has.
//!
//! Such a name is accepted, because its datacenter may join later. Until then a failover skips it, a policy applies
//! nowhere and a restriction restricts nobody, and nothing but this search would tell. Patterns and the variables of a
//! template stand for names that are not known yet, so they are left out.

use std::collections::{BTreeMap, BTreeSet};

use smol_str::SmolStr;

use super::FederationStatus;
use crate::acl::{Access, AclObject, Grants, InvitationStatus, InvitedRole, Resource};
use crate::authority::Authority;
use crate::config_entry::{ConfigKind, WILDCARD};
use crate::ids::DatacenterName;
use crate::state::State;
use crate::time::Timestamp;

/// Where the name of a datacenter is written.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReferencePlace {
    /// The restrictions of the federation.
    Restriction,
    /// This key in the configuration of the server.
    Setting(&'static str),
    /// The members of the sameness group with this name.
    SamenessGroup(SmolStr),
    /// The failover of the prepared query with this name, which may be empty.
    PreparedQuery(SmolStr),
    /// The consumers of this exported service.
    Export(SmolStr),
    /// The permission to copy this prefix.
    KvGrant(SmolStr),
    /// The policy with this name.
    Policy(SmolStr),
    /// The identities and templated policies of the role with this name.
    Role(SmolStr),
    /// Those of the token with this accessor.
    Token(SmolStr),
}

/// The places of each unknown name, which is in lowercase.
pub type UnknownDatacenters = BTreeMap<String, BTreeSet<ReferencePlace>>;

/// Who searches, and where.
#[derive(Debug, Clone, Copy)]
pub struct ReferenceSearch<'a> {
    /// The state of this datacenter.
    pub state: &'a State,
    /// Only what this caller may read is searched.
    pub caller: &'a Authority,
    /// Whether another datacenter is the primary. Only the primary reports what it replicates to all others.
    pub is_secondary: bool,
    /// The time, by which invitations expire.
    pub now: Timestamp,
}

/// The names that exist, and the others that have been seen so far.
struct ReferenceTally {
    known: BTreeSet<String>,
    unknown: UnknownDatacenters,
}

impl FederationStatus {
    /// Fills [`Self::unknown_datacenters`]. Call it after [`Self::compare_with`], whose dangling groups it leaves out.
    pub fn find_unknown_datacenters(&mut self, search: ReferenceSearch<'_>) {
        // The places are details of a problem, which are only for operators.
        if !search.caller.allows(Resource::Operator, "", Access::Read) {
            return;
        }
        let mut tally = ReferenceTally { known: self.known_names(search), unknown: BTreeMap::new() };

        for (key, name) in &self.configured_names {
            tally.note(name.as_str(), || ReferencePlace::Setting(key));
        }
        for entry in search.state.config_entries(ConfigKind::SamenessGroup).map(|entry| &entry.value) {
            if self.dangling_groups.contains(&entry.name) {
                continue;
            }
            for member in entry.as_sameness_group().iter().flat_map(|group| &group.members) {
                tally.note_pattern(member, || ReferencePlace::SamenessGroup(entry.name.clone()));
            }
        }
        for grant in search.state.kv_grants() {
            tally.note(grant.to.as_str(), || ReferencePlace::KvGrant(grant.prefix.as_str().into()));
        }
        tally.note_queries(search);
        tally.note_exports(search);
        tally.note_acls(search);

        if !search.is_secondary {
            // The restriction of a removed datacenter is worth keeping, for the day on which it is added again.
            tally.known.extend(self.datacenters.iter().map(|it| it.entry.name.as_str().to_lowercase()));
            for pattern in search.state.federation().restrictions().patterns() {
                tally.note_pattern(pattern, || ReferencePlace::Restriction);
            }
        }
        self.unknown_datacenters = tally.unknown;
    }

    /// Returns the datacenters that exist or are invited. A server that has just started knows some only from its log.
    fn known_names(&self, ReferenceSearch { state, now, .. }: ReferenceSearch<'_>) -> BTreeSet<String> {
        let mut names: Vec<&DatacenterName> = self.consul_datacenters.iter().collect();
        names.extend(self.datacenters.iter().filter(|it| !it.entry.is_removed).map(|it| &it.entry.name));
        names.extend(state.federation().datacenters().filter(|entry| entry.exists()).map(|entry| &entry.name));
        for invitation in state.acl().invitations() {
            if let InvitedRole::Datacenter { name, .. } = &invitation.role
                && invitation.status(now) == InvitationStatus::Open
            {
                names.push(name);
            }
        }
        names.into_iter().map(|name| name.as_str().to_lowercase()).collect()
    }
}

impl ReferenceTally {
    fn note(&mut self, name: &str, place: impl FnOnce() -> ReferencePlace) {
        let is_literal = !name.is_empty() && !name.contains("${");
        if !is_literal || self.known.contains(name) {
            return;
        }
        let name = name.to_lowercase();
        if !self.known.contains(&name) {
            self.unknown.entry(name).or_default().insert(place());
        }
    }

    /// Notes a name from a place that also takes patterns. Anywhere else, an asterisk matches nothing.
    fn note_pattern(&mut self, pattern: &str, place: impl FnOnce() -> ReferencePlace) {
        if !pattern.contains(WILDCARD) {
            self.note(pattern, place);
        }
    }

    fn note_queries(&mut self, ReferenceSearch { state, caller, .. }: ReferenceSearch<'_>) {
        for query in state.prepared_queries().map(|query| &query.value) {
            if !caller.allows(Resource::Query, &query.name, Access::Read) {
                continue;
            }
            let service = &query.service;
            let targets = service.targets.iter().flat_map(|target| [&target.datacenter, &target.peer]);
            for name in service.datacenters.iter().chain(targets).chain([&service.peer]) {
                self.note(name, || ReferencePlace::PreparedQuery(query.name.clone()));
            }
        }
    }

    fn note_exports(&mut self, ReferenceSearch { state, caller, .. }: ReferenceSearch<'_>) {
        if !caller.allows(Resource::Mesh, "", Access::Read) {
            return;
        }
        for export in state.exported_services().iter().flat_map(|exports| &exports.0) {
            for consumer in &export.consumers {
                self.note_pattern(consumer, || ReferencePlace::Export(export.service.clone()));
            }
        }
    }

    fn note_acls(&mut self, ReferenceSearch { state, caller, is_secondary, .. }: ReferenceSearch<'_>) {
        if !caller.allows(Resource::Acl, "", Access::Read) {
            return;
        }
        for object in state.acl().objects().map(|object| &object.value) {
            if is_secondary && object.is_global() {
                continue;
            }
            match object {
                AclObject::Policy(policy) => {
                    for name in &policy.datacenters {
                        self.note(name, || ReferencePlace::Policy(policy.name.clone()));
                    }
                }
                AclObject::Role(role) => self.note_grants(&role.grants, || ReferencePlace::Role(role.name.clone())),
                AclObject::Token(token) => {
                    self.note_grants(&token.grants, || ReferencePlace::Token(token.accessor.as_str().into()));
                }
                // An admission and an invitation are for a datacenter that has yet to join.
                AclObject::AuthMethod(_)
                | AclObject::BindingRule(_)
                | AclObject::Invitation(_)
                | AclObject::Admission(_) => {}
            }
        }
    }

    fn note_grants(&mut self, grants: &Grants, place: impl Fn() -> ReferencePlace) {
        let of_services = grants.service_identities.iter().flat_map(|identity| &identity.datacenters);
        let of_nodes = grants.node_identities.iter().map(|identity| &identity.datacenter);
        let of_templates = grants.templated_policies.iter().flat_map(|policy| &policy.datacenters);
        for name in of_services.chain(of_nodes).chain(of_templates) {
            self.note(name, &place);
        }
    }
}
