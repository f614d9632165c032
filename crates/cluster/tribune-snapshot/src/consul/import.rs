//! Converts a Consul state to records. Each record is converted as it is read, and references between records are
//! resolved at the end, because Consul's versions write them in different orders.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;
use std::sync::Arc;

use serde_json::Value;
use tribune_api::conversion_report::ConversionOutcome::{Converted, Rejected, Skipped};
use tribune_api::conversion_report::{CONSUL_SERVERS, ConversionReport, NO_MESH, NO_PEERING};
use tribune_api::session::LABEL_SEPARATOR;
use tribune_core::acl::{AclId, AclKey, AclObject, AclToken, Grants};
use tribune_core::coordinate::NodeCoordinate;
use tribune_core::prepared_query::PreparedQueryDefinition;
use tribune_core::reconcile::SERVER_INSTANCE;
use tribune_core::state::{LIVENESS_CHECK, SnapshotRecord};
use tribune_core::takeover::MARKER_QUERY;
use tribune_core::{
    Check, FoldedName, Index, KvEntry, KvKey, Node, NodeName, ServiceInstance, Session, SessionId, State, Topic,
    Versioned, autopilot,
};

use super::stream::{ConsulRecord, read_records};
use super::value::{ConsulValue, RecordFields};
use super::{BOOTSTRAP_INDEX, RecordError, acl, catalog, keys, mesh, record_type, settings};
use crate::ArchiveError;
use crate::read::invalid_archive;

/// Maximum index of an archive. Indexes continue above it, and JSON clients are exact only up to 2^53.
const INDEX_MAX: u64 = Index::JUMP_TARGET_MAX.0;

const NOT_ACCEPTED: &str = "Tribune does not accept them";
const OWNER_SKIPPED: &str = "what they belong to was not imported";

/// What an archive of Consul says besides its state.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ConsulOrigin {
    /// What was imported and what was skipped.
    pub report: ConversionReport,
    /// The datacenter that the nodes were registered in. Empty if there are none.
    pub datacenter: String,
    /// The nodes that have an agent, including the servers, with their IDs.
    pub agents: Vec<(NodeName, String)>,
}

/// The ACL objects of a datacenter, as Consul's HTTP API returns them.
#[derive(Default)]
pub struct ConsulAclLists {
    /// The policies, with their rules.
    pub policies: Vec<Value>,
    /// The roles.
    pub roles: Vec<Value>,
    /// The tokens, with their secrets.
    pub tokens: Vec<Value>,
}

/// The global objects of [`ConsulAclLists`].
#[derive(Debug)]
pub struct ConvertedAcls {
    /// The objects that Tribune accepts.
    pub objects: Vec<Versioned<AclObject>>,
    /// The policies and roles that it does not accept.
    pub rejected_grants: BTreeSet<AclId>,
    /// What was left out, and why.
    pub report: ConversionReport,
}

impl ConsulAclLists {
    /// Converts the global objects by the same rules as those of an archive.
    pub fn convert(self) -> Result<ConvertedAcls, String> {
        let Self { policies, roles, mut tokens } = self;
        tokens.retain(|token| token["Local"] != true);
        let mut import = ConsulImport::default();
        for (kind, list) in [(record_type::POLICY, policies), (record_type::ROLE, roles), (record_type::TOKEN, tokens)]
        {
            for json in list {
                let value = ConsulValue::from(json);
                let added = value.fields("an ACL object").and_then(|fields| import.add_acl_object(kind, fields));
                added.map_err(|error| error.to_string())?;
            }
        }
        import.remove_incomplete_acl_objects();
        let objects = import.acl.into_values().collect();
        Ok(ConvertedAcls { objects, rejected_grants: import.rejected_grants, report: import.origin.report })
    }
}

