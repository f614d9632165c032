//! Hosts that stay off after all others have restarted, so that gossip never sees them fail.

use std::time::Duration;

use anyhow::ensure;
use serde_json::json;
use tribune_integration::eventually;

use super::backups::{destroy, restore, save};
use crate::enrollment::machine::Machine;
use crate::wan_acceptance::step::{step, wait};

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

fn wait_until_lost_host_fails(server: &Machine, returning: &Machine) {
    let address = returning.address.to_string();
    let has_failed = || Ok(server.agent().resolves("web.service", &[&address]).is_ok());
    eventually("only the host that has returned is in DNS", DETECTION_MAX, has_failed).unwrap();
    wait("status names the host", || server.operator().reports(&["lost"]));
}
