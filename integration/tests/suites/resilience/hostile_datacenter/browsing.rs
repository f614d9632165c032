//! `edge` is trusted and answers honestly, but records its requests while the operator only looks at it.

use serde_json::json;
use tribune_integration::{Program, Request, eventually, skip};

use super::operator::HubOperator;
use super::{CANARY, EDGE_ADDRESS, MANAGEMENT, honest_acl, start, write};
use crate::LIMIT;

/// Reads of `edge`, which must all show its instance.
const READS: [&str; 6] = [
    "/v1/health/service/ledger?dc=edge",
    "/v1/health/service/ledger?dc=_all",
    "/v1/catalog/nodes?dc=edge",
    "/v1/catalog/node/external?dc=edge",
    "/v1/query/named/execute?",
    "/v1/query/own/execute?dc=edge",
];
/// Commands, and a part of their output.
const COMMANDS: [(&str, &str); 6] = [
    ("catalog services -datacenter=edge", "ledger"),
    ("catalog nodes -datacenter=edge", EDGE_ADDRESS),
    ("health -datacenter=edge", "ledger"),
    ("health -datacenter=edge ledger", "external"),
    ("watch -datacenter=edge -type=service -service=ledger", EDGE_ADDRESS),
    ("status -datacenter=edge", "edge: healthy"),
];
/// Pages, and a part of their text.
const PAGES: [(&str, &str); 7] = [
    ("/ui/edge/services", "ledger"),
    ("/ui/edge/services/ledger", EDGE_ADDRESS),
    ("/ui/edge/nodes/external", "ledger"),
    ("/ui/edge/history", "ledger"),
    ("/ui/edge/servers", "Certificate expires"),
    ("/ui/edge/maintenance?node=external", "Send my token to edge"),
    ("/ui/edge/kv-export", "Send my token to edge"),
];

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn looking_at_a_trusted_datacenter_shows_it_no_secret() {
    if Program::under_test().is_consul() {
        return skip("Consul sends every token along");
    }
    let (federation, proxy) = start("hub", &honest_acl(), &["/v1/tribune/datacenters/edge/add"]);
    let edge = federation.dc(2);
    write(edge, "PUT", "/v1/kv/ledger-key", &json!(1));
    write(edge, "POST", "/v1/query", &json!({"Name": "own", "Service": {"Service": "ledger"}}));
    let leaks = || {
        let requests = proxy.state().requests.clone();
        requests.into_iter().filter(|request| request.contains(CANARY)).collect::<Vec<_>>()
    };

    // The server and the client agent.
    let mut operators = [0, 1].map(|number| HubOperator::log_in(federation.dc(0).node(number)));
    for operator in &mut operators {
        for page in operator.find_pages() {
            operator.send(Request::new("GET", &page));
        }
        operator.use_dns("ledger");
        for read in READS {
            for mode in ["", "&stale", "&cached", "&index=1&wait=1s"] {
                let request = Request::new("GET", &format!("{read}{mode}")).header("X-Consul-Token", MANAGEMENT);
                shows(&request.target, EDGE_ADDRESS, || operator.send(request.clone()).text());
            }
        }
        assert_eq!(leaks(), Vec::<String>::new());
        for (page, part) in PAGES {
            shows(page, part, || operator.send(Request::new("GET", page)).text());
        }
        for (command, part) in COMMANDS {
            shows(command, part, || operator.run(command));
        }
        let status = operator.run("status -datacenter=edge");
        assert!(status.contains(&edge.name(0)) && status.contains("Raft was not checked"), "{status}");
    }
    assert_eq!(leaks(), Vec::<String>::new());

    let [operator, _] = &mut operators;
    let refused = operator.send(Request::new("GET", "/ui/edge/kv"));
    let text = refused.text();
    assert!(refused.status == 403 && !text.contains("ledger-key"), "{text}");
    let form_token = text.split_once("name=\"form_token\" value=\"").unwrap().1.split('"').next().unwrap();
    operator.send(Request::new("POST", "/ui/edge/send-token").body(format!("form_token={form_token}")));
    shows("the keys", "ledger-key", || operator.send(Request::new("GET", "/ui/edge/kv")).text());
    assert!(!leaks().is_empty(), "requests bypassed the proxy");
}

/// Waits until `read` returns a text that contains `part`.
fn shows(what: &str, part: &str, mut read: impl FnMut() -> String) {
    let mut text = String::new();
    let outcome = eventually(what, LIMIT, || {
        text = read();
        Ok(text.contains(part))
    });
    outcome.unwrap_or_else(|error| panic!("{error}: no {part:?} in {text}"));
}