/// The converted records of a Consul state.
#[derive(Debug, Default)]
pub(crate) struct ConsulImport {
    origin: ConsulOrigin,
    nodes: BTreeMap<FoldedName, ImportedNode>,
    keys: BTreeMap<KvKey, Versioned<KvEntry>>,
    sessions: BTreeMap<SessionId, Versioned<Session>>,
    queries: BTreeMap<FoldedName, Versioned<PreparedQueryDefinition>>,
    coordinates: BTreeMap<FoldedName, NodeCoordinate>,
    autopilot: Option<Versioned<autopilot::Config>>,
    acl: BTreeMap<AclKey, Versioned<AclObject>>,
    /// The policies and roles that were not imported.
    rejected_grants: BTreeSet<AclId>,
    /// The auth methods that are in the archive, but were not imported.
    skipped_methods: BTreeSet<FoldedName>,
    /// The services of peers, as the report names them.
    peer_services: BTreeSet<String>,
    bootstrapped: Index,
}

#[derive(Debug)]
struct ImportedNode {
    node: Versioned<Node>,
    instances: BTreeMap<FoldedName, Versioned<ServiceInstance>>,
    checks: BTreeMap<FoldedName, Versioned<Check>>,
    is_server: bool,
}

impl ConsulImport {
    pub(crate) fn read(state: &mut dyn Read) -> Result<Self, ArchiveError> {
        let mut import = Self::default();
        read_records(state, &mut |record| import.add_record(&record))?;
        Ok(import)
    }

    /// Returns the datacenter that the nodes were registered in, if they name one.
    pub(crate) fn datacenter(&self) -> Option<&str> {
        Some(self.origin.datacenter.as_str()).filter(|name| !name.is_empty())
    }

    fn add_record(&mut self, record: &ConsulRecord<'_>) -> Result<(), RecordError> {
        let fields = || record.value.fields("the record")?.require_default_tenancy();
        let (kind, reason) = match record.record_type {
            record_type::REGISTRATION => return self.add_registration(fields()?),
            record_type::KEY | record_type::SESSION | record_type::QUERY | record_type::AUTOPILOT => {
                return self.add_data(record.record_type, fields()?);
            }
            record_type::TOKEN
            | record_type::POLICY
            | record_type::ROLE
            | record_type::BINDING_RULE
            | record_type::AUTH_METHOD => return self.add_acl_object(record.record_type, fields()?),
            record_type::COORDINATES => {
                for item in record.value.items("the record")? {
                    let placed = settings::read_coordinate(item.fields("a coordinate")?)?;
                    self.coordinates.extend(placed.map(|placed| (placed.node.folded(), placed)));
                }
                return Ok(());
            }
            record_type::INDEX if fields()?.text("Key")? == BOOTSTRAP_INDEX => {
                self.bootstrapped = Index(fields()?.number::<u64>("Value")?.max(1));
                return Ok(());
            }
            record_type::LEGACY_BOOTSTRAP => {
                if !fields()?.flag("AllowBootstrap")? {
                    self.bootstrapped = self.bootstrapped.max(Index(1));
                }
                return Ok(());
            }
            // A restore renews all indexes. The others are unfinished writes and the metadata of Consul's servers.
            record_type::INDEX | record_type::TOMBSTONE | 29..=31 => return Ok(()),
            4 => {
                self.origin.report.note("ACL tokens", Rejected, acl::LEGACY_TOKEN, "");
                return Ok(());
            }
            12 => (mesh::INTENTIONS, NO_MESH),
            13..=15 => (mesh::CA_RECORDS, NO_MESH),
            22 => {
                mesh::note_config_entry(&mut self.origin.report, record.value);
                return Ok(());
            }
            32 | 33 => (mesh::VIRTUAL_IPS, NO_MESH),
            35 => {
                mesh::note_peering(&mut self.origin.report, record.value);
                return Ok(());
            }
            // The certificates and secrets of a peering.
            38 | 40 => return Ok(()),
            42 => ("Resources", "Tribune has no v2 catalog"),
            _ => ("Other records", "their type is unknown"),
        };
        self.origin.report.note(kind, Skipped, reason, "");
        Ok(())
    }

