//! A hostile datacenter, `edge`, records the requests that it receives and forges its responses, while an operator uses
//! everything at `hub`. `dc2` is an honest secondary.

mod browsing;
mod operator;
mod proxy;

use std::collections::BTreeSet;
use std::net::TcpListener;

use hickory_proto::rr::RecordType;
use regex::Regex;
use serde_json::{Value, json};
use tribune_integration::{
    DnsProbe, Federation, FederationSettings, Host, Member, Program, Request, TestCluster, eventually, skip,
};

use crate::LIMIT;
use operator::HubOperator;
use proxy::{Forgery, HostileProxy, OVERSIZED_BYTES};

/// The start of every secret.
const CANARY: &str = "5ec2e7ed";
/// Also the agent, default and DNS token of the honest datacenters.
const MANAGEMENT: &str = "5ec2e7ed-0000-4000-8000-000000000001";
/// A management token that is local to the hub.
const LOCAL: &str = "5ec2e7ed-0000-4000-8000-000000000002";

const HUB_ADDRESS: &str = "10.99.0.1";
const DC2_ADDRESS: &str = "10.99.0.2";
const EDGE_ADDRESS: &str = "10.99.0.3";
/// Questions that do not name `edge`, and the addresses in their answers. Only `edge` has `ledger`.
const ANSWERS: [(&str, &[&str]); 13] = [
    ("/v1/health/service/web", &[HUB_ADDRESS]),
    ("/v1/health/service/billing?dc=dc2", &[DC2_ADDRESS]),
    ("/v1/health/service/billing?dc=dc2&cached", &[DC2_ADDRESS]),
    ("/v1/health/service/billing?dc=_all", &[DC2_ADDRESS]),
    ("/v1/catalog/service/web?dc=_all", &[HUB_ADDRESS]),
    ("/v1/query/nearest/execute", &[]),
    ("web.service.consul.", &[HUB_ADDRESS]),
    ("billing.service.consul.", &[DC2_ADDRESS]),
    ("billing.service.dc2.consul.", &[DC2_ADDRESS]),
    ("billing.service._all.consul.", &[DC2_ADDRESS]),
    ("ledger.service.consul.", &[]),
    ("ledger.service.dc2.consul.", &[]),
    ("nearest.query.consul.", &[]),
];

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn a_hostile_datacenter_learns_no_secret_and_changes_no_other_answer() {
    check("hub", &["/v1/tribune/restrictions/edge", "/v1/tribune/datacenters/edge/add"]);
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn a_hostile_datacenter_that_is_not_added_learns_no_secret() {
    check("edge", &[]);
}

/// Runs every attack from an `edge` that has this primary, after the hub has received the `setup` writes.
fn check(primary: &str, setup: &[&str]) {
    if Program::under_test().is_consul() {
        return skip("Consul trusts every datacenter");
    }
    let (federation, proxy) = start(primary, &json!({"enabled": true, "default_policy": "allow"}), setup);
    let hub = federation.dc(0);
    let redirect_target = TcpListener::bind((Host::loopback().address, 0)).unwrap();
    let redirect = Forgery::Redirect(redirect_target.local_addr().unwrap());
    let mut operators = [0, 1].map(|number| HubOperator::log_in(hub.node(number)));
    let pages = operators[0].find_pages();
    let mut violations = BTreeSet::new();

    for (round, forgery) in
        [None, Some(redirect), Some(Forgery::Page), Some(Forgery::ErrorText)].into_iter().enumerate()
    {
        proxy.state().forgery = forgery;
        proxy.state().forged = 0;
        // The server and the client agent take turns.
        let operator = &mut operators[round % 2];
        operator.use_routes();
        assert!(forgery.is_none() || proxy.state().forged > 40, "too few requests met {forgery:?}");
        operator.use_dns("ledger");
        operator.use_dns(&format!("uncached{round}"));
        if forgery == Some(redirect) {
            operator.use_commands();
        }
        for page in &pages {
            operator.send(Request::new("GET", page));
        }
        violations.extend(wrong_answers(hub));
    }

    // Each of these responses takes 32 MiB to detect, so they meet one request of each kind.
    for forgery in [Forgery::Oversized, Forgery::Endless] {
        proxy.state().forgery = Some(forgery);
        proxy.state().forged = 0;
        for target in ["/v1/kv/large?dc=edge", "/v1/kv/large?dc=edge&cached"] {
            if hub.get(0, target).is_ok_and(|response| response.status == 200) {
                violations.insert(format!("{target}: {forgery:?} passes for a complete response"));
            }
        }
        operators[0].send(Request::new("GET", "/ui/edge/kv-export"));
        operators[1].run("kv get -datacenter=edge large");
        DnsProbe::new(hub.node(0).dns()).query(&format!("{forgery:?}.query.edge.consul."), RecordType::A).unwrap();
        assert!(proxy.state().forged > 0, "no request met {forgery:?}");
        violations.extend(wrong_answers(hub));
    }

    violations.extend(operators.into_iter().flat_map(|operator| operator.violations));
    let state = std::mem::take(&mut *proxy.state());
    let leaks = state.requests.iter().filter(|request| request.contains(CANARY));
    violations.extend(leaks.map(|request| format!("edge received a secret: {request}")));
    assert!(violations.is_empty(), "{violations:#?}");
    assert!(state.sent_bytes_max < OVERSIZED_BYTES, "the hub read {} bytes of a response", state.sent_bytes_max);
    redirect_target.set_nonblocking(true).unwrap();
    assert!(redirect_target.accept().is_err(), "a redirect was followed");
    assert!(!federation.dc(2).node(0).log().contains("opened a reverse tunnel"), "requests bypassed the proxy");
}

fn honest_acl() -> Value {
    let tokens = json!({
        "initial_management": MANAGEMENT, "default": MANAGEMENT, "agent": MANAGEMENT, "replication": MANAGEMENT,
    });
    json!({"enabled": true, "default_policy": "deny", "tokens": tokens})
}

fn start(primary: &str, edge_acl: &Value, setup: &[&str]) -> (Federation, HostileProxy) {
    let honest = json!({"primary_datacenter": "hub", "acl": honest_acl(), "ui_config": {"enabled": true}});
    let advertised = Host::loopback().address;
    let hostile = json!({"primary_datacenter": primary, "acl": edge_acl, "advertise_addr_wan": advertised});
    let members = vec![
        Member::new("hub", 1, 1).configured(&honest).joining(&[1]),
        Member::new("dc2", 1, 0).configured(&honest).joining(&[0]),
        Member::new("edge", 1, 0).configured(&hostile).joining(&[]),
    ];
    let settings = FederationSettings { linked: false, ..FederationSettings::linked(members) };
    let mut federation = Federation::launch(settings).unwrap();
    let proxy = HostileProxy::start(&federation, 2, advertised.into()).unwrap();
    for number in 0..2 {
        federation.dc_mut(number).wait_formed().unwrap();
    }

    let hub = federation.dc(0);
    fill_hub(hub);
    register(federation.dc(1), "billing", DC2_ADDRESS);
    eventually("the hub answers correctly without edge", LIMIT, || Ok(wrong_answers(hub).is_empty()))
        .unwrap_or_else(|error| panic!("{error}: {:#?}", wrong_answers(hub)));

    write(hub, "PUT", &format!("/v1/agent/join/{}?wan=1", proxy.address), &Value::Null);
    setup.iter().for_each(|target| write(hub, "PUT", target, &Value::Null));
    for service in ["web", "billing", "ledger"] {
        register(federation.dc(2), service, EDGE_ADDRESS);
    }
    eventually("edge can be read by name", LIMIT, || {
        Ok(hub.get(0, "/v1/query/named/execute")?.text().contains(EDGE_ADDRESS))
    })
    .unwrap_or_else(|error| panic!("{error}: {}{}", hub.log_tails(), federation.dc(2).log_tails()));
    (federation, proxy)
}

fn fill_hub(hub: &TestCluster) {
    register(hub, "web", HUB_ADDRESS);
    write(hub, "PUT", "/v1/kv/billing", &json!(LOCAL));
    let token = json!({"SecretID": LOCAL, "Local": true, "Policies": [{"Name": "global-management"}]});
    write(hub, "PUT", "/v1/acl/token", &token);
    let group = json!({
        "Kind": "sameness-group", "Name": "all", "DefaultForFailover": true, "IncludeLocal": true,
        "Members": [{"Peer": "*"}],
    });
    write(hub, "PUT", "/v1/config", &group);
    for (name, failover) in [("nearest", json!({"NearestN": 3})), ("named", json!({"Datacenters": ["edge"]}))] {
        let query = json!({"Name": name, "Token": MANAGEMENT, "Service": {"Service": "ledger", "Failover": failover}});
        write(hub, "POST", "/v1/query", &query);
    }
}

fn register(cluster: &TestCluster, service: &str, address: &str) {
    let body = json!({"Node": "external", "Address": address, "Service": {"Service": service, "Port": 80}});
    write(cluster, "PUT", "/v1/catalog/register", &body);
}

/// Retries a write until the datacenter has a leader and its ACLs.
fn write(cluster: &TestCluster, method: &str, target: &str, body: &Value) {
    let request = Request::new(method, target).body(body.to_string());
    let mut last = None;
    let written = eventually(target, LIMIT, || {
        last = request.send(cluster.http(0)).ok().map(|response| (response.status, response.text()));
        Ok(matches!(last, Some((200, _))))
    });
    written.unwrap_or_else(|error| panic!("{error}: {last:?}\n{}", cluster.log_tails()));
}

/// Describes the answers of the hub's agents that fail or differ from [`ANSWERS`].
fn wrong_answers(hub: &TestCluster) -> Vec<String> {
    let address = Regex::new(r"\b10\.99\.0\.\d").unwrap();
    let mut wrong = Vec::new();
    for number in 0..2 {
        for (question, expected) in ANSWERS {
            let (has_failed, text) = if question.starts_with('/') {
                let response = hub.get(number, question).unwrap();
                (response.status != 200, response.text())
            } else {
                let answer = DnsProbe::new(hub.node(number).dns()).query(question, RecordType::A).unwrap();
                let text = format!("{answer:?}");
                (text.contains("ServFail"), text)
            };
            let found: BTreeSet<_> = address.find_iter(&text).map(|found| found.as_str()).collect();
            if has_failed || !found.iter().eq(expected) {
                wrong.push(format!("{} answers {question} with {text}", hub.name(number)));
            }
        }
    }
    wrong
}
