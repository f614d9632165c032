//! Tests of invalid service and check definitions: the agent starts, reports them, and runs the valid ones.

use std::time::Duration;

use serde_json::Value;
use tribune_agent::config::settings::Settings;
use tribune_agent::config::{ConfigSource, ConfigSources};

use crate::daemon::{json, put, start, start_from, text};

/// Longer than a busy machine takes for a probe.
const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Invalid definitions, in which `?` is a name, each with the text of the check that it leaves behind: `?`, or
/// `service:?` for a service.
const WRONG_CHECKS: [(&str, &str); 17] = [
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
    ("check { name = \"?\" ttl = 30 }", "TTL needs a unit"),
    ("check { name = \"?\" tcp = \"127.0.0.1:1\" interval = \"1s\" timeout = 5 }", "Timeout needs a unit"),
    ("check { name = \"?\" tcp = \"127.0.0.1:1\" udp = \"127.0.0.1:1\" interval = \"1s\" }", "TCP and UDP cannot both"),
    ("check { name = \"?\" tcp = \"127.0.0.1:1\" tcp = \"127.0.0.1:2\" interval = \"1s\" }", "tcp (repeated)"),
    ("check { name = \"?\" args = [\"true\"] shell = \"sh\" interval = \"1s\" }", "Shell has no effect"),
    ("check { name = \"?\" ttl = \"1h\" header { a = [\"b\"] } }", "Header has no effect"),
];

/// Services that cannot be registered, one of them with a check, and a service whose port alone cannot be.
const WRONG_SERVICES: &str = "service { name = \"far\" port = 70000 } service { name = \"misspelt\" prot = 80 } \
                              service { port = 80 } service = 7 watches { type = \"key\" } \
                              check { name = \"of-misspelt\" ttl = \"1h\" service_id = \"misspelt\" }";

/// Definitions with a check that the service `web` would not get, each with the error.
const LOST_CHECKS: [(&str, &str); 6] = [
    (r#"check { name = "c" ttl = "1h" service_id = "wbe" }"#, "service_id \"wbe\" is not the ID of a service"),
    (r#"check { name = "c" ttl = "soon" service_id = "wbe" }"#, "service_id \"wbe\" is not the ID of a service"),
    (r#"check { ttl = "1h" service_id = "web" }"#, "Missing check name"),
    (r#"check = "web""#, "Missing check name"),
    (r#"service { name = "api" check { ttl = "1h" service_id = "web" } }"#, "has the service_id \"web\""),
    (r#"check { name = "c" ttl = "1h" service_id = "web" } check { name = "c" ttl = "1h" }"#, "also has the ID \"c\""),
];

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
    for part in ["misspelt", "invalid watch", "TTL needs a unit"] {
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

#[tokio::test(flavor = "multi_thread")]
async fn a_check_that_would_be_lost_fails_start_and_reload() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("a.hcl");
    let write = |services: &str| std::fs::write(&file, text(&dir.path().join("data"), services)).unwrap();
    let sources = ConfigSources { files: vec![ConfigSource::Path(file.clone())], ..ConfigSources::default() };
    write("");
    let daemon = start_from(sources.files.clone()).await.unwrap();
    for (definitions, reason) in LOST_CHECKS {
        write(&format!("service {{ name = \"web\" }} {definitions}"));
        let at_start = Settings::read(&sources).map(drop).expect_err(definitions).to_string();
        let at_reload = daemon.reload().await.expect_err(definitions).to_string();
        assert!(at_start.contains(reason) && at_reload.contains(reason), "{definitions}: {at_start}\n{at_reload}");
    }
    assert_eq!(json(daemon.http_addresses[0], "/v1/agent/services").await, serde_json::json!({}));
    daemon.stop(false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_that_would_lose_a_check_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let daemon = start(dir.path(), "").await.unwrap();
    let address = daemon.http_addresses[0];
    let register = async |kind: &str, body: &str| put(address, &format!("/v1/agent/{kind}/register"), body).await;
    // Nomad sends a timeout with a TTL, and programs write durations as numbers.
    let web = r#"{"Name": "web", "Check": {"CheckID": "c", "TTL": 3600000000000, "Timeout": "1s", "Method": "GET"}}"#;
    for _ in 0..2 {
        assert!(register("service", web).await.starts_with("HTTP/1.1 200"));
    }

    for (kind, body, reason) in [
        ("service", r#"{"Name": "api", "Check": {"CheckID": "c", "TTL": "1h"}}"#, "belongs to another service"),
        ("check", r#"{"Name": "c", "TTL": "1h"}"#, "belongs to another service"),
        ("check", r#"{"Name": "d", "TCP": "127.0.0.1:1", "UDP": "127.0.0.1:1", "Interval": "1h"}"#, "cannot both"),
        ("check", r#"{"Name": "d", "TCP": "127.0.0.1:1", "GRPCUseTLS": true, "Interval": "1h"}"#, "has no effect"),
        ("service", r#"{"Name": "api", "Checks": [{"ID": "d", "TTL": "1h"}, {"ID": "D", "TTL": "2h"}]}"#, "two checks"),
    ] {
        let response = register(kind, body).await;
        assert!(response.starts_with("HTTP/1.1 400") && response.contains(reason), "{body}: {response}");
    }
    let checks = json(address, "/v1/agent/checks").await;
    assert!(checks.as_object().unwrap().len() == 1 && checks["c"]["ServiceID"] == "web", "{checks}");
    assert!(json(address, "/v1/agent/services").await.get("api").is_none());
    daemon.stop(false).await;
}
