//! Tests of `/v1/operator/…` on a server with mocked peers.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use http::{Request, Response, StatusCode};
use serde_json::{Value, json};
use tribune_api::coordinate::CoordinateEntry;
use tribune_api::kv_replication::KvCopyBody;
use tribune_api::operator::{KeyringPool, RaftConfigurationBody, RaftServerBody};
use tribune_api::servers::{DiskUsageBody, ServerBody, ServersBody};
use tribune_core::acl::{AclReplicationStatus, InvitedRole};
use tribune_core::autopilot::{AutopilotReport, ServerHealth};
use tribune_core::coordinate::Coordinate;
use tribune_core::federation::{
    DatacenterEntry, DatacenterStatus, DatacenterTrust, FederationStatus, LinkState, RemoteCatalogs,
};
use tribune_core::kv_replication::{KvCopyFailure, KvOrigin};
use tribune_core::membership::Liveness;
use tribune_core::{Authority, DatacenterName, Index, KvKey, NodeName, Timestamp};
use tribune_http::{ForwardedCall, InvitationEndpoint, KeyringCommand, OperationError, ServerOperations};

use crate::node::TestNode;

/// Two fake servers that record their calls: `s1`, which receives the requests and leads by default, and `s2`.
#[derive(Default)]
pub(crate) struct Others {
    pub(crate) follows: AtomicBool,
    /// The results of the next calls to the leader, in reverse order.
    pub(crate) leader_failures: Mutex<Vec<Result<Response<Bytes>, OperationError>>>,
    pub(crate) is_unhealthy: AtomicBool,
    pub(crate) done: Mutex<Vec<String>>,
    /// The name, distance and response of each remote datacenter.
    pub(crate) datacenters: Mutex<Vec<(String, Duration, &'static str)>>,
    /// The services of other datacenters, if the server can federate.
    pub(crate) catalogs: Mutex<Option<Arc<dyn RemoteCatalogs>>>,
    /// The bootstrap reset index on disk.
    pub(crate) bootstrap_reset: Mutex<Option<Index>>,
    /// The datacenters with a direct link.
    pub(crate) reachable: Mutex<Vec<DatacenterEntry>>,
    pub(crate) newer_acls: Mutex<Vec<String>>,
    pub(crate) on_consul: Mutex<Vec<DatacenterName>>,
    pub(crate) awaits_setup: AtomicBool,
    pub(crate) lacks_ca: AtomicBool,
    pub(crate) sync_requested: tokio::sync::Notify,
}

impl Others {
    fn note(&self, call: String) {
        self.done.lock().unwrap().push(call);
    }

    /// Returns the calls recorded since the last check.
    pub(crate) fn take_calls(&self) -> Vec<String> {
        std::mem::take(&mut *self.done.lock().unwrap())
    }
}

fn server(id: &str, is_leader: bool) -> ServerHealth {
    ServerHealth {
        id: id.into(),
        name: format!("node-{id}").into(),
        address: format!("10.0.0.{}:8300", &id[1..]).into(),
        version: "1.8.7".into(),
        release: "0.1.0".into(),
        liveness: Some(Liveness::Alive),
        leader: is_leader,
        vitals: Default::default(),
        voter: true,
        read_replica: false,
        last_contact: Some(Duration::from_millis(if is_leader { 0 } else { 35 })),
        last_term: 4,
        last_index: Index(99),
        healthy: true,
        stable_since: Timestamp(1_795_618_884_135),
    }
}

impl ServerOperations for Others {
    fn recent_clients(&self, _: Option<&tribune_core::FoldedName>) -> Vec<tribune_api::clients::RequestedServiceBody> {
        Vec::new()
    }

