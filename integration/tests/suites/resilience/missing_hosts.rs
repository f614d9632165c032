//! Hosts that stay off after all others have restarted, so that gossip never sees them fail.

use std::time::Duration;

use anyhow::ensure;
use serde_json::json;
use tribune_integration::agent::contains;
use tribune_integration::eventually;
use tribune_integration::machine::Machine;
use tribune_integration::step::{hold, step, wait};

use super::backups::{destroy, restore, save};

/// Less than the minute after which a leader takes its member list for complete.
const DETECTION_MAX: Duration = Duration::from_secs(50);

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn a_host_that_stays_off_fails_after_a_power_loss_and_after_a_restore() {
    let mut server = Machine::new("server").initialized();
    let [mut returning, mut lost] = ["returning", "lost"].map(|name| {
        let client = Machine::new(name).joined(&server.invite("-client"));
        let application = client.with_token(&server.management_token());
        step("register", || application.ok("PUT", "/v1/agent/service/register", &json!({"Name": "web"})));
        client
    });
    wait("both instances are in DNS", || {
        let addresses = server.agent().addresses("web.service")?;
        ensure!(addresses.len() == 2, "{addresses:?}");
        Ok(())
    });
    save(&server);

    for host in [&mut server, &mut returning, &mut lost] {
        host.kill();
    }
    server.start();
    returning.start();
    wait_until_lost_host_fails(&server, &returning);

    destroy(&mut server);
    step("restore", || restore(&server, &server, ""));
    server.start();
    wait_until_lost_host_fails(&server, &returning);
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn hosts_that_were_dead_before_a_power_loss_or_a_backup_stay_a_warning() {
    let mut server = Machine::new("server").initialized();
    let token = server.management_token();
    let [mut returning, mut ended1, mut ended2] = ["returning", "ended1", "ended2"].map(|name| {
        let client = Machine::new(name).joined(&server.invite("-client"));
        step("register", || client.with_token(&token).ok("PUT", "/v1/agent/service/register", &json!({"Name": "web"})));
        client
    });
    let warns = |server: &Machine, flags: &str| {
        let report = server.with_token(&token).run(&format!("status{flags}"))?;
        contains(&report, &["Warning: 2 nodes are unreachable", "ended1", "ended2"])
    };
    ended1.kill();
    ended2.kill();
    wait("the terminated hosts are a warning", || warns(&server, ""));
    save(&server);

    server.kill();
    returning.kill();
    server.start();
    returning.start();
    step("they still are after a power loss", || warns(&server, " -wait=60s"));
    hold("and after the leader has looked for missing hosts", 20, || warns(&server, ""));

    destroy(&mut server);
    step("restore", || restore(&server, &server, ""));
    server.start();
    step("and after a restore", || warns(&server, " -wait=60s"));
}

fn wait_until_lost_host_fails(server: &Machine, returning: &Machine) {
    let address = returning.address.to_string();
    let has_failed = || Ok(server.agent().resolves("web.service", &[&address]).is_ok());
    eventually("only the host that has returned is in DNS", DETECTION_MAX, has_failed).unwrap();
    wait("status names the host", || server.operator().reports(&["lost"]));
}
