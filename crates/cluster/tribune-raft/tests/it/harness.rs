//! A replica with data, for tests.

pub(crate) mod cluster;

use std::time::Duration;

use tribune_core::{
    Authority, Check, CheckId, Command, CommandOutcome, Deregistration, DeregistrationTarget, HealthStatus, InstanceId,
    KvChange, KvKey, KvPut, KvPutMode, KvValue, Node, NodeName, Registration, ServiceInstance, ServiceName, Session,
    SessionChange, SessionId, State,
};
use tribune_raft::{Config, RaftSettings, Replica, ReplicaStorage, ServerInfo};

pub(crate) const SERVER: &str = "5b9a9c9e-0000-4000-8000-000000000001";

pub(crate) fn config(storage: &ReplicaStorage) -> Config {
    let name = NodeName::new("server-1").unwrap();
    let server = ServerInfo { id: SERVER.into(), name, address: "127.0.0.1:8300".parse().unwrap() };
    Config { bootstrap: true, ..Config::new(storage.clone(), server) }
}

/// Replaces the timeouts with those of a `raft_multiplier`.
pub(crate) fn with_multiplier(config: Config, multiplier: u8) -> Config {
    let settings = RaftSettings { multiplier, ..RaftSettings::default() };
    let Config { heartbeat_interval, election_timeout_min, election_timeout_max, .. } =
        Config::with_settings(ReplicaStorage::Memory, config.server.clone(), settings);
    Config { heartbeat_interval, election_timeout_min, election_timeout_max, ..config }
}

pub(crate) async fn start(storage: &ReplicaStorage) -> Replica {
    Replica::start(config(storage)).await.unwrap()
}

pub(crate) async fn propose(replica: &Replica, command: Command) -> CommandOutcome {
    replica.propose(&Authority::unrestricted(), command).await.unwrap()
}

pub(crate) fn instance_id(service: &str) -> InstanceId {
    InstanceId::new(format!("{service}-1")).unwrap()
}

/// Returns whether the state contains the instance of `web` that [`register`] adds.
pub(crate) fn holds(state: &State, number: u32) -> bool {
    state.has_instance(&node(number).name, &instance_id("web"))
}

pub(crate) fn node(number: u32) -> Node {
    Node::new(NodeName::new(format!("node-{number}")).unwrap(), "10.0.0.1")
}

pub(crate) fn instance(service: &str) -> ServiceInstance {
    ServiceInstance {
        tags: ["primary".into(), "v1".into()].into(),
        address: "10.0.0.2".into(),
        port: 8080,
        ..ServiceInstance::new(instance_id(service), ServiceName::new(service).unwrap())
    }
}

pub(crate) fn register(number: u32, service: &str) -> Command {
    let service = Some(instance(service));
    Command::from(Registration { service, ..Registration::new(node(number)) })
}

pub(crate) fn register_with_meta(number: u32, service: &str, text: &str) -> Command {
    let mut command = register(number, service);
    if let Command::Register(registration) = &mut command {
        registration.node.meta = [("text".into(), text.into())].into_iter().collect();
    }
    command
}

pub(crate) fn put_key(key: &str, value: impl Into<Vec<u8>>) -> Command {
    let key = KvKey::new(key).unwrap();
    let value = KvValue::from(value.into());
    let put = KvPut { key, value, flags: 0, mode: KvPutMode::Always };
    Command::Kv(Box::new(KvChange::Put(put)))
}

pub(crate) fn session_id(number: u32) -> SessionId {
    SessionId::new(&format!("00000000-0000-0000-0000-{number:012}")).unwrap()
}

/// A session on the node of this number. Nothing ends it by itself.
pub(crate) fn session(id: SessionId, on: u32) -> Session {
    Session::new(id, node(on).name)
}

/// Creates a session with a time to live.
pub(crate) fn create_session(id: u32, on: u32) -> Command {
    let ttl = Some(Duration::from_secs(10));
    let ttl_text = "10s".into();
    change_sessions(SessionChange::Create(Session { ttl, ttl_text, ..session(session_id(id), on) }))
}

pub(crate) fn change_sessions(change: SessionChange) -> Command {
    Command::Session(Box::new(change))
}

pub(crate) fn orphan_check() -> Command {
    let check = Check {
        service_id: Some(instance_id("nobody")),
        kind: "ttl".into(),
        ..Check::new(CheckId::new("alive").unwrap(), "alive", HealthStatus::Passing)
    };
    Command::from(Registration { checks: vec![check], ..Registration::new(node(1)) })
}

pub(crate) fn deregister(number: u32) -> Command {
    Command::Deregister(Deregistration { node: node(number).name, target: DeregistrationTarget::Node })
}

pub(crate) async fn eventually(description: &str, condition: impl Fn() -> bool) {
    let deadline = tokio::time::Instant::now() + Duration::from_secs(20);
    while !condition() {
        assert!(tokio::time::Instant::now() < deadline, "timed out waiting for: {description}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}
