//! Sessions that are created from another datacenter. `resilience::remote_locks` has the locks under faults.

use std::process::Command;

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
        assert_eq!(federation.dc(0).node(0).json("/v1/session/list").unwrap(), serde_json::json!([]));
    }
}
