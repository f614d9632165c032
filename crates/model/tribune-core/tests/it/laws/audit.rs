//! The history is complete: whenever access, routing or configuration differs after a command or a restore, there is an
//! entry for that part of the state. It shows a difference and no secret, and only to those who may read that part.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use proptest::collection::vec;
use proptest::prelude::*;
use tribune_core::acl::{
    AccessLevel, AclChange, AclId, AclKey, AclObject, AuthMethod, DefaultPolicy, HostChange, HostCredential,
    HostPublicKey, Resource, Rights, Rule, SecretHash, TokenSecret,
};
use tribune_core::config_entry::{ConfigChange, ConfigContent, ConfigEntry, SamenessGroup};
use tribune_core::federation::{
    ClusterId, DatacenterEntry, FederationChange, InviterNames, Promotion, WanServer, WanServerStatus,
};
use tribune_core::kv_replication::{KvGrant, KvOrigin, KvReplicationChange, KvSubscription};
use tribune_core::prepared_query::PreparedQueryDefinition;
use tribune_core::state::{HostTableRecord, SnapshotRecord};
use tribune_core::takeover::TakeoverState;
use tribune_core::{
    Authority, Change, Check, CheckDefinition, CheckId, Command, DatacenterName, Deregistration, DeregistrationTarget,
    FoldedName, HealthStatus, Index, InstanceId, KvKey, Node, NodeName, RecordChange, Registration, ServiceInstance,
    ServiceName, Session, SessionChange, SessionId, State, Timestamp, TokenAuthority, autopilot,
};

use crate::laws::replay;

/// Every secret in these tests contains it.
const SECRET: &str = "5ec2e7";
const SESSION: &str = "00000000-0000-0000-0000-000000000001";

fn node(number: u8) -> NodeName {
    NodeName::new(format!("n{number}")).expect("a valid name")
}

fn datacenter(number: u8) -> DatacenterName {
    DatacenterName::new(format!("dc{number}")).expect("a valid name")
}

fn prefix(number: u8) -> KvKey {
    KvKey::new(format!("app{number}/")).expect("a valid key")
}

fn acl(change: AclChange) -> Command {
    Command::Acl(Box::new(change))
}

fn session_id() -> SessionId {
    SessionId::new(SESSION).expect("a valid ID")
}

/// Registers an instance with a check, and sets one field, chosen by `field`, to `value`.
fn registration(field: u8, value: u8) -> Command {
    let id = InstanceId::new("web").expect("a valid ID");
    let mut record = Node::new(node(0), "10.0.0.1");
    let mut service = ServiceInstance::new(id.clone(), ServiceName::new("web").expect("a valid name"));
    let mut check = Check::new(CheckId::new("c").expect("a valid ID"), "c", HealthStatus::Passing);
    let mut definition = CheckDefinition::default();
    match field {
        0 => service.weights.passing = u16::from(value) + 1,
        1 => service.tags = [format!("v{value}").into()].into(),
        2 => service.meta = vec![("version".into(), value.to_string().into())].into(),
        3 => record.meta = vec![("rack".into(), value.to_string().into())].into(),
        4 => check.interval = format!("{value}s").into(),
        5 => definition.http = format!("http://web/{SECRET}{value}").into(),
        _ => definition.ttl = Some(Duration::from_secs(value.into())),
    }
    let check = Check { service_id: Some(id), definition: Some(Arc::new(definition)), ..check };
    Registration { service: Some(service), checks: vec![check], ..Registration::new(record) }.into()
}

fn query(number: u8, value: u8, variant: u8) -> Command {
    let mut query = PreparedQueryDefinition {
        id: format!("{SECRET}{number}").into(),
        name: if variant == 0 { "".into() } else { format!("q{number}").into() },
        token: format!("{SECRET}-{value}").into(),
        session: if variant == 1 { SESSION.into() } else { "".into() },
        ..PreparedQueryDefinition::default()
    };
    query.service.nearest_n = variant.into();
    Command::PutQuery { query: Box::new(query), is_new: true }
}

