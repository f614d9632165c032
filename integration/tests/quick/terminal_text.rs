//! What users have stored is shown as text by every command, and reaches a script unchanged.

use regex::Regex;
use serde_json::{Value, json};
use tribune_integration::machine::Machine;
use tribune_integration::step::wait;

use crate::fixtures::terminal_text::{TEXT, assert_is_text, run};
use crate::repository;
use crate::tidy::sources;

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn commands_print_no_control_character_of_stored_text() {
    let server = Machine::new("server").initialized();
    let operator = server.operator();
    let check = json!({"CheckID": "c", "Name": TEXT, "ServiceID": "db", "Status": "critical", "Output": TEXT});
    let service = json!({"Service": "db", "Tags": [TEXT, "one\nforged"]});
    let registration =
        json!({"Node": "n", "Address": "192.0.2.1", "NodeMeta": {"k": TEXT}, "Service": service, "Check": check});
    operator.ok("PUT", "/v1/catalog/register", &registration).unwrap();
    for name in [TEXT.to_owned(), "x".repeat(70_000)] {
        wait("create a session", || operator.ok("PUT", "/v1/session/create", &json!({"Name": name})).map(drop));
    }
    operator
        .ok("PUT", "/v1/acl/policy", &json!({"Name": "p", "Rules": format!("# {TEXT}").replace('\r', "")}))
        .unwrap();

    for line in [
        "catalog nodes -detailed",
        "catalog nodes -format=json",
        "catalog services -tags",
        "session list",
        "health db",
        "status",
        "status -format=json",
        "history",
        "acl policy read -name=p",
        "watch -type=service -service=db",
    ] {
        assert_is_text(&run(&server, &line.split(' ').collect::<Vec<_>>()));
    }
    assert_is_text(&run(&server, &["catalog", "deregister", "-name=db", "-node=n", &format!("-{TEXT}")]));
    assert!(!run(&server, &["catalog", "services", "-tags"]).contains("\nforged"));
    assert!(run(&server, &["session", "list"]).len() < 2000);

    let nodes: Value = serde_json::from_str(&run(&server, &["catalog", "nodes", "-format=json"])).unwrap();
    assert_eq!(nodes[0]["Meta"]["k"], TEXT);
    run(&server, &["kv", "put", "k", TEXT]);
    assert_eq!(run(&server, &["kv", "get", "k"]), format!("{TEXT}\n"));
}

/// `terminal.rs` escapes control characters. The exceptions write an archive, or the demo's own text.
#[test]
fn commands_print_only_through_the_terminal_module() {
    let exceptions = ["terminal.rs", "cli/backup/save.rs", "cli/snapshot/save.rs", "demo/screen.rs"];
    let direct = Regex::new(r"std(out|err)\(\)(\.lock|\.write|[^.])|\bprint!|std::e?print").unwrap();
    let dir = repository().join("crates/tribune/src");
    for file in sources().iter().filter(|file| file.starts_with(&dir)) {
        let is_exception = exceptions.iter().any(|name| file.ends_with(name));
        let text = std::fs::read_to_string(file).unwrap();
        assert!(is_exception || !direct.is_match(&text), "{} must print through terminal.rs", file.display());
    }
}
