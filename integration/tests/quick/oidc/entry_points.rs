//! Sign-ins away from the primary's leader: at followers, and in secondary and restricted datacenters.

use std::net::SocketAddr;

use serde_json::{Value, json};
use tribune_integration::oidc_provider::MockProvider;
use tribune_integration::{ClusterSettings, Federation, FederationSettings, Member, Request, TestCluster, eventually};

use super::{
    CALLBACK, METHODS, REDIRECT, assert_refused, auth_url, define, granted, log_out, post, read_self, request_url,
    sign_in, visit, with_token,
};
use crate::LIMIT;
use crate::fixtures::entry_tokens::configuration;
use crate::fixtures::federation::start;

fn methods(at: SocketAddr) -> Value {
    granted(&with_token(at, Request::new("GET", METHODS), "anonymous"))
}

fn local_method(provider: &MockProvider, name: &str) -> Value {
    let mut method = provider.method(name, &[REDIRECT]);
    method["TokenLocality"] = json!("local");
    method
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn any_server_finishes_a_sign_in_and_none_does_twice() {
    let settings = ClusterSettings { configuration: configuration(), ..ClusterSettings::default() };
    let cluster = TestCluster::start_with(settings).unwrap();
    let (leader, followers) = cluster.roles().unwrap();
    let provider = MockProvider::start().unwrap();
    define(cluster.node(leader), &provider.method("company", &[REDIRECT]));

    let url = auth_url(cluster.http(followers[0]), "company");
    let token = granted(&post(cluster.http(followers[1]), CALLBACK, &visit(&provider, "company", &url)));
    log_out(cluster.http(followers[1]), &token);
    for server in cluster.servers() {
        assert_refused(&post(cluster.http(server), CALLBACK, &visit(&provider, "company", &url)), 403, "been used");
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn the_method_of_the_primary_serves_a_client_agent_of_a_secondary() {
    let mut federation = start(vec![Member::new("dc1", 1, 0), Member::new("dc2", 1, 1)]);
    let primary = federation.dc(0).http(0);
    let agent = federation.dc(1).http(1);
    let provider = MockProvider::start().unwrap();
    define(federation.dc(0).node(0), &provider.method("company", &[REDIRECT]));
    define(federation.dc(0).node(0), &local_method(&provider, "only-dc1"));
    let misplaced = federation.dc(1).node(0).put("/v1/acl/auth-method", &provider.method("company", &[REDIRECT]));
    assert!(misplaced.unwrap_err().to_string().contains("define the method once in dc1"));

    let listed = json!({"Name": "company", "DisplayName": "", "RedirectURIs": [REDIRECT]});
    assert_eq!(methods(agent), json!({"Methods": [listed]}));
    assert_refused(&request_url(agent, "only-dc1", REDIRECT), 400, "no auth method of type oidc");
    let token = granted(&sign_in(agent, &provider, "company"));
    granted(&read_self(agent, &token));
    granted(&read_self(primary, &token));
    log_out(agent, &token);
    assert_eq!((read_self(agent, &token).status, read_self(primary, &token).status), (403, 403));

    let token = granted(&sign_in(agent, &provider, "company"));
    define(federation.dc(1).node(0), &local_method(&provider, "only-dc2"));
    federation.dc_mut(0).kill(0).unwrap();
    granted(&read_self(agent, &token));
    assert_eq!(granted(&sign_in(agent, &provider, "only-dc2"))["Local"], true);
    let list = methods(agent);
    assert!(list["Methods"][0]["Name"] == "only-dc2" && list["PrimaryError"].is_string(), "{list}");
    assert_refused(&request_url(agent, "company", REDIRECT), 500, "cannot sign in through the primary datacenter dc1");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn a_restricted_datacenter_gets_no_global_token() {
    let members = vec![Member::new("dc1", 1, 0), Member { is_restricted: true, ..Member::new("edge", 1, 0) }];
    let federation = Federation::invite(&FederationSettings::linked(members)).unwrap();
    let edge = federation.dc(1).http(0);
    let provider = MockProvider::start().unwrap();
    let management = federation.dc(0).management_token().unwrap();
    let set_default = Request::new("PUT", "/v1/agent/token/default").body(json!({"Token": management}).to_string());
    assert_eq!(with_token(federation.dc(0).http(0), set_default, &management).status, 200);
    define(federation.dc(0).node(0), &provider.method("company", &[REDIRECT]));

    eventually("the primary refuses", LIMIT, || Ok(request_url(edge, "company", REDIRECT).status == 403)).unwrap();
    let list = methods(edge);
    assert!(list["Methods"] == json!([]) && list["PrimaryError"].is_string(), "{list}");
    assert_refused(&request_url(edge, "company", REDIRECT), 403, "restricted");
    let callback = visit(&provider, "company", &auth_url(federation.dc(0).http(0), "company"));
    assert_refused(&post(edge, CALLBACK, &callback), 403, "restricted");
    assert_refused(&post(edge, &format!("{CALLBACK}?dc=dc1"), &callback), 403, "restricted");
}