fn auth_method(value: u8, variant: u8) -> Command {
    let config = format!(
        r#"{{"OIDCClientSecret":"{SECRET}{value}","OIDCClientID":"id","JWKSURL":"https://a:{SECRET}{variant}@b/"}}"#
    );
    let method = AuthMethod {
        name: "company".into(),
        kind: "oidc".into(),
        display_name: String::new(),
        description: String::new(),
        token_ttl: Duration::ZERO,
        token_locality: None,
        config,
        origin: Default::default(),
    };
    acl(AclChange::Put { object: AclObject::AuthMethod(method), is_new: true })
}

fn member(number: u8, version: u8) -> DatacenterEntry {
    let server = WanServer {
        version: version.into(),
        status: WanServerStatus::Alive,
        address: ([10, 0, 0, version], 8302).into(),
        tags: BTreeMap::new(),
        via: Vec::new(),
        primary: None,
        is_primary_by_default: false,
        log_id: None,
    };
    let cluster = Some(ClusterId(format!("cluster{number}").into()));
    DatacenterEntry { cluster, servers: [("s".into(), server)].into(), ..DatacenterEntry::new(datacenter(number)) }
}

fn federation_command(kind: u8, number: u8, value: u8) -> Command {
    let name = datacenter(number);
    Command::from(match kind {
        0 => FederationChange::Merge(vec![member(number, value)]),
        1 => FederationChange::Remove(name),
        2 => FederationChange::Admit { datacenter: name, until: Timestamp(u64::from(value) * 1000) },
        3 => FederationChange::Promote(Promotion { generation: value.into(), datacenter: name }),
        4 => FederationChange::Restrict { pattern: name.as_str().into(), is_restricted: value > 0 },
        5 => FederationChange::Drain { datacenter: name, is_drained: value > 0 },
        _ => FederationChange::SetInviter(InviterNames { datacenter: name, names: vec![value.to_string()] }),
    })
}

fn replication_command(kind: u8, number: u8, value: u8) -> Command {
    let grant = KvGrant { prefix: prefix(number), to: datacenter(value) };
    let origin = KvOrigin(1);
    let subscription =
        KvSubscription { prefix: prefix(number + 5), source: datacenter(1), origin, bytes_max: value.into() };
    Command::KvReplication(Box::new(match kind {
        0 | 1 => KvReplicationChange::Allow(grant, origin),
        2 => KvReplicationChange::Revoke(grant),
        3 | 4 => KvReplicationChange::Add { subscription, may_replace: true },
        _ => KvReplicationChange::Remove(subscription.prefix),
    }))
}

fn host_command(kind: u8, number: u8, state: &State) -> Command {
    let id = state.acl().host_named(node(number).as_str()).map_or(AclId::from_bytes([1; 16]), |host| host.id.clone());
    let token = SecretHash::of(&TokenSecret::new(format!("{SECRET}{number}")));
    let credential = HostCredential { key: HostPublicKey(vec![number]), token };
    Command::from(match kind {
        0 | 1 => {
            HostChange::AddFirstServer { node: node(number), datacenter: datacenter(0), credential, now: Timestamp(0) }
        }
        2 => HostChange::Leave(node(number)),
        3 => HostChange::Reap(vec![id]),
        4 => HostChange::Retire(id),
        5 => HostChange::Expel { node: node(number), keeps_invitation: false },
        _ => return acl(AclChange::Remove(vec![AclKey::Token(id)])),
    })
}

fn other_command(kind: u8, value: u8, state: &State) -> Command {
    let group = ConfigContent::SamenessGroup(SamenessGroup::default());
    let meta = vec![("owner".into(), value.to_string().into())].into();
    match kind {
        0 => Command::SetAutopilot {
            config: autopilot::Config { min_quorum: value.into(), ..autopilot::Config::default() },
            expected: None,
        },
        1 => Command::SetBackupSecret(TokenSecret::new(format!("{SECRET}{value}"))),
        2 => Command::SetTakeover(if value == 0 { state.takeover().paused() } else { state.takeover().finished() }),
        3 => {
            let entry = ConfigEntry { name: "group".into(), meta, content: group };
            Command::Config(Box::new(ConfigChange::Put { entry, expected: None }))
        }
        4 => Command::Session(Box::new(SessionChange::Create(Session::new(session_id(), node(0))))),
        5 => Command::Deregister(Deregistration { node: node(0), target: DeregistrationTarget::Node }),
        _ if value == 0 => acl(AclChange::Remove(vec![AclKey::AuthMethod(FoldedName::new("company"))])),
        _ => Command::DeleteQuery(format!("{SECRET}{value}").into()),
    }
}

