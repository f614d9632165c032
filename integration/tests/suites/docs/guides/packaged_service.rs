//! The packaged unit under systemd: reloads, stops, the log of a start, and the first service on a client host.

use super::BINARY;
use super::join_checks::{HOSTS, JOIN, fails, passes};
use super::lab::Lab;
use crate::fixtures::page::Step;

const SET_UP: &str = "sudo tribune init; sudo tribune invite -client >invitation";

fn retried(step: Step) -> Step {
    Step { retry: true, ..step }
}

#[test]
#[ignore = "needs root and network namespaces; run .ci/suite docs"]
fn a_configuration_that_does_not_load_fails_the_reload_and_the_status() {
    let mut steps = vec![passes(SET_UP, "Initialized"), passes(JOIN, "new has joined")];
    for host in ["server1", "new"] {
        let on_host = |command: &str| format!("ssh {host} sudo {command}");
        let problem = format!("{host} could not reload its configuration");
        steps.extend([
            passes(&format!("echo 'service {{' | {}", on_host("tee /etc/tribune.d/broken.hcl")), ""),
            fails(&on_host("systemctl reload tribune"), "failed"),
            passes(&on_host("journalctl -u tribune"), "broken.hcl:2:1"),
            fails(&on_host("tribune status"), &problem),
        ]);
        if host == "server1" {
            steps.push(retried(fails("ssh new sudo tribune status", &problem)));
        }
        steps.extend([
            passes(&on_host("rm /etc/tribune.d/broken.hcl"), ""),
            passes(&on_host("systemctl reload tribune"), ""),
            retried(passes(&on_host("tribune status"), "healthy")),
        ]);
    }
    Lab::start("failed-reload", HOSTS, BINARY).follow("packaged-service", &steps);
}

#[test]
#[ignore = "needs root and network namespaces; run .ci/suite docs"]
fn a_healthy_start_or_stop_reports_no_fault_and_a_crash_is_restarted() {
    // The limit on open files cannot exceed that of the machine which runs the test.
    let warnings = "journalctl -u tribune | grep -E 'WARN|ERROR' | grep -v 'open file limit'";
    let is_quiet = |host: &str| passes(&format!("if ssh {host} sudo {warnings}; then false; fi"), "");
    let steps = [
        passes(SET_UP, "Initialized"),
        passes(JOIN, "new has joined"),
        is_quiet("server1"),
        passes("ssh new sudo systemctl stop tribune", ""),
        fails("ssh new sudo systemctl is-failed tribune", "inactive"),
        passes("ssh new sudo systemctl start tribune", ""),
        retried(passes("ssh new sudo tribune status", "healthy")),
        is_quiet("new"),
        passes("sudo systemctl kill --signal=KILL tribune", ""),
        retried(passes("sudo systemctl show --property NRestarts tribune", "NRestarts=1")),
        retried(passes("sudo tribune status", "healthy")),
        passes("sudo systemctl is-active tribune-backup.timer", "active"),
    ];
    Lab::start("start-and-stop", HOSTS, BINARY).follow("packaged-service", &steps);
}

#[test]
#[ignore = "needs root and network namespaces; run .ci/suite docs"]
fn the_advice_for_a_first_service_leads_to_its_token() {
    let advice = "sudo tribune acl token create -service-identity=web";
    let definition = "echo \"service { name = \\\"web\\\" token = \\\"$(cat web.token)\\\" }\"";
    let steps = [
        passes(SET_UP, "Initialized"),
        passes("sudo curl -sS --cacert /etc/tribune.d/ca.pem https://server1:8501/v1/status/leader", ":8300"),
        passes(JOIN, "new has joined"),
        fails("ssh new tribune services register -name=web", advice),
        fails("ssh new sudo tribune services register -name=web", advice),
        fails("ssh new sudo tribune kv put key value", "Use sudo on a server"),
        passes(&format!("{advice} -format=json | jq -r .SecretID >web.token; scp web.token new:"), ""),
        passes("ssh new tribune services register -name=web -token-file=web.token", "Registered"),
        passes(&format!("{definition} >web.hcl; scp web.hcl new:"), ""),
        passes("ssh new tribune services deregister web.hcl", "Deregistered"),
        passes("ssh new sudo tribune services register web.hcl", "Registered"),
        passes("echo 'services = [{ name = \"web\" }, { name = \"web\", id = \"b\" }]' | ssh new tee two.hcl", ""),
        passes(
            "cat web.token | ssh new 'cat | tribune services register -token-file=/dev/stdin two.hcl'",
            "Registered",
        ),
        passes("echo 'service { name = \"old\" token = \"deleted\" }' >old.hcl", ""),
        passes("sudo tribune services register old.hcl && sudo tribune services deregister old.hcl", "Deregistered"),
        passes("echo 'service { name = \"db\" }' | ssh new sudo tee /etc/tribune.d/db.hcl", ""),
        passes("ssh new sudo systemctl reload tribune", ""),
        retried(passes("ssh new sudo tribune status", "token create -service-identity=NAME")),
    ];
    Lab::start("first-service", HOSTS, BINARY).follow("packaged-service", &steps);
}
