//! A request that is authorized, then waits, and is executed after its token was deleted or restricted.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};

use serde_json::{Value, json};
use tribune_integration::{
    ClusterSettings, Federation, FederationSettings, Member, NodeSettings, Request, Response, TestCluster, TestNode,
    eventually, long_election_timeout,
};

use crate::LIMIT;

/// A request of which only the head has been sent.
struct HeldRequest {
    connection: TcpStream,
    body: &'static str,
}

impl HeldRequest {
    fn send_head(to: SocketAddr, line: &str, token: &str, body: &'static str, more_headers: &str) -> Self {
        let mut connection = TcpStream::connect(to).unwrap();
        connection.set_read_timeout(Some(LIMIT)).unwrap();
        let head = format!(
            "{line} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nX-Consul-Token: {token}\r\n\
             Content-Length: {}\r\n{more_headers}\r\n",
            body.len()
        );
        connection.write_all(head.as_bytes()).unwrap();
        Self { connection, body }
    }

    /// Returns once the agent has accepted the headers and requested the body.
    fn begin(to: SocketAddr, line: &str, token: &str, body: &'static str) -> Self {
        let mut request = Self::send_head(to, line, token, body, "Expect: 100-continue\r\n");
        let mut interim = *b"HTTP/1.1 100 Continue\r\n\r\n";
        request.connection.read_exact(&mut interim).unwrap();
        assert!(interim.starts_with(b"HTTP/1.1 100"), "{line}: {}", String::from_utf8_lossy(&interim));
        request
    }

    fn finish(mut self) -> Response {
        self.connection.write_all(self.body.as_bytes()).unwrap();
        let mut received = Vec::new();
        self.connection.read_to_end(&mut received).unwrap();
        Response::parse(&received).unwrap()
    }
}

/// Creates a management token, and returns its path and its secret.
fn create_manager(node: &TestNode, is_local: bool) -> (String, String) {
    let body = json!({"Policies": [{"Name": "global-management"}], "Local": is_local});
    let token = node.put("/v1/acl/token", &body).unwrap().json().unwrap();
    (format!("/v1/acl/token/{}", token["AccessorID"].as_str().unwrap()), token["SecretID"].as_str().unwrap().to_owned())
}

fn delete(node: &TestNode, path: &str) {
    assert_eq!(Request::new("DELETE", path).send(node.http()).unwrap().status, 200);
}

fn configuration() -> Value {
    let mut configuration = long_election_timeout();
    configuration["acl"] = NodeSettings::with_access_control().configuration["acl"].clone();
    configuration["acl"]["tokens"]["replication"] = configuration["acl"]["tokens"]["default"].clone();
    configuration["primary_datacenter"] = json!("dc1");
    configuration
}

#[test]
fn a_request_is_authorized_again_when_its_body_has_arrived() {
    let node = TestNode::start_with(NodeSettings::with_access_control()).unwrap();
    node.put("/v1/kv/a", &json!(1)).unwrap();
    let requests = [
        ("PUT /v1/acl/token", r#"{"Policies": [{"Name": "global-management"}]}"#),
        ("GET /v1/snapshot", "x"),
        ("GET /v1/kv/a", "x"),
        ("PUT /v1/kv/a", "2"),
        ("PUT /v1/agent/service/register", r#"{"Name": "web"}"#),
        ("PUT /v1/event/fire/deploy", "x"),
        ("PUT /v1/agent/token/default", r#"{"Token": "x"}"#),
    ];
    for is_deleted in [true, false] {
        let (path, secret) = create_manager(&node, false);
        let held = requests.map(|(line, body)| (line, HeldRequest::begin(node.http(), line, &secret, body)));
        if is_deleted {
            delete(&node, &path);
        } else {
            drop(node.put(&path, &json!({"Policies": []})).unwrap());
        }
        for (line, request) in held {
            assert_eq!(request.finish().status, 403, "{line}, token deleted: {is_deleted}");
        }
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn a_deleted_local_token_does_not_count_as_global() {
    let members = vec![Member::new("dc1", 1, 0), Member::new("dc2", 1, 0)];
    let configuration = configuration();
    let management = configuration["acl"]["tokens"]["default"].as_str().unwrap().to_owned();
    let settings = FederationSettings { configuration, linked: false, ..FederationSettings::linked(members) };
    let federation = Federation::start_with(settings).unwrap();
    let secondary = federation.dc(1).node(0);
    let (path, secret) = create_manager(secondary, true);
    let request = HeldRequest::begin(secondary.http(), "GET /v1/acl/tokens", &secret, "x");
    delete(secondary, &path);
    let response = request.finish();
    assert!(!response.text().contains(&management), "the management secret was returned");
    assert_eq!(response.status, 403);
}

/// The follower finds the requests and the deletion at the same time, and authorizes many requests first.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn a_lagging_follower_does_not_serve_a_deleted_token() {
    let settings = ClusterSettings { configuration: configuration(), ..ClusterSettings::default() };
    let cluster = TestCluster::start_with(settings).unwrap();
    let (leader, followers) = cluster.roles().unwrap();
    let leader = cluster.node(leader);
    let follower = followers[0];
    let (path, secret) = create_manager(leader, false);
    let read_self = Request::new("GET", "/v1/acl/token/self?stale").header("X-Consul-Token", &secret);
    eventually("the follower has the token", LIMIT, || Ok(read_self.send(cluster.http(follower))?.status == 200))
        .unwrap();

    cluster.pause(follower).unwrap();
    delete(leader, &path);
    leader.put("/v1/kv/written-later", &json!(1)).unwrap();
    let lines = ["PUT /v1/kv/taken", "GET /v1/kv/written-later", "GET /v1/snapshot", "GET /v1/kv/?keys"];
    let send = |line| (line, HeldRequest::send_head(cluster.http(follower), line, &secret, "", ""));
    let held: Vec<_> = lines.repeat(8).into_iter().map(send).collect();
    cluster.resume(follower).unwrap();
    for (line, request) in held {
        assert_ne!(request.finish().status, 200, "{line}");
    }
    assert_eq!(leader.get("/v1/kv/taken").unwrap().status, 404);
}