/// The family of a command, its kind in that, the number of its subject, and a value.
type Step = (u8, u8, u8, u8);

fn steps() -> impl Strategy<Value = Vec<Step>> {
    vec((0..7_u8, 0..7_u8, 0..3_u8, 0..3_u8), 1..50)
}

fn command((family, kind, number, value): Step, state: &State) -> Command {
    match family {
        0 => registration(kind, value),
        1 => query(number, value, kind % 3),
        2 => auth_method(value, number),
        3 => federation_command(kind, number, value),
        4 => replication_command(kind, number, value),
        5 => host_command(kind, number, state),
        _ => other_command(kind, value, state),
    }
}

/// Returns the records that the history must cover, as text, by the part that [`part_of`] finds in a change.
fn audited_parts(state: &State) -> BTreeMap<&'static str, BTreeSet<String>> {
    let mut parts: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
    let mut add = |part, text: String| parts.entry(part).or_default().insert(text);
    for node in state.view(&Authority::Unrestricted).nodes() {
        let instances: Vec<_> = node.instances().map(|it| &it.service.value).collect();
        let checks: Vec<_> = node.checks().map(|it| &it.check.value).collect();
        add("catalog", format!("{:?} {instances:?} {checks:?}", node.node().value));
        // `Debug` masks a URL.
        for definition in checks.iter().filter_map(|check| check.definition.as_ref()) {
            add("catalog", definition.http.expose_secret().to_owned());
        }
    }
    for record in state.records() {
        match record {
            SnapshotRecord::Acl(object) => add("acl", format!("{:?}", object.value)),
            SnapshotRecord::Host(record) => match *record {
                HostTableRecord::Enrolled(host) => add("host", format!("{host:?}")),
                HostTableRecord::Former(former) => add("former", format!("{} {:?}", former.host.id, former.end)),
                HostTableRecord::Marks(_) => false,
            },
            SnapshotRecord::ConfigEntry(entry) => add("sameness-group", format!("{:?}", entry.value)),
            _ => false,
        };
    }
    for query in state.prepared_queries() {
        add("query", format!("{:?}", query.value));
    }

    let federation = state.federation();
    for entry in federation.datacenters() {
        if entry.is_member() || entry.is_removed || entry.open_until.is_some() {
            let DatacenterEntry { name, cluster, is_removed, open_until, .. } = entry;
            add("datacenter", format!("{name} {cluster:?} {is_removed} {open_until:?}"));
        }
        if entry.drain.is_drained() {
            add("drain", entry.name.to_string());
        }
    }
    add("restriction", format!("{:?}", federation.restrictions().patterns().collect::<Vec<_>>()));
    add("promotion", format!("{:?}", federation.promotion()));
    add("inviter", format!("{:?}", federation.inviter()));
    add("kv-grant", format!("{:?}", state.kv_grants().collect::<Vec<_>>()));
    add("kv-copy", format!("{:?}", state.kv_copies().map(|copy| &copy.subscription).collect::<Vec<_>>()));
    add("autopilot", format!("{:?}", state.autopilot().map(|stored| &stored.value)));
    add("backup-secret", format!("{:?}", state.backup_secret().map(TokenSecret::expose_secret)));
    add("takeover", format!("{:?}", TakeoverState { version: state.takeover().version.min(1), ..state.takeover() }));
    parts
}

fn part_of(change: &Change) -> &str {
    match change {
        Change::Node { .. } | Change::Instance { .. } | Change::Check { .. } => "catalog",
        Change::Config { object, .. } => object.trim_start_matches("unnamed-"),
        Change::Acl { object, .. } if object == "host" || object == "backup-secret" => object,
        Change::Acl { .. } => "acl",
        _ => "",
    }
}

/// Returns the texts of a change's old and new definition.
fn definitions(change: &Change) -> [Option<String>; 2] {
    let (Change::Acl { previous, value, .. } | Change::Config { previous, value, .. }) = change else {
        return [None, None];
    };
    [previous, value].map(|it| Some(String::from_utf8_lossy(it.as_ref()?.value.as_ref()?.as_bytes()).into_owned()))
}

