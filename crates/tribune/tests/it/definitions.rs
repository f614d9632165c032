//! Tests of invalid service and check definitions: the agent starts, reports them, and runs the valid ones.

use std::time::Duration;

use serde_json::Value;
use tribune_agent::config::ConfigSource;

use crate::daemon::{json, put, start, start_from, text};

/// Longer than a busy machine takes for a probe.
const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Invalid definitions, in which `?` is a name, each with the text of the check that it leaves behind: `?`, or
/// `service:?` for a service.
const WRONG_CHECKS: [(&str, &str); 11] = [
    ("check { name = \"?\" ttl = \"10\" }", "missing unit in duration"),
    ("check { name = \"?\" ttl = \"1h\" intervall = \"1s\" }", "unknown field \"intervall\""),
    ("check { name = \"?\" tcp = \"127.0.0.1:1\" }", "Interval must be > 0"),
    ("check { name = \"?\" http = \"::no url\" interval = \"1s\" }", "url"),
    ("check { name = \"?\" http = \"http://127.0.0.1:1\" method = \"G T\" interval = \"1s\" }", "method"),
    ("check { name = \"?\" tcp = \"nowhere\" interval = \"1s\" }", "nowhere"),
    ("check { id = \"?\" script = \"true\" interval = \"1s\" }", "use `args`"),
    ("service { name = \"?\" check { ttl = \"1h\" script = \"x\" } }", "use `args`"),
    ("service { name = \"?\" checks = [\"x\"] }", "cannot unmarshal string"),
    ("service { name = \"?\" checks = [{ interval = \"1s\" }] }", "TTL must be > 0"),
    ("service { name = \"?\" port = -1 check { ttl = \"1h\" status = \"ok\" notes = \"runs\" } }", ""),
];

/// Services and checks that cannot be registered, and a service whose port alone cannot be.
const WRONG_SERVICES: &str = "service { name = \"far\" port = 70000 } service { name = \"misspelt\" prot = 80 } \
                              service { port = 80 } service = 7 check { ttl = \"1h\" } \
                              check { name = \"orphan\" ttl = \"1h\" service_id = \"nowhere\" } watches { type = \"key\" }";

#[tokio::test(flavor = "multi_thread")]
async fn invalid_definition_does_not_affect_valid_ones() {
    let dir = tempfile::tempdir().unwrap();
    let wrong = WRONG_CHECKS.iter().enumerate();
    let wrong: Vec<String> = wrong.map(|(at, (text, _))| text.replace('?', &format!("c{at}"))).collect();
    let valid = "service { name = \"sound\" port = 80 check { ttl = \"1h\" status = \"passing\" } }";
    let daemon = start(dir.path(), &format!("{} {WRONG_SERVICES} {valid}", wrong.join(" "))).await.unwrap();
    let address = daemon.http_addresses[0];
    for (at, (text, reason)) in WRONG_CHECKS.iter().enumerate() {
        let id = if text.starts_with("service") { format!("service:c{at}") } else { format!("c{at}") };
        let mut check = Value::Null;
        let reported = async {
            while !check["Output"].as_str().is_some_and(|output| output.contains(reason)) {
                tokio::time::sleep(Duration::from_millis(20)).await;
                check = json(address, "/v1/agent/checks").await[&id].take();
            }
        };
        let reported = tokio::time::timeout(TEST_TIMEOUT, reported).await;
        assert!(reported.is_ok() && check["Status"] == "critical", "{text}: {check}");
    }

    let services = json(address, "/v1/agent/services").await;
    let registered: Vec<&String> = services.as_object().unwrap().keys().collect();
    assert_eq!(registered, ["c10", "c7", "c8", "c9", "far", "sound"]);
    assert_eq!(json(address, "/v1/agent/checks").await["service:sound"]["Status"], "passing");

    let left_out = json(address, "/v1/agent/self").await["Stats"]["left_out"].take().to_string();
    for part in ["misspelt", "invalid watch", "check orphan", "\\\"nowhere\\\" does not match a service"] {
        assert!(left_out.contains(part), "{part}: {left_out}");
    }

    // One whose status alone is wrong runs.
    assert!(put(address, "/v1/agent/check/pass/service:c10", "").await.starts_with("HTTP/1.1 200"));
    daemon.stop(false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn reload_with_invalid_definitions_keeps_existing_registrations() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("a.hcl");
    let write = |services: &str| std::fs::write(&file, text(&dir.path().join("data"), services)).unwrap();
    let check = |ttl: &str| format!("check {{ name = \"c\" ttl = \"{ttl}\" status = \"passing\" }}");
    write(&format!("service {{ name = \"web\" port = 80 {} }} {}", check("1h"), check("1h").replace("\"c\"", "\"d\"")));

    let daemon = start_from(vec![ConfigSource::Path(file.clone())]).await.unwrap();
    let address = daemon.http_addresses[0];
    let wrong = check("soon").replace("\"c\"", "\"d\"");
    write(&format!("service {{ name = \"web\" port = \"x\" }} {wrong} service {{ name = \"new\" }}"));
    daemon.reload().await.unwrap();

    let services = json(address, "/v1/agent/services").await;
    assert_eq!((&services["web"]["Port"], services.get("new").is_some()), (&80.into(), true), "{services}");
    let checks = json(address, "/v1/agent/checks").await;
    assert_eq!([&checks["service:web"]["Status"], &checks["d"]["Status"]], ["passing", "passing"], "{checks}");

    write("service { name = \"new\" }");
    daemon.reload().await.unwrap();
    assert_eq!(json(address, "/v1/agent/services").await.as_object().map(|it| it.len()), Some(1));
    daemon.stop(false).await;
}
