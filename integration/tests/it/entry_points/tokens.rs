//! ACL operations away from the server that has the newest state: at a follower, and in a secondary datacenter.

use std::net::SocketAddr;

use serde_json::{Value, json};
use tribune_integration::{
    ClusterSettings, Federation, FederationSettings, Member, NodeSettings, Request, Response, TestCluster, eventually,
    long_election_timeout,
};

use crate::LIMIT;
use crate::consul::logins::{KEY, PROOF};

/// How often a write at the leader is followed by a request to a follower, which may not have applied it yet.
const ROUNDS: usize = 20;

fn configuration() -> Value {
    let mut configuration = long_election_timeout();
    configuration["acl"] = NodeSettings::with_access_control().configuration["acl"].clone();
    configuration["primary_datacenter"] = json!("dc1");
    configuration
}

fn send(to: SocketAddr, request: Request, token: &str) -> Response {
    request.header("X-Consul-Token", token).send(to).unwrap()
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn a_logout_in_a_secondary_datacenter_ends_a_global_token() {
    let members = vec![Member::new("dc1", 1, 0), Member::new("dc2", 1, 0)];
    let settings = FederationSettings { configuration: configuration(), ..FederationSettings::linked(members) };
    let federation = Federation::start_with(settings).unwrap();
    let primary = federation.dc(0).node(0);
    let secondary = federation.dc(1).node(0);
    let config = json!({"JWTValidationPubKeys": [KEY.replace(r"\n", "\n")], "BoundAudiences": ["tribune"]});
    let method = json!({"Name": "j", "Type": "jwt", "TokenLocality": "global", "Config": config});
    primary.put("/v1/acl/auth-method", &method).unwrap();
    primary.put("/v1/acl/binding-rule", &json!({"AuthMethod": "j", "BindType": "service", "BindName": "web"})).unwrap();

    let login =
        Request::new("POST", "/v1/acl/login").body(json!({"AuthMethod": "j", "BearerToken": PROOF}).to_string());
    let token = login.send(primary.http()).unwrap().json().unwrap();
    let token = token["SecretID"].as_str().unwrap();
    let read_self = |at: SocketAddr| send(at, Request::new("GET", "/v1/acl/token/self"), token).status;
    eventually("the token is replicated", LIMIT, || Ok(read_self(secondary.http()) == 200)).unwrap();

    assert_eq!(send(secondary.http(), Request::new("POST", "/v1/acl/logout"), token).text(), "true");
    assert_eq!(read_self(primary.http()), 403);
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn a_follower_authorizes_a_write_by_the_acknowledged_state() {
    let settings = ClusterSettings { configuration: configuration(), ..ClusterSettings::default() };
    let cluster = TestCluster::start_with(settings).unwrap();
    let (leader, followers) = cluster.roles().unwrap();
    let token = cluster.node(leader).token("web", r#"service "web" { policy = "write" }"#).unwrap();
    // The token may remove an instance only because the catalog says that it belongs to `web`.
    for round in 0..ROUNDS {
        let id = format!("instance-{round}");
        let instance = json!({"Node": "n1", "Address": "10.0.0.1", "Service": {"ID": id, "Service": "web"}});
        cluster.node(leader).put("/v1/catalog/register", &instance).unwrap();
        let (path, body) = match round % 2 {
            0 => (
                "/v1/txn",
                json!([{"Service": {"Verb": "delete", "Node": "n1", "Service": {"ID": id, "Service": "web"}}}]),
            ),
            _ => ("/v1/catalog/deregister", json!({"Node": "n1", "ServiceID": id})),
        };
        let response = send(cluster.http(followers[0]), Request::new("PUT", path).body(body.to_string()), &token);
        assert_eq!(response.status, 200, "{path}: {}", response.text());
    }
}

#[test]
#[ignore = "slow; run .ci/run"]
fn a_service_is_denied_only_if_its_rules_hide_it_in_every_datacenter_that_is_read() {
    let members = vec![Member::new("dc1", 1, 0), Member::new("dc2", 1, 0)];
    let settings = FederationSettings { configuration: configuration(), ..FederationSettings::linked(members) };
    let federation = Federation::start_with(settings).unwrap();
    let primary = federation.dc(0).node(0);
    let secondary = federation.dc(1).node(0);
    let instance = json!({"Node": "n1", "Address": "10.0.0.1", "Service": {"Service": "web"}});
    primary.put("/v1/catalog/register", &instance).unwrap();
    let rules = r#"service "web" { policy = "read" } node_prefix "" { policy = "read" }"#;
    primary.put("/v1/acl/policy", &json!({"Name": "web", "Rules": rules, "Datacenters": ["dc1"]})).unwrap();
    let token = primary.put("/v1/acl/token", &json!({"Policies": [{"Name": "web"}]})).unwrap().json().unwrap();
    let token = token["SecretID"].as_str().unwrap();

    let expect = |target: &str, status: u16, text: &str| {
        eventually(&format!("{target} has {text}"), LIMIT, || {
            let response = send(secondary.http(), Request::new("GET", &format!("/v1/health/service/{target}")), token);
            Ok(response.status == status && response.text().contains(text))
        })
        .unwrap();
    };
    expect("web?dc=_all", 200, "n1");
    expect("web", 403, "'service:read' on \"web\"");
    expect("db?dc=_all", 403, "'service:read' on \"db\"");
    expect("db?dc=dc1", 403, "'service:read' on \"db\"");

    // A service that is not exported must look like one that does not exist.
    primary.put("/v1/tribune/restrictions/dc2", &json!({})).unwrap();
    for mode in ["", "&stale", "&cached"] {
        expect(&format!("web?dc=dc1{mode}"), 200, "[]");
        expect(&format!("db?dc=dc1{mode}"), 403, "'service:read' on \"db\"");
    }
}
