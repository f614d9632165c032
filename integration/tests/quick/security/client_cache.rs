//! ACL enforcement on a client agent's cached responses while its servers are down.

use hickory_proto::rr::RecordType;
use serde_json::json;
use tribune_integration::{ClusterSettings, DnsProbe, NodeSettings, Request, TestCluster, eventually};

use crate::LIMIT;

const READ_ALL: &str = r#"service_prefix "" { policy = "read" } node_prefix "" { policy = "read" } acl = "write""#;
const CACHED_READS: [&str; 2] = ["/v1/catalog/service/web", "/v1/health/service/web?cached"];
const SERVER: usize = 0;
const CLIENT: usize = 1;

fn start(down_policy: &str, token_ttl: &str) -> TestCluster {
    let mut configuration = NodeSettings::with_access_control().configuration;
    configuration["acl"]["down_policy"] = json!(down_policy);
    configuration["acl"]["token_ttl"] = json!(token_ttl);
    configuration["performance"] = json!({"rpc_hold_timeout": "300ms"});
    let settings = ClusterSettings { servers: 1, clients: 1, configuration, ..ClusterSettings::default() };
    let cluster = TestCluster::start_with(settings).unwrap();
    let instance = json!({"Node": "n1", "Address": "10.9.9.9", "Service": {"Service": "web"}});
    cluster.node(SERVER).put("/v1/catalog/register", &instance).unwrap();
    cluster
}

fn is_served(cluster: &TestCluster, target: &str, token: &str) -> bool {
    let request = Request::new("GET", target).header("X-Consul-Token", token);
    let response = request.header("Cache-Control", "stale-if-error=3600").send(cluster.http(CLIENT)).unwrap();
    response.text().contains("10.9.9.9")
}

/// Creates a token, and fills the client agent's cache with it.
fn warm_token(cluster: &TestCluster, policy: &str) -> String {
    let token = cluster.node(SERVER).token(policy, READ_ALL).unwrap();
    eventually("the reads succeed", LIMIT, || Ok(CACHED_READS.iter().all(|it| is_served(cluster, it, &token))))
        .unwrap();
    token
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn a_rejected_token_gets_no_cached_response() {
    let mut cluster = start("extend-cache", "1h");
    let valid = warm_token(&cluster, "valid");
    let deleted = warm_token(&cluster, "deleted");
    let own = Request::new("GET", "/v1/acl/token/self").header("X-Consul-Token", &deleted);
    let accessor = own.send(cluster.http(SERVER)).unwrap().json().unwrap()["AccessorID"].take();
    let path = format!("/v1/acl/token/{}", accessor.as_str().unwrap());
    assert_eq!(Request::new("DELETE", &path).send(cluster.http(SERVER)).unwrap().status, 200);
    let write = Request::new("PUT", "/v1/kv/a").header("X-Consul-Token", &deleted);
    assert_eq!(write.send(cluster.http(CLIENT)).unwrap().text(), "ACL not found");
    // The same error for a valid token, about another token.
    let clone = Request::new("PUT", &format!("{path}/clone")).header("X-Consul-Token", &valid).body("{}");
    assert_eq!(clone.send(cluster.http(CLIENT)).unwrap().text(), "ACL not found");

    cluster.kill(SERVER).unwrap();
    for target in CACHED_READS {
        assert!(!is_served(&cluster, target, &deleted), "{target}");
        assert!(is_served(&cluster, target, &valid), "{target}");
    }
    let local = Request::new("GET", "/v1/agent/members").header("X-Consul-Token", &deleted);
    assert!(!local.send(cluster.http(CLIENT)).unwrap().text().contains(&cluster.name(CLIENT)));
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn down_policy_deny_closes_the_caches_after_token_ttl() {
    let mut cluster = start("deny", "1s");
    let token = warm_token(&cluster, "reader");
    let dns = DnsProbe::new(cluster.node(CLIENT).dns());
    let resolves = || !dns.query("web.service.consul.", RecordType::A).unwrap().answers.is_empty();
    eventually("the name resolves", LIMIT, || Ok(resolves())).unwrap();

    cluster.kill(SERVER).unwrap();
    let is_closed = || !resolves() && !CACHED_READS.iter().any(|target| is_served(&cluster, target, &token));
    eventually("nothing is served", LIMIT, || Ok(is_closed())).unwrap();
    cluster.restart(SERVER).unwrap();
    eventually("everything is served again", LIMIT, || {
        Ok(resolves() && CACHED_READS.iter().all(|target| is_served(&cluster, target, &token)))
    })
    .unwrap();
}
