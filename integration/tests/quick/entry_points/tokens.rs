//! ACL operations away from the server that has the newest state: at a follower, and in a secondary datacenter.

use std::net::SocketAddr;

use serde_json::json;
use tribune_integration::{ClusterSettings, Federation, FederationSettings, Member, Request, TestCluster, eventually};

use crate::LIMIT;
use crate::fixtures::entry_tokens::{configuration, send};
use crate::fixtures::jwt::{KEY, PROOF};

/// How often a write at the leader is followed by a request to a follower, which may not have applied it yet.
const ROUNDS: usize = 20;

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