/// `checks_tombstones` is false for two unrelated states, because a restore never drops a tombstone.
fn check_entries(old: &State, new: &State, changes: &[Change], checks_tombstones: bool) -> Result<(), TestCaseError> {
    let [before, after] = [old, new].map(audited_parts);
    for part in before.keys().chain(after.keys()) {
        if before.get(part) != after.get(part) && (*part != "former" || checks_tombstones) {
            let part = if *part == "former" { "host" } else { part };
            prop_assert!(changes.iter().any(|change| part_of(change) == part), "no entry for {part}: {changes:?}");
        }
    }
    for change in changes {
        let [previous, value] = definitions(change);
        prop_assert!(!format!("{change:?} {previous:?} {value:?}").contains(SECRET), "{change:?} {value:?}");
        prop_assert!(value.is_none() || previous != value, "no difference in {change:?}: {value:?}");
        if let Change::Node { what: RecordChange::Changed, fields, .. }
        | Change::Instance { what: RecordChange::Changed, fields, .. } = change
        {
            prop_assert!(!fields.is_empty(), "{change:?}");
        }
    }
    Ok(())
}

fn apply(state: &mut State, command: &Command) -> Vec<Change> {
    state.apply(Index(state.index().0 + 1), command).changes
}

fn state_after(steps: &[Step]) -> State {
    let mut state = State::default();
    for (at, step) in (1..).zip(steps) {
        let command = command(*step, &state);
        replay::commands(&mut state, at, &[command]);
    }
    state
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    #[test]
    fn every_audited_difference_after_a_command_has_an_entry(steps in steps()) {
        let mut state = State::default();
        for step in steps {
            let old = state.clone();
            let changes = apply(&mut state, &command(step, &old));
            check_entries(&old, &state, &changes, true)?;
            prop_assert!(changes.is_empty() || !state.changes_since(&old).is_empty(), "{changes:?} changed nothing");
        }
    }

    #[test]
    fn every_audited_difference_after_a_restore_has_an_entry(running in steps(), archived in steps()) {
        let [old, new] = [running, archived].map(|steps| state_after(&steps));
        check_entries(&old, &new, &new.changes_since(&old), false)?;
    }
}

#[test]
fn a_changed_registration_names_its_fields() {
    for (field, expected) in [
        (0, "weight: 2 → 3"),
        (1, "tags: v1 → v2"),
        (2, "meta version: 1 → 2"),
        (3, "meta rack: 1 → 2"),
        (4, "check c interval: 1s → 2s"),
        (5, "check c http: (hidden) → (hidden)"),
        (6, "check c ttl: 1s → 2s"),
    ] {
        let mut state = State::default();
        apply(&mut state, &registration(field, 1));
        let changes = apply(&mut state, &registration(field, 2));
        let fields = changes.iter().flat_map(Change::fields);
        assert_eq!(fields.map(|it| format!("{}: {} → {}", it.field, it.from, it.to)).collect::<Vec<_>>(), [expected]);
    }
}

#[test]
fn a_setting_is_visible_only_to_its_readers() {
    let read = |resource, name: &str| Rule::exact(resource, name, AccessLevel::Read);
    let rules = [
        read(Resource::Operator, ""),
        read(Resource::Acl, ""),
        Rule::exact(Resource::Acl, "", AccessLevel::Write),
        read(Resource::Query, "q1"),
        read(Resource::Query, "q2"),
        read(Resource::Key, "app1/"),
    ];
    let empty = State::default();
    for (command, readers) in [
        (query(1, 0, 2), vec![3]),
        (query(1, 0, 0), vec![2]),
        (replication_command(0, 1, 1), vec![0, 5]),
        (federation_command(3, 1, 1), vec![0]),
        (host_command(0, 1, &empty), vec![1, 2]),
        (other_command(1, 1, &empty), vec![1, 2]),
    ] {
        let changes = apply(&mut State::default(), &command);
        let sees = |at: &usize| {
            let rights = Arc::new(Rights::new(DefaultPolicy::Deny, [&rules[*at]]));
            let authority = Authority::Token(Arc::new(TokenAuthority::configured(TokenSecret::new("s"), rights)));
            changes.iter().any(|change| change.is_visible_to(&authority))
        };
        assert_eq!((0..rules.len()).filter(sees).collect::<Vec<_>>(), readers, "{changes:?}");
    }
}