    /// Returns a converted record, or reports why there is none. `name` is the field that identifies it.
    fn accept<T>(
        &mut self,
        kind: &'static str,
        name: &str,
        fields: RecordFields<'_>,
        converted: Result<T, RecordError>,
    ) -> Result<Option<Versioned<T>>, RecordError> {
        let shown = || fields.bytes(name).map(|name| name.escape_ascii().take(100).map(char::from).collect::<String>());
        match converted {
            Ok(value) => return fields.versioned(value).map(Some),
            Err(fatal @ RecordError::Fatal(_)) => return Err(fatal),
            Err(RecordError::Unsupported(reason)) => self.origin.report.note(kind, Skipped, reason, &shown()?),
            Err(RecordError::Rejected(cause)) => {
                self.origin.report.note(kind, Rejected, NOT_ACCEPTED, &format!("{} ({cause})", shown()?));
            }
        }
        Ok(None)
    }

    fn add_registration(&mut self, fields: RecordFields<'_>) -> Result<(), RecordError> {
        let peer = fields.text("PeerName")?;
        if !peer.is_empty() {
            let service = fields.nested("Service")?.text("Service")?;
            let name = format!("{service} from {peer}");
            if !service.is_empty() && self.peer_services.insert(name.clone()) {
                self.origin.report.note("Imported services", Skipped, NO_PEERING, &name);
            }
            return Ok(());
        }
        if self.origin.datacenter.is_empty() {
            self.origin.datacenter = fields.string("Datacenter")?;
        }
        let Some(node) = self.add_node(fields, "NodeMeta")? else { return Ok(()) };
        self.add_instance(&node, fields.get("Service"))?;
        self.add_check(&node, fields.get("Check"))
    }

    /// Adds a node unless it is known, and returns its key.
    fn add_node(&mut self, fields: RecordFields<'_>, meta: &str) -> Result<Option<FoldedName>, RecordError> {
        let key = FoldedName::new(&fields.text("Node")?);
        if !self.nodes.contains_key(&key) {
            let converted = catalog::read_node(fields, meta);
            let Some(node) = self.accept("Records of nodes", "Node", fields, converted)? else { return Ok(None) };
            let (instances, checks) = Default::default();
            self.nodes.insert(key.clone(), ImportedNode { node, instances, checks, is_server: false });
        }
        Ok(Some(key))
    }

    fn add_instance(&mut self, node: &FoldedName, value: &ConsulValue<'_>) -> Result<(), RecordError> {
        if *value == ConsulValue::Nil {
            return Ok(());
        }
        let fields = value.fields("Service")?.require_default_tenancy()?;
        let instance = self.accept("Service instances", "ID", fields, catalog::read_instance(fields))?;
        if let (Some(instance), Some(node)) = (instance, self.nodes.get_mut(node)) {
            node.is_server |= instance.value.id.as_str() == SERVER_INSTANCE;
            node.instances.insert(instance.value.id.folded(), instance);
        }
        Ok(())
    }

    fn add_check(&mut self, node: &FoldedName, value: &ConsulValue<'_>) -> Result<(), RecordError> {
        if *value == ConsulValue::Nil {
            return Ok(());
        }
        let fields = value.fields("Check")?.require_default_tenancy()?;
        let check = self.accept("Checks", "CheckID", fields, catalog::read_check(fields))?;
        if let (Some(check), Some(node)) = (check, self.nodes.get_mut(node)) {
            node.checks.insert(check.value.id.folded(), check);
        }
        Ok(())
    }

    fn add_data(&mut self, record_type: u8, fields: RecordFields<'_>) -> Result<(), RecordError> {
        match record_type {
            record_type::KEY => {
                let entry = self.accept("Keys", "Key", fields, keys::read_key(fields))?;
                self.keys.extend(entry.map(|it| (it.value.key.clone(), it)));
            }
            record_type::SESSION => {
                let session = self.accept("Sessions", "Name", fields, keys::read_session(fields))?;
                self.sessions.extend(session.map(|it| (it.value.id.clone(), it)));
            }
            record_type::QUERY if fields.text("Name").is_ok_and(|name| name == MARKER_QUERY) => {}
            record_type::QUERY => {
                let query = self.accept("Prepared queries", "Name", fields, settings::read_query(fields))?;
                self.queries.extend(query.map(|it| (FoldedName::new(&it.value.id), it)));
            }
            _ => self.autopilot = self.accept("Autopilot settings", "", fields, settings::read_autopilot(fields))?,
        }
        Ok(())
    }

