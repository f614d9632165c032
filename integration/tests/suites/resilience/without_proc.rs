//! An agent that cannot read `/proc` takes the safe side of what it then does not know.

use anyhow::ensure;
use serde_json::{Value, json};
use tribune_integration::agent::contains;
use tribune_integration::machine::Machine;
use tribune_integration::step::{step, wait};

#[test]
#[ignore = "needs mount namespaces; run .ci/suite resilience"]
fn the_operator_socket_admits_no_process_with_unknown_ancestors() {
    let mut server = Machine::new("server1").initialized();
    wait("the operator may write", || server.run_as_root("kv put before 1").map(drop));

    server.restart_without_proc();

    let result = server.run_as_root("kv put after 1");
    assert!(result.is_err(), "{result:?}");
    step("nothing was written", || server.operator().fails("GET", "/v1/kv/after", 404, ""));
}

#[test]
#[ignore = "needs mount namespaces; run .ci/suite resilience"]
fn a_check_result_does_not_survive_a_possible_reboot() {
    let mut server = Machine::new("server1").initialized();
    let check = json!({"Name": "lease", "TTL": "1h"});
    step("register a check", || server.operator().ok("PUT", "/v1/agent/check/register", &check));
    step("it passes", || server.operator().ok("PUT", "/v1/agent/check/pass/lease", &Value::Null));

    server.restart_without_proc();

    let checks = step("list the checks", || server.operator().get("/v1/agent/checks")?.json());
    assert_eq!(checks["lease"]["Status"], "critical");
    step("unknown memory is not reported as zero", || {
        let host = server.operator().get("/v1/agent/host")?.json()?;
        ensure!(host["Memory"].is_null(), "{host}");
        contains(&host["Errors"].to_string(), &["no total memory"])
    });
}