    fn list_callers<'a>(
        &'a self,
        _: &'a tribune_core::FoldedName,
        _: std::time::Duration,
    ) -> BoxFuture<'a, tribune_api::callers::CallersBody> {
        Box::pin(async { tribune_api::callers::CallersBody::default() })
    }

    fn is_leader(&self) -> bool {
        !self.follows.load(Ordering::Relaxed)
    }

    fn forward_to_leader(&self, call: ForwardedCall) -> BoxFuture<'_, Result<Response<Bytes>, OperationError>> {
        Box::pin(async move {
            self.note(format!("{} {} {}", call.method, call.path_and_query, call.headers.len()));
            let failure = self.leader_failures.lock().unwrap().pop();
            if let Some(failure) = failure {
                return failure;
            }
            let response = Response::builder()
                .status(StatusCode::TOO_MANY_REQUESTS)
                .header(http::header::CONTENT_TYPE, "application/json")
                .header(http::header::CONTENT_LENGTH, "12345");
            Ok(response.body(Bytes::from("[\"from afar\"]")).unwrap())
        })
    }

    fn query_other_servers(
        &self,
        call: ForwardedCall,
        _: Duration,
    ) -> BoxFuture<'_, Vec<(String, Result<Response<Bytes>, OperationError>)>> {
        Box::pin(async move {
            self.note(format!("all: {} {}", call.method, call.path_and_query));
            vec![("node-s2".to_owned(), Err(OperationError::Failed("down".to_owned())))]
        })
    }

    fn list_servers(&self, _: &Authority) -> ServersBody {
        let server = |name: &str| ServerBody { name: name.to_owned(), ..ServerBody::default() };
        ServersBody { servers: vec![server("node-s1"), server("node-s2")], ..ServersBody::default() }
    }

    fn disk_usage(&self) -> BoxFuture<'_, Option<(String, DiskUsageBody)>> {
        Box::pin(async move { Some(("node-s1".to_owned(), DiskUsageBody::default())) })
    }

    fn has_agent(&self, _: &NodeName) -> bool {
        false
    }

    fn request_full_sync<'a>(&'a self, _: &'a NodeName) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            self.sync_requested.notify_one();
        })
    }

    fn forward_to_datacenter<'a>(
        &'a self,
        datacenter: &'a DatacenterName,
        call: ForwardedCall,
    ) -> BoxFuture<'a, Result<Response<Bytes>, OperationError>> {
        Box::pin(async move {
            self.note(format!("{datacenter}: {} {}", call.method, call.path_and_query));
            let known = self.datacenters.lock().unwrap();
            let Some((_, _, body)) = known.iter().find(|(name, ..)| *name == datacenter.as_str()) else {
                return Err(OperationError::Failed("No path to datacenter".to_owned()));
            };
            Ok(Response::new(Bytes::from(*body)))
        })
    }

    fn remote_catalogs(&self) -> Option<Arc<dyn RemoteCatalogs>> {
        self.catalogs.lock().unwrap().clone()
    }

    fn federation_status(&self, _: bool) -> BoxFuture<'_, FederationStatus> {
        Box::pin(async move {
            let local = DatacenterStatus {
                entry: DatacenterEntry::new(DatacenterName::new("dc1").unwrap()),
                state: LinkState::Local,
                trust: DatacenterTrust::Trusted,
                since: Timestamp(0),
                reason: String::new(),
                conflict: None,
                round_trip: None,
                cache_age: None,
            };
            let direct = |entry| DatacenterStatus { entry, state: LinkState::Direct, ..local.clone() };
            let mut datacenters = vec![local.clone()];
            datacenters.extend(self.reachable.lock().unwrap().iter().cloned().map(direct));
            FederationStatus { datacenters, ..FederationStatus::default() }
        })
    }

    fn acl_replication(&self) -> Option<AclReplicationStatus> {
        None
    }

    fn sync_acl_replica(&self) -> BoxFuture<'_, bool> {
        Box::pin(async move { true })
    }

    fn find_objections_to_primary<'a>(
        &'a self,
        _: &'a DatacenterName,
    ) -> BoxFuture<'a, Result<Vec<String>, OperationError>> {
        Box::pin(async move { Ok(self.newer_acls.lock().unwrap().clone()) })
    }

    fn list_kv_copies(&self) -> Vec<KvCopyBody> {
        Vec::new()
    }

    fn fetch_kv_origin<'a>(
        &'a self,
        _: &'a DatacenterName,
        _: &'a KvKey,
    ) -> BoxFuture<'a, Result<KvOrigin, KvCopyFailure>> {
        Box::pin(async { Err(KvCopyFailure::NotFederated) })
    }

    fn raft_membership(&self) -> RaftConfigurationBody {
        let server = |id: &str, leader: bool| RaftServerBody {
            id: id.to_owned(),
            node: if leader { format!("node-{id}") } else { "(unknown)".to_owned() },
            protocol_version: "3".to_owned(),
            address: format!("10.0.0.{}:8300", &id[1..]),
            leader,
            voter: leader,
            last_index: leader.then_some(99),
        };
        RaftConfigurationBody { servers: vec![server("s1", true), server("s2", false)], index: 7 }
    }

    fn remove_peer<'a>(&'a self, id: &'a str) -> BoxFuture<'a, Result<(), OperationError>> {
        Box::pin(async move {
            self.note(format!("remove {id}"));
            Ok(())
        })
    }

    fn transfer_leader<'a>(&'a self, to: Option<&'a str>) -> BoxFuture<'a, Result<(), OperationError>> {
        Box::pin(async move {
            self.note(format!("transfer to {to:?}"));
            Ok(())
        })
    }

    fn autopilot_report(&self) -> Option<AutopilotReport> {
        let is_unhealthy = self.is_unhealthy.load(Ordering::Relaxed);
        let mut second = server("s2", false);
        if is_unhealthy {
            second = ServerHealth { healthy: false, liveness: None, last_contact: None, ..second };
        }
        let servers = vec![server("s1", true), second];
        Some(AutopilotReport { healthy: !is_unhealthy, failure_tolerance: 0, leader: "s1".into(), servers })
    }

    fn invitation_endpoint(&self, _: &InvitedRole) -> Result<InvitationEndpoint, OperationError> {
        if self.lacks_ca.load(Ordering::Relaxed) {
            return Err(OperationError::BadRequest("no CA".to_owned()));
        }
        let addresses = vec!["10.0.0.1:8300".to_owned()];
        Ok(InvitationEndpoint { domain: "consul".to_owned(), addresses, ca_hash: [7; 32] })
    }

    fn consul_datacenters(&self) -> Vec<DatacenterName> {
        self.on_consul.lock().unwrap().clone()
    }

    fn awaits_setup(&self) -> bool {
        self.awaits_setup.load(Ordering::Relaxed)
    }

    fn bootstrap_reset(&self) -> BoxFuture<'_, Option<Index>> {
        Box::pin(async move { *self.bootstrap_reset.lock().unwrap() })
    }

    fn remove_bootstrap_reset(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            *self.bootstrap_reset.lock().unwrap() = None;
        })
    }

    fn run_keyring_command<'a>(
        &'a self,
        operation: &'a KeyringCommand,
    ) -> BoxFuture<'a, Result<Vec<KeyringPool>, OperationError>> {
        Box::pin(async move {
            self.note(format!("{operation:?}"));
            let keys = BTreeMap::from([("a2V5".to_owned(), 2)]);
            let pool = KeyringPool { datacenter: "dc1".to_owned(), keys, num_nodes: 2, ..KeyringPool::default() };
            Ok(vec![KeyringPool { wan: true, ..pool.clone() }, pool])
        })
    }

    fn server_coordinates(&self) -> Vec<(DatacenterName, CoordinateEntry)> {
        let near = Coordinate::unknown();
        let far = Coordinate::at_distance(Duration::from_millis(80));
        [("dc1", "s1", near), ("dc2", "t1", far), ("dc1", "s2", near)]
            .map(|(datacenter, node, coordinate)| {
                let entry =
                    CoordinateEntry { node: node.to_owned(), coord: (&coordinate).into(), ..Default::default() };
                (DatacenterName::new(datacenter).unwrap(), entry)
            })
            .to_vec()
    }
}