    fn add_acl_object(&mut self, record_type: u8, fields: RecordFields<'_>) -> Result<(), RecordError> {
        let (kind, name) = match record_type {
            record_type::TOKEN => ("ACL tokens", "AccessorID"),
            record_type::POLICY => ("ACL policies", "Name"),
            record_type::ROLE => ("ACL roles", "Name"),
            record_type::AUTH_METHOD => ("Auth methods", "Name"),
            _ => ("Binding rules", "ID"),
        };
        match self.accept(kind, name, fields, acl::read_object(record_type, fields))? {
            Some(object) => drop(self.acl.insert(object.value.key(), object)),
            None if record_type == record_type::AUTH_METHOD => {
                self.skipped_methods.insert(FoldedName::new(&fields.text("Name")?));
            }
            None => self.rejected_grants.extend(AclId::new(&fields.text("ID")?)),
        }
        Ok(())
    }

    /// Returns the records of the state at `index`, the index of the archive.
    pub(crate) fn finish(mut self, index: u64) -> Result<(Vec<SnapshotRecord>, ConsulOrigin), ArchiveError> {
        if index > INDEX_MAX {
            return Err(invalid_archive(format!("its index {index} is larger than {INDEX_MAX}")));
        }
        self.remove_servers();
        self.remove_orphans();
        self.remove_incomplete_acl_objects();
        self.count_records();
        let origin = std::mem::take(&mut self.origin);
        Ok((self.into_records(Index(index)), origin))
    }

    /// Removes the `consul` service, which Tribune's servers register themselves, and the nodes that had nothing else.
    fn remove_servers(&mut self) {
        let server = FoldedName::new(SERVER_INSTANCE);
        let liveness = FoldedName::new(LIVENESS_CHECK);
        let with_sessions: BTreeSet<_> = self.sessions.values().map(|session| session.value.node.folded()).collect();
        let ConsulOrigin { report, agents, .. } = &mut self.origin;
        self.nodes.retain(|key, imported| {
            let Node { name, id, .. } = &imported.node.value;
            if imported.checks.contains_key(&liveness) {
                agents.push((name.clone(), id.to_string()));
            }
            if !imported.is_server {
                return true;
            }
            report.note(CONSUL_SERVERS, Skipped, "Tribune's servers register themselves", name.as_str());
            imported.instances.remove(&server);
            !imported.instances.is_empty()
                || imported.checks.keys().any(|id| *id != liveness)
                || with_sessions.contains(key)
        });
    }

    fn remove_orphans(&mut self) {
        let Self { origin: ConsulOrigin { report, .. }, nodes, keys, sessions, queries, coordinates, .. } = self;
        let mut keep = |kind, is_owned: bool, name: &str| {
            if !is_owned {
                report.note(kind, Skipped, OWNER_SKIPPED, name);
            }
            is_owned
        };
        for ImportedNode { instances, checks, .. } in nodes.values_mut() {
            checks.retain(|_, Versioned { value: check, .. }| {
                let is_owned = check.service_id.as_ref().is_none_or(|id| instances.contains_key(&id.folded()));
                keep("Checks", is_owned, check.id.as_str())
            });
        }

        sessions.retain(|_, Versioned { value: session, .. }| {
            let has_node = nodes.contains_key(&session.node.folded());
            // Consul keeps the remote sessions of an export. Dropping one would free a lock that is still held.
            let has_label = session.node.as_str().contains(LABEL_SEPARATOR);
            session.is_remote = !has_node && has_label && session.can_be_remote();
            keep("Sessions", has_node || session.is_remote, &session.name)
        });
        let has_session = |id: &str| SessionId::new(id).is_ok_and(|id| sessions.contains_key(&id));
        queries.retain(|_, Versioned { value: query, .. }| {
            keep("Prepared queries", query.session.is_empty() || has_session(&query.session), &query.name)
        });
        for Versioned { value: entry, .. } in keys.values_mut() {
            entry.session.take_if(|id| !keep("Locks", sessions.contains_key(id), entry.key.as_str()));
        }
        coordinates.retain(|node, _| nodes.contains_key(node));
    }

