//! Sessions that are created from another datacenter. `resilience::remote_locks` has the locks under faults.

use std::process::Command;

use serde_json::json;
use tribune_integration::{Federation, Member, Program};

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn a_lock_of_another_datacenter_is_taken_through_any_agent() {
    if Program::under_test().is_consul() {
        return tribune_integration::skip("Consul has no sessions without a node");
    }
    let federation = Federation::start(vec![Member::new("dc1", 1, 0), Member::new("dc2", 1, 1)]).unwrap();
    let program = Program::under_test().path().unwrap();
    let list = format!("{} session list -http-addr={}", program.display(), federation.dc(0).http(0));
    for (agent, holders) in [(0, "-n=1"), (1, "-n=1"), (1, "-n=2")] {
        let address = format!("-http-addr={}", federation.dc(1).http(agent));
        let arguments = ["lock", &address, "-datacenter=dc1", holders, "jobs", &list];
        let output = Command::new(&program).args(arguments).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        let listed = String::from_utf8_lossy(&output.stdout);
        assert!(listed.contains(&format!("dc2/{}", federation.dc(1).name(agent))), "{listed}");
        assert_eq!(federation.dc(0).node(0).json("/v1/session/list").unwrap(), json!([]));
    }

    // A holder that is cut off needs longer to notice, unless its client knows better.
    for (body, seconds) in [(json!({"TTL": "15s"}), 25_u64), (json!({"TTL": "15s", "LockDelay": "15s"}), 15)] {
        let created = federation.dc(1).node(1).put("/v1/session/create?dc=dc1", &body).unwrap().json().unwrap();
        let info = federation.dc(0).node(0).json(&format!("/v1/session/info/{}", created["ID"].as_str().unwrap()));
        assert_eq!(info.unwrap()[0]["LockDelay"], seconds * 1_000_000_000);
    }
}