async fn start() -> (TestNode, Arc<Others>) {
    let node = TestNode::start().await;
    let others = Arc::clone(&node.others);
    (node, others)
}

#[tokio::test]
async fn raft_configuration_is_listed_and_changed() {
    let (node, others) = start().await;
    let response = node.get("/v1/operator/raft/configuration").await;
    assert_eq!(
        response.json(),
        json!({"Servers": [
            {"ID": "s1", "Node": "node-s1", "Address": "10.0.0.1:8300", "Leader": true, "ProtocolVersion": "3",
             "Voter": true, "LastIndex": 99},
            {"ID": "s2", "Node": "(unknown)", "Address": "10.0.0.2:8300", "Leader": false,
             "ProtocolVersion": "3", "Voter": false},
        ], "Index": 7})
    );
    assert!(!response.headers.contains_key("x-consul-index"));

    let delete = async |query: &str| node.request(Request::delete(format!("/v1/operator/raft/peer{query}")), "").await;
    let neither = "Must specify either ?id with the server's ID or ?address with IP:port of peer to remove";
    assert_eq!(delete("").await.status_and_text(), (400, neither));
    assert_eq!(delete("?id=a&address=b").await.status_and_text(), (400, "Must specify only one of ?id or ?address"));
    assert_eq!(delete("?id=x").await.status_and_text(), (500, "id \"x\" was not found in the Raft configuration"));
    assert_eq!(
        delete("?address=1.2.3.4:5").await.status_and_text(),
        (500, "address \"1.2.3.4:5\" was not found in the Raft configuration")
    );
    assert_eq!(delete("?address=10.0.0.2:8300").await.status_and_text(), (200, ""));
    assert_eq!(delete("?id=s2").await.status_and_text(), (200, ""));

    let transfer = "/v1/operator/raft/transfer-leader";
    assert_eq!(node.request(Request::post(transfer), "").await.status_and_text(), (200, "{\"Success\":true}"));
    assert_eq!(node.request(Request::post(format!("{transfer}?id=s2")), "").await.status, 200);
    assert_eq!(node.request(Request::post(format!("{transfer}?id=s9")), "").await.status, 500);
    assert_eq!(others.take_calls(), ["remove s2", "remove s2", "transfer to None", "transfer to Some(\"s2\")"]);
}