    /// Removes what depends on an ACL object that was not imported. A token without one of its policies could have
    /// more permissions than before, because a policy can deny.
    fn remove_incomplete_acl_objects(&mut self) {
        const INCOMPLETE: &str = "one of their policies or roles was not imported";
        const LOST: &str = "their auth method is not in the snapshot, because older versions of Consul save only one";
        let Self { origin: ConsulOrigin { report, .. }, acl, rejected_grants, skipped_methods, .. } = self;
        let methods: BTreeSet<AclKey> =
            acl.keys().filter(|key| matches!(key, AclKey::AuthMethod(_))).cloned().collect();
        let has_method = |name: &str| methods.contains(&AclKey::AuthMethod(FoldedName::new(name)));

        let without_method = |name: &str| {
            if skipped_methods.contains(&FoldedName::new(name)) {
                (Skipped, "their auth method was not imported")
            } else {
                (Rejected, LOST)
            }
        };

        // Roles sort before tokens.
        acl.retain(|_, object| {
            let lacks = |grants: &Grants, roles: &[AclId]| {
                grants.policies.iter().chain(roles).any(|id| rejected_grants.contains(id))
            };
            match &object.value {
                AclObject::Role(role) if lacks(&role.grants, &[]) => {
                    rejected_grants.insert(role.id.clone());
                    report.note("ACL roles", Rejected, INCOMPLETE, &role.name);
                }
                // A secondary has the global tokens of the primary's auth methods, but not the methods.
                AclObject::Token(AclToken { auth_method: Some(method), accessor, is_local, .. })
                    if !has_method(method) && (*is_local || skipped_methods.contains(&FoldedName::new(method))) =>
                {
                    let (outcome, reason) = without_method(method);
                    report.note("ACL tokens", outcome, reason, &format!("{accessor} ({method})"));
                }
                AclObject::Token(token) if lacks(&token.grants, &token.roles) => {
                    report.note("ACL tokens", Rejected, INCOMPLETE, token.accessor.as_str());
                }
                AclObject::BindingRule(rule) if !has_method(&rule.auth_method) => {
                    let (outcome, reason) = without_method(&rule.auth_method);
                    report.note("Binding rules", outcome, reason, &format!("{} ({})", rule.id, rule.auth_method));
                }
                _ => return true,
            }
            false
        });
    }

    fn count_records(&mut self) {
        let report = &mut self.origin.report;
        let instances = || self.nodes.values().flat_map(|node| node.instances.values());
        report.count("Nodes", self.nodes.len());
        report.count("Service instances", instances().filter(|it| it.value.mesh.is_none()).count());
        for instance in instances().filter(|it| it.value.mesh.is_some()) {
            let caveat = "listed in the catalog, but Tribune does not configure proxies";
            report.note("Proxies and gateways", Converted, caveat, instance.value.id.as_str());
        }
        mesh::mark_unused(
            report,
            instances().any(|instance| instance.value.mesh.is_some() || instance.value.connect_native),
        );

        report.count("Checks", self.nodes.values().map(|node| node.checks.len()).sum());
        report.count("Keys", self.keys.len());
        report.count("Sessions", self.sessions.len());
        report.count("Locks", self.keys.values().filter(|entry| entry.value.session.is_some()).count());
        for Versioned { value: query, .. } in self.queries.values() {
            let peers: Vec<_> = query.service.peers().collect();
            if peers.is_empty() {
                report.count("Prepared queries", 1);
                continue;
            }
            // The ID of a query is a secret, so one without a name is known by its service.
            let name = if query.name.is_empty() { query.service.service.as_str() } else { query.name.as_str() };
            let caveat = "they skip a peer until a datacenter of that name joins the federation";
            report.note("Prepared queries", Converted, caveat, &format!("{name} ({})", peers.join(", ")));
        }
        report.count("Coordinates", self.coordinates.len());
        report.count("Autopilot settings", self.autopilot.iter().len());
        self.acl.values().for_each(|object| report.count(acl_kind(&object.value), 1));
    }

