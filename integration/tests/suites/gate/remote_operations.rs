//! Operating a secured datacenter through other agents: maintenance mode, the clients of a service and the list of
//! servers. The steps share one federation, because starting it takes most of the time.

use std::time::{Duration, Instant};

use hickory_proto::rr::RecordType;
use serde_json::{Value, json};
use tribune_integration::{DnsProbe, Federation, Member, Request, Response, TestCluster, TestNode, eventually};

use crate::LIMIT;
use crate::fixtures::secured::start_secured;

/// The client agent of `dc1`, which runs the instance `Web-1`.
const HOST: usize = 3;

/// The tokens of the parties.
struct PartyTokens {
    /// Registers the instance.
    service: String,
    /// May change the service and the nodes.
    operator: String,
}

#[test]
#[ignore = "slow; run .ci/run"]
fn a_datacenter_is_operated_through_any_agent() {
    let members = vec![Member::new("dc1", 3, 1), Member::new("dc2", 1, 0)];
    let mut federation = start_secured(members, &json!({"raft_multiplier": 2}));
    let tokens = restrict_host(federation.dc_mut(0));
    refuse_tokens_without_permission(federation.dc(0));
    drain_through_other_agents(&federation, &tokens);
    drain_while_the_agent_is_down(federation.dc_mut(0), &tokens);
    count_cached_lookups(&federation, &tokens);
    list_servers(&federation);
}

