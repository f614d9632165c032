//! Leader failover: time to the next acknowledged write, and durability of earlier writes.

use tribune_integration::{Request, TestCluster};

use crate::fixtures::failover::{CHANGES, KILLS};

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn a_killed_leader_is_replaced_and_no_acknowledged_write_is_lost() {
    let mut cluster = TestCluster::start(3, 0).unwrap();
    let mut written = 0;
    for _ in 0..KILLS {
        for _ in 0..CHANGES {
            cluster.write(&format!("failover/{written}"), "kept").unwrap();
            written += 1;
        }

        let leader = cluster.wait_leader().unwrap();
        cluster.kill(leader).unwrap();
        let took = cluster.write(&format!("failover/{written}"), "kept").unwrap();
        written += 1;
        println!("next acknowledged write after {took:?}");

        let leader_now = cluster.wait_leader().unwrap();
        let list = Request::new("GET", "/v1/kv/failover/?keys&consistent");
        let keys = cluster.send_until_ok(leader_now, &list).unwrap().json().unwrap();
        assert_eq!(keys.as_array().unwrap().len() as u64, written, "acknowledged and lost: {keys}");
        cluster.restart(leader).unwrap();
        cluster.wait_formed().unwrap();
    }
}