#[tokio::test]
async fn follower_forwards_to_the_leader_once() {
    let (node, others) = start().await;
    others.follows.store(true, Ordering::Relaxed);
    let request = Request::get("/v1/operator/autopilot/health?pretty&dc=dc%201").header("x-consul-token", "t");
    let response = node.request(request, "").await;
    assert_eq!(response.status_and_text(), (429, "[\"from afar\"]"));
    assert_eq!(response.headers["content-type"], "application/json");
    assert_eq!(response.headers["content-length"], "13", "the length is not copied from the leader's response");
    assert_eq!(others.take_calls(), ["GET /v1/operator/autopilot/health?pretty=&dc=dc%201 2"]);
    let sent_on = Request::delete("/v1/operator/raft/peer?id=s2").header("x-tribune-for-leader", "1");
    assert_eq!(node.request(sent_on, "").await.status_and_text(), (500, "No cluster leader"));
    assert_eq!(node.get("/v1/operator/raft/configuration?stale").await.status, 200);
    assert_eq!(others.take_calls(), Vec::<String>::new());
}

#[tokio::test]
async fn raft_requests_outlast_an_election_but_status_requests_do_not() {
    let (node, others) = start().await;
    others.follows.store(true, Ordering::Relaxed);
    for (request, body) in [
        (Request::get("/v1/operator/raft/configuration"), "[\"from afar\"]"),
        (Request::delete("/v1/operator/raft/peer?id=s2"), "[\"from afar\"]"),
        (Request::post("/v1/operator/raft/transfer-leader"), "[\"from afar\"]"),
        (Request::get("/v1/operator/autopilot/health"), "No cluster leader"),
    ] {
        let former_leader = Response::builder().status(500).body(Bytes::from("No cluster leader")).unwrap();
        let dead_leader = OperationError::NoLeader("connection refused".to_owned());
        *others.leader_failures.lock().unwrap() =
            vec![Ok(tribune_net::mark_leaderless(former_leader)), Err(dead_leader)];
        assert_eq!(node.request(request, "").await.status_and_text().1, body);
    }
}

