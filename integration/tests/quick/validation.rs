//! `tribune validate` on values that have the right type, but cannot mean what they say. Consul 1.16.4 rejects these
//! too, except where noted.

use anyhow::Result;
use serde_json::{Value, json};
use tribune_integration::agent::contains;
use tribune_integration::machine::{Machine, succeeded, tribune};
use tribune_integration::step::wait;

fn validate(changes: &Value) -> Result<String> {
    let dir = tempfile::tempdir()?;
    let base = json!({"server": true, "bind_addr": "127.0.0.1", "data_dir": dir.path().join("data")});
    std::fs::write(dir.path().join("1.json"), base.to_string())?;
    std::fs::write(dir.path().join("2.json"), changes.to_string())?;
    succeeded(tribune("validate").arg(dir.path()).output()?)
}

#[test]
fn absurd_values_fail_validation() {
    let check = json!({"name": "a", "ttl": "1s", "failures_before_warning": 5, "failures_before_critical": 2});
    let mut wrong = Vec::new();
    for (changes, reason) in [
        (json!({"ports": {"http": 8300}}), "ports.server must differ from ports.http"),
        (json!({"ports": {"dns": 8301}}), "ports.serf_lan must differ from ports.dns"),
        (json!({"ports": {"serf_wan": 8301}}), "ports.serf_wan must differ from ports.serf_lan"),
        (json!({"client_addr": "0.0.0.0", "ports": {"http": 8301}}), "ports.serf_lan must differ from ports.http"),
        (json!({"recursors": ["0.0.0.0"]}), "recursors must contain the addresses of DNS servers"),
        (json!({"recursors": ["::"]}), "recursors must contain the addresses of DNS servers"),
        // Consul accepts this one.
        (json!({"recursors": ["10.0.0.53:0"]}), "recursors must contain the addresses of DNS servers"),
        (json!({"alt_domain": "service.consul"}), "alt_domain hides"),
        (json!({"alt_domain": "node.dc1.consul."}), "alt_domain hides"),
        (json!({"alt_domain": "dc1.consul"}), "alt_domain hides"),
        (json!({"data_dir": "/dev/null"}), "data_dir must be a directory"),
        (json!({"data_dir": "/dev/null/data"}), "data_dir must be a directory"),
        (json!({"check": check}), "failures_before_warning must not be higher"),
        (json!({"service": {"name": "a", "check": check}}), "failures_before_warning must not be higher"),
    ] {
        let outcome = validate(&changes);
        if !outcome.as_ref().is_err_and(|error| error.to_string().contains(reason)) {
            wrong.push(format!("{changes}: {outcome:?}"));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn similar_values_that_work_pass_validation() {
    for changes in [
        json!({"server": false, "ports": {"http": 8300}}),
        json!({"client_addr": "127.0.0.2", "ports": {"http": 8300}}),
        json!({"ports": {"http": "auto", "server": "auto"}}),
        json!({"alt_domain": "service.example"}),
        json!({"alt_domain": "old.consul"}),
    ] {
        validate(&changes).unwrap();
    }
}

/// Consul accepts both. They would fail every recursive query, and sync without a pause.
#[test]
fn a_zero_timeout_or_interval_stands_for_the_default() {
    let output = validate(&json!({"ae_interval": "0s", "dns_config": {"recursor_timeout": "0s"}})).unwrap();
    assert!(output.contains("ae_interval cannot be turned off; using 1m0s"), "{output}");
    assert!(output.contains("recursor_timeout cannot be turned off; using 2s"), "{output}");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn an_agent_that_ran_with_such_a_value_still_starts() {
    let changes =
        json!({"server": true, "bootstrap": true, "recursors": ["10.0.0.53:0"], "alt_domain": "query.consul"});
    let mut server = Machine::unattended("server-1").configured(&changes);
    server.start();
    server.wait_for_dns();
    wait("the log has the warning", || contains(&server.read("log"), &["alt_domain hides"]));
}
