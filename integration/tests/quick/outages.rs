//! The harness pauses every thread of an agent.

use std::fs;

use tribune_integration::TestCluster;

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn no_thread_of_a_paused_agent_waits_for_requests() {
    let cluster = TestCluster::start(1, 0).unwrap();
    for _ in 0..100 {
        cluster.pause(0).unwrap();
        for task in fs::read_dir(format!("/proc/{}/task", cluster.node(0).pid())).unwrap() {
            // A thread that was exiting does not stop, and may be gone by now.
            let status = fs::read_to_string(task.unwrap().path().join("status")).unwrap_or_default();
            assert!(!status.contains("(sleeping)"), "{status}");
        }
        cluster.resume(0).unwrap();
        cluster.get(0, "/v1/status/leader").unwrap();
    }
}