/// Leaves the host with a default token that may do nothing and an agent token that sees no service, so that each sync
/// works only with the right token. Registers the instance.
fn restrict_host(cluster: &mut TestCluster) -> PartyTokens {
    let token = |name, rules: &str| cluster.node(0).token(name, rules).unwrap();
    let nodes = r#"node_prefix "" { policy = "read" }"#;
    let web = r#"service "web" { policy = "write" }"#;
    let tokens = PartyTokens {
        service: token("service", &format!("{nodes} {web}")),
        operator: token("operator", &format!("{} {web}", nodes.replace("read", "write"))),
    };
    let agent = token("agent", &format!(r#"node "{}" {{ policy = "write" }}"#, cluster.name(HOST)));
    let own =
        json!({"agent": agent, "default": token("nothing", r#"key "a" { policy = "read" }"#), "dns": tokens.service});
    cluster.node_mut(HOST).configure(&json!({"acl": {"tokens": own}})).unwrap();
    cluster.kill(HOST).unwrap();
    cluster.restart(HOST).unwrap();

    let register = Request::new("PUT", "/v1/agent/service/register").header("X-Consul-Token", &tokens.service);
    cluster.send_until_ok(HOST, &register.body(json!({"ID": "Web-1", "Name": "web"}).to_string())).unwrap();
    wait_for_checks(cluster, &[]);
    tokens
}

fn send(through: &TestNode, token: &str, method: &str, target: &str) -> Response {
    Request::new(method, target).header("X-Consul-Token", token).send(through.http()).unwrap()
}

/// Sends a change until the agent confirms it, which may take more than one attempt on a busy machine.
fn set_confirmed(through: &TestNode, token: &str, query: &str) {
    let set = || send(through, token, "PUT", &format!("/v1/tribune/maintenance?{query}")).json();
    // The periodic sync, which would hide a lost request for one, runs at most once a minute.
    eventually(query, Duration::from_secs(20), || Ok(set()? == json!({"Confirmed": true}))).unwrap();
}

/// Waits until the instance has these maintenance checks in the catalog, and none is marked as unconfirmed.
fn wait_for_checks(cluster: &TestCluster, expected: &[&str]) {
    eventually(&format!("the maintenance checks are {expected:?}"), LIMIT, || {
        let entries = cluster.node(0).json("/v1/health/service/web")?;
        let Some(checks) = entries[0]["Checks"].as_array() else { return Ok(false) };
        let checks: Vec<_> = checks.iter().filter(|check| check["Type"] == "maintenance").collect();
        Ok(checks.iter().map(|check| &check["CheckID"]).eq(expected) && checks.iter().all(|it| it["Output"] == ""))
    })
    .unwrap();
}

fn status_on_host(cluster: &TestCluster, tokens: &PartyTokens) -> String {
    send(cluster.node(HOST), &tokens.service, "GET", "/v1/agent/health/service/id/Web-1?format=text").text()
}

fn refuse_tokens_without_permission(cluster: &TestCluster) {
    let nodes = r#"node_prefix "" { policy = "read" }"#;
    let reader = cluster.node(0).token("reader", &format!(r#"{nodes} service "web" {{ policy = "read" }}"#)).unwrap();
    let outsider = cluster.node(0).token("stranger", nodes).unwrap();
    let refusal = |token: &str, id: &str| {
        let target = format!("/v1/tribune/maintenance?node={}&service-id={id}&enable=true", cluster.name(HOST));
        let response = send(cluster.node(0), token, "PUT", &target);
        (response.status, response.text().replace(id, ""))
    };
    assert_eq!(refusal(&reader, "Web-1").0, 403);
    assert_eq!(refusal(&outsider, "Web-1").0, 404);
    assert_eq!(refusal(&outsider, "Web-1"), refusal(&outsider, "Web-2"));
    wait_for_checks(cluster, &[]);
}

fn drain_through_other_agents(federation: &Federation, tokens: &PartyTokens) {
    let cluster = federation.dc(0);
    let operator = &tokens.operator;
    let instance = format!("node={}&service-id=web-1", cluster.name(HOST));
    set_confirmed(federation.dc(1).node(0), operator, &format!("{instance}&enable=true&reason=upgrade&dc=dc1"));
    assert_eq!(status_on_host(cluster, tokens), "maintenance");
    let operator_id = send(cluster.node(0), operator, "GET", "/v1/acl/token/self").json().unwrap()["AccessorID"].take();
    eventually("the history names the operator", LIMIT, || {
        let history = cluster.node(0).json("/v1/tribune/history?kind=check&service=web")?;
        Ok(history["Changes"][0]["Author"]["AccessorID"] == operator_id)
    })
    .unwrap();

    let on_host = |enable: bool| {
        let target = format!("/v1/agent/service/maintenance/Web-1?enable={enable}");
        assert_eq!(send(cluster.node(HOST), &tokens.service, "PUT", &target).status, 200);
    };
    on_host(false);
    wait_for_checks(cluster, &[]);
    on_host(true);
    wait_for_checks(cluster, &["_service_maintenance:Web-1"]);
    set_confirmed(cluster.node(1), operator, &format!("{instance}&enable=false"));
    assert_eq!(status_on_host(cluster, tokens), "passing");

    // A server's own node, and another server's through the client agent.
    for (through, enable) in [(0, true), (HOST, false)] {
        set_confirmed(cluster.node(through), operator, &format!("node={}&enable={enable}", cluster.name(0)));
        assert_eq!(cluster.node(0).json("/v1/agent/checks").unwrap()["_node_maintenance"].is_object(), enable);
    }
}

fn drain_while_the_agent_is_down(cluster: &mut TestCluster, tokens: &PartyTokens) {
    let node = format!("node={}", cluster.name(HOST));
    set_confirmed(cluster.node(2), &tokens.operator, &format!("{node}&enable=true"));
    cluster.kill(HOST).unwrap();
    let target = format!("/v1/tribune/maintenance?{node}&service-id=Web-1&enable=true");
    assert_eq!(send(cluster.node(0), &tokens.operator, "PUT", &target).json().unwrap(), json!({"Confirmed": false}));
    assert_eq!(cluster.node(0).json("/v1/health/checks/web").unwrap()[0]["Status"], "critical");
    cluster.restart(HOST).unwrap();
    wait_for_checks(cluster, &["_node_maintenance", "_service_maintenance:Web-1"]);
    set_confirmed(cluster.node(2), &tokens.operator, &format!("{node}&enable=false"));
    assert_eq!(status_on_host(cluster, tokens), "maintenance");
}

/// No server of `dc1` answers any of these lookups.
fn count_cached_lookups(federation: &Federation, tokens: &PartyTokens) {
    let cluster = federation.dc(0);
    let host = federation.dc(0).node(HOST);
    let read_cached = |program: &str| {
        let request = Request::new("GET", "/v1/health/service/web?cached").header("X-Consul-Token", &tokens.service);
        request.header("User-Agent", program).send(host.http())
    };
    eventually("the lookups are counted", LIMIT, || {
        // The first fills the cache, and so starts the background refresh.
        read_cached("tribune-ui")?;
        read_cached("app/1.0 (x)")?;
        DnsProbe::new(host.dns()).query("web.service.consul.", RecordType::A)?;
        DnsProbe::new(federation.dc(1).node(0).dns()).query("web.service.dc1.consul.", RecordType::A)?;
        let body = cluster.node(0).json("/v1/tribune/clients?service=web")?;
        let clients = body["Services"][0]["Clients"].as_array().cloned().unwrap_or_default();
        let has = |program: &str| clients.iter().any(|client| client["Program"] == program);
        assert!(!has("tribune-ui"), "{body}");
        Ok(has("DNS") && has("app/1.0") && has("datacenter dc2"))
    })
    .unwrap();
}

fn list_servers(federation: &Federation) {
    let cluster = federation.dc(0);
    let other = federation.dc(1).node(0);
    let has_disk = |server: &Value| server["Disk"]["DataBytes"].as_u64() > Some(0);
    eventually("another datacenter lists the servers with their disks", LIMIT, || {
        let body = other.json("/v1/tribune/servers?dc=dc1&stale&cached")?;
        let servers = body["Servers"].as_array().unwrap();
        assert!(servers.iter().map(|it| it["Name"].clone()).eq(cluster.servers().map(|it| cluster.name(it))), "{body}");
        assert!(servers.iter().all(|it| it["CertificateExpires"].is_string()), "{body}");
        assert_eq!(body["Versions"], json!({servers[0]["Version"].as_str().unwrap(): 4}));
        Ok(servers.iter().all(|it| it["Alive"] == true && has_disk(it)))
    })
    .unwrap();

    let token = cluster.node(0).token("one-node", &format!(r#"node "{}" {{ policy = "read" }}"#, cluster.name(1)));
    let filtered = send(cluster.node(0), &token.unwrap(), "GET", "/v1/tribune/servers").json().unwrap();
    assert_eq!((filtered["Servers"].as_array().unwrap().len(), &filtered["Servers"][0]["Disk"]), (1, &Value::Null));

    // Without a quorum. On a busy machine, one prompt response is enough to show that nothing waits for these servers.
    [1, 2].into_iter().for_each(|server| cluster.pause(server).unwrap());
    let is_prompt = |target: &str, is_expected: &dyn Fn(&Value) -> bool| {
        let started = Instant::now();
        Ok(is_expected(&cluster.node(0).json(target)?) && started.elapsed() < Duration::from_secs(1))
    };
    let has_own_disk = |body: &Value| (0..3).all(|at| has_disk(&body["Servers"][at]) == (at == 0));
    eventually("the servers are listed", LIMIT, || is_prompt("/v1/tribune/servers", &has_own_disk)).unwrap();
    let names_both = |body: &Value| body["Unanswered"].as_array().is_some_and(|servers| servers.len() == 2);
    eventually("the clients are listed", LIMIT, || is_prompt("/v1/tribune/clients", &names_both)).unwrap();
}