    fn into_records(self, index: Index) -> Vec<SnapshotRecord> {
        use Topic::{Acl, Autopilot, Catalog, Checks, Coordinates, Leases, Nodes, Queries, Services, Sessions};
        let mut topics =
            BTreeSet::from([Catalog, Nodes, Services, Checks, Autopilot, Coordinates, Queries, Acl, Sessions, Leases]);
        let mut records = vec![SnapshotRecord::Header { index, node_floor: index, service_floor: index }];
        for (key, ImportedNode { node, instances, checks, .. }) in self.nodes {
            topics.insert(Topic::Node(key));
            topics.extend(instances.values().map(|instance| Topic::Service(instance.value.name.folded())));
            records.push(SnapshotRecord::Node(Box::new(node)));
            records.extend(instances.into_values().map(|instance| SnapshotRecord::Instance(Box::new(instance))));
            records.extend(checks.into_values().map(|check| SnapshotRecord::Check(Arc::new(check))));
        }

        topics.extend(self.sessions.values().map(|session| Topic::NodeSessions(session.value.node.folded())));
        records.extend(self.autopilot.map(SnapshotRecord::Autopilot));
        records.extend(self.coordinates.into_values().map(SnapshotRecord::Coordinate));
        records.extend(self.queries.into_values().map(|query| SnapshotRecord::Query(Box::new(query))));
        records.push(SnapshotRecord::Leasing { key_floor: index, session_floor: index, node_floor: index, term: 0 });
        records.extend(self.keys.into_values().map(SnapshotRecord::Kv));
        records.extend(self.sessions.into_values().map(|session| SnapshotRecord::Session(Box::new(session))));
        records.extend(self.acl.into_values().map(|object| SnapshotRecord::Acl(Box::new(object))));
        records.extend((self.bootstrapped > Index(0)).then_some(SnapshotRecord::AclBootstrapped(self.bootstrapped)));
        records.extend(topics.into_iter().map(|topic| SnapshotRecord::Topic(topic, index)));
        records
    }

    /// Builds a state from the catalog entries that `add` finds in a JSON response.
    fn state_from_json(
        body: &[u8],
        add: impl FnOnce(&mut Self, &ConsulValue<'_>) -> Result<(), RecordError>,
    ) -> Result<State, String> {
        let json: Value = serde_json::from_slice(body).map_err(|error| error.to_string())?;
        let mut import = Self::default();
        add(&mut import, &json.into()).map_err(|error| error.to_string())?;
        import.remove_orphans();
        State::from_records(import.into_records(Index(1))).map_err(|error| error.to_string())
    }
}

/// Returns the name of an ACL object's kind in a report.
pub(super) fn acl_kind(object: &AclObject) -> &'static str {
    match object {
        AclObject::Policy(_) => "ACL policies",
        AclObject::Role(_) => "ACL roles",
        AclObject::Token(_) => "ACL tokens",
        AclObject::AuthMethod(_) => "Auth methods",
        AclObject::BindingRule(_) => "Binding rules",
        AclObject::Admission(_) => "Datacenters added to the federation",
        AclObject::Invitation(_) => "Invitations",
    }
}

/// Converts a response of `/v1/health/service/:name` to a state with those instances.
pub fn state_from_instances(body: &[u8]) -> Result<State, String> {
    ConsulImport::state_from_json(body, |import, entries| {
        for entry in entries.items("the response")? {
            let fields = entry.fields("an entry")?;
            let Some(node) = import.add_node(fields.nested("Node")?, "Meta")? else { continue };
            import.add_instance(&node, fields.get("Service"))?;
            fields.get("Checks").items("Checks")?.iter().try_for_each(|check| import.add_check(&node, check))?;
        }
        Ok(())
    })
}

/// Converts a response of `/v1/catalog/node/:name` to a state with that node, without its instances.
pub fn state_from_node(body: &[u8]) -> Result<State, String> {
    ConsulImport::state_from_json(body, |import, response| match response {
        ConsulValue::Nil => Ok(()),
        _ => import.add_node(response.fields("the response")?.nested("Node")?, "Meta").map(drop),
    })
}