#[tokio::test]
async fn the_text_of_a_response_does_not_cause_a_retry() {
    let (node, others) = start().await;
    others.follows.store(true, Ordering::Relaxed);
    let unmarked = Response::builder().status(500).body(Bytes::from("No cluster leader")).unwrap();
    others.leader_failures.lock().unwrap().push(Ok(unmarked));
    let response = node.request(Request::post("/v1/operator/raft/transfer-leader"), "").await;
    assert_eq!(response.status_and_text(), (500, "No cluster leader"));
    assert_eq!(others.take_calls().len(), 1);
}

#[tokio::test]
async fn a_call_to_the_leader_with_an_unknown_outcome_is_not_retried() {
    let (node, others) = start().await;
    others.follows.store(true, Ordering::Relaxed);
    others.leader_failures.lock().unwrap().push(Err(OperationError::Failed("outcome unknown".to_owned())));
    let response = node.request(Request::post("/v1/operator/raft/transfer-leader"), "").await;
    assert_eq!(response.status_and_text(), (500, "outcome unknown"));
}

#[tokio::test]
async fn autopilot_health_lists_servers() {
    let (node, others) = start().await;
    let response = node.get("/v1/operator/autopilot/health").await;
    let health = response.json();
    assert_eq!((health["Healthy"].clone(), health["FailureTolerance"].clone()), (json!(true), json!(0)));
    assert_eq!(
        health["Servers"][1],
        json!({"ID": "s2", "Name": "node-s2", "Address": "10.0.0.2:8300", "SerfStatus": "alive",
               "Version": "1.8.7", "Leader": false, "LastContact": "35ms", "LastTerm": 4, "LastIndex": 99,
               "Healthy": true, "Voter": true, "StableSince": "2026-11-25T15:01:24Z"})
    );

    others.is_unhealthy.store(true, Ordering::Relaxed);
    let response = node.get("/v1/operator/autopilot/health").await;
    assert_eq!(response.status, 429);

    let second = &serde_json::from_slice::<Value>(&response.body).unwrap()["Servers"][1];
    assert_eq!((&second["SerfStatus"], &second["LastContact"]), (&json!("none"), &json!("-1ns")));
    let state = node.get("/v1/operator/autopilot/state").await.json();
    assert_eq!(state["Voters"], json!(["s1", "s2"]));
    assert_eq!(state["Leader"], json!("s1"));
    assert_eq!(state["Servers"]["s1"]["Status"], json!("leader"));
    assert_eq!(state["Servers"]["s2"]["NodeType"], json!("voter"));
}

