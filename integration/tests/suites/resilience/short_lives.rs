//! Hosts that leave within a second of their first start, as when an autoscaling group shrinks again.

use anyhow::ensure;
use serde_json::json;
use tribune_integration::machine::Machine;
use tribune_integration::step::{step, wait};

/// Each host meets the leader's round and its own first sync at another point.
const HOSTS: usize = 12;

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn hosts_that_leave_right_after_their_first_start_leave_no_node_behind() {
    let server = Machine::new("server").initialized();
    let mut hosts = Vec::new();
    for number in 0..HOSTS {
        let host = Machine::new(&format!("scaled-{number}")).configured(&json!({"leave_on_terminate": true}));
        step("join", || host.join("", &server.invite("-client")));
        hosts.push(host);
    }

    std::thread::scope(|scope| {
        for host in &mut hosts {
            host.start();
            wait("it is a member", || {
                let members = host.with_token(&server.management_token()).get("/v1/agent/members")?.text();
                ensure!(members.contains(r#""server""#), "{members}");
                Ok(())
            });
            scope.spawn(|| host.stop());
        }
    });

    wait("only the server remains", || {
        let nodes = server.run("catalog nodes")?;
        ensure!(!nodes.contains("scaled-"), "{nodes}");
        Ok(())
    });
}