#[tokio::test]
async fn autopilot_configuration_is_stored_in_the_log() {
    let (node, _) = start().await;
    let path = "/v1/operator/autopilot/configuration";
    assert_eq!(node.get(path).await.status_and_text(), (500, "autopilot config not initialized yet"));
    let body = r#"{"CleanupDeadServers":true,"LastContactThreshold":"300ms","MaxTrailingLogs":200}"#;
    assert_eq!(node.put(path, body).await.status_and_text(), (200, "true"));

    let shown = node.get(path).await.json();
    assert_eq!((&shown["LastContactThreshold"], &shown["MaxTrailingLogs"]), (&json!("300ms"), &json!(200)));
    assert_eq!(shown["ServerStabilizationTime"], json!("10s"));
    let index = shown["ModifyIndex"].as_u64().unwrap();
    assert_eq!(node.put(&format!("{path}?cas={}", index + 1), "{}").await.status_and_text(), (200, "false"));
    assert_eq!(node.put(&format!("{path}?cas={index}"), "{}").await.status_and_text(), (200, "true"));
    assert_eq!(node.get(path).await.json()["MaxTrailingLogs"], json!(250));

    for (query, body, text) in [
        ("?cas=x", "{}", "Error parsing cas value: strconv.ParseUint: parsing \"x\": invalid syntax"),
        ("", "", "Error parsing autopilot config: EOF"),
        ("", r#"{"Foo":5}"#, "Error parsing autopilot config: json: unknown field \"Foo\""),
        ("", r#"{"LastContactThreshold":"x"}"#, "Error parsing autopilot config: time: invalid duration \"x\""),
    ] {
        let response = node.put(&format!("{path}{query}"), body).await;
        assert_eq!(response.status_and_text(), (400, text));
    }
}

#[tokio::test]
async fn keyring_is_listed_and_changed() {
    let (node, others) = start().await;
    let path = "/v1/operator/keyring";
    assert_eq!(
        node.get(&format!("{path}?relay-factor=3&local-only=false")).await.json()[0],
        json!({"WAN": true, "Datacenter": "dc1", "Segment": "", "Keys": {"a2V5": 2}, "PrimaryKeys": {},
               "NumNodes": 2})
    );

    let body = r#"{"Key":"a2V5"}"#;
    assert_eq!(node.request(Request::post(path), body).await.status_and_text(), (200, ""));
    assert_eq!(node.put(path, body).await.status_and_text(), (200, ""));
    assert_eq!(node.request(Request::delete(path), body).await.status_and_text(), (200, ""));
    assert_eq!(others.take_calls(), ["List", "Install(\"a2V5\")", "Use(\"a2V5\")", "Remove(\"a2V5\")"]);

    for (query, text) in [
        ("relay-factor=6", "Invalid relay-factor: Relay factor must be in range: [0, 5]"),
        ("relay-factor=x", "Error parsing relay factor: strconv.Atoi: parsing \"x\": invalid syntax"),
        ("local-only=x", "Error parsing local-only: strconv.ParseBool: parsing \"x\": invalid syntax"),
    ] {
        let response = node.get(&format!("{path}?{query}")).await;
        assert_eq!(response.status_and_text(), (400, text));
    }

    let refused = node.put(&format!("{path}?local-only=true"), body).await;
    assert!(refused.text().ends_with("local-only can only be set for list requests"));
    assert_eq!(node.put(path, "").await.status_and_text(), (400, "Request decode failed: EOF"));
}

#[tokio::test]
async fn failing_checks_are_listed_with_their_transition_time() {
    let (node, _) = start().await;
    for (name, tag, status) in [("a", "x", "passing"), ("b", "y", "critical"), ("c", "x", "warning")] {
        let body = json!({"Node": name, "Address": "10.0.0.1", "Service": {"Service": "web", "Tags": [tag]},
            "Checks": [{"CheckID": "c", "Status": status, "ServiceID": "web"}]});
        assert_eq!(node.put("/v1/catalog/register", &body.to_string()).await.status_and_text(), (200, "true"));
    }
    let failing = node.get("/v1/tribune/since").await.json();
    let names: Vec<_> = failing.as_array().unwrap().iter().map(|it| it["Node"].as_str().unwrap()).collect();
    assert_eq!(names, ["b", "c"], "the worst comes first");

    let mut services = node.get("/v1/tribune/services").await.json();
    assert!(services[0].as_object_mut().unwrap().remove("Since").is_some());
    assert_eq!(
        services,
        json!([{"Name": "web", "Tags": ["x", "y"], "Passing": 1, "Warning": 1, "Critical": 1, "Maintenance": 0}])
    );

    let nodes = node.get("/v1/tribune/nodes").await.json();
    let since = &nodes[1]["Since"];
    let (seconds, _) = failing[0]["Since"].as_str().unwrap().split_at("2026-12-20T10:00:00".len());
    assert!(since.as_str().is_some_and(|since| since.starts_with(seconds)), "{since}");
    let expected = json!({"Node": "b", "Address": "10.0.0.1", "Status": "critical", "Instances": 1, "Critical": 1,
        "External": true, "Since": since});
    assert_eq!((&nodes[0]["Since"], &nodes[1]), (&Value::Null, &expected));
}
