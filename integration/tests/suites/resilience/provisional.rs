//! Discovery when a long partition without a quorum heals.

use std::time::{Duration, Instant};

use tribune_integration::eventually;

use crate::LIMIT;
use crate::gate_root::partitions::provisional::{
    CLIENTS, ISOLATED, OTHERS, UNREACHABLE, assert_consistent_reads_fail, assert_nothing_reverts, change_during_outage,
    register, start, wait_for_dns, wait_for_handover, watch,
};

#[test]
#[ignore = "needs root; run .ci/suite resilience"]
fn instances_stay_in_service_when_a_long_partition_heals() {
    /// Long enough for an agent to fail a write, and then to count as stalled.
    const PARTITION: Duration = Duration::from_secs(25);
    /// An instance of web on the isolated server itself.
    const ON_SERVER: u16 = 8000;
    const ALIVE: u8 = 1;

    let Some((federation, network)) = start() else { return };
    let cluster = federation.dc(0);
    let side = [ISOLATED, CLIENTS[0], CLIENTS[1]];
    let majority = [1, 2, CLIENTS[2]];
    register(cluster, ISOLATED, "web", ON_SERVER);
    wait_for_dns(cluster, [ISOLATED], "web", |ports| ports.contains(&ON_SERVER));
    let watcher = watch(cluster.http(ISOLATED));
    network.part(&side, &majority).unwrap();
    change_during_outage(cluster, &side);
    let changed_at = Instant::now();
    while changed_at.elapsed() < PARTITION {
        assert_consistent_reads_fail(cluster);
    }
    wait_for_dns(cluster, majority, "web", |ports| *ports == [UNREACHABLE].into());

    // Gossip recovers first, so the agent announces that the leader lacks its results before the log is merged.
    for server in OTHERS {
        network.cut_port(server, ISOLATED, cluster.location(ISOLATED).ports.server).unwrap();
        for host in side {
            network.cut_port(host, server, cluster.location(server).ports.server).unwrap();
            network.lose(host, server, 0).unwrap();
            network.lose(server, host, 0).unwrap();
        }
    }
    eventually("the agent announces that it has yet to sync", LIMIT, || {
        let members = cluster.get(ISOLATED, "/v1/agent/members")?.json()?;
        let member = |number| members.as_array().unwrap().iter().find(|it| it["Name"] == cluster.name(number));
        let Some(agent) = member(CLIENTS[0]) else { return Ok(false) };
        let has_recovered = OTHERS.into_iter().all(|server| member(server).is_some_and(|it| it["Status"] == ALIVE));
        // If gossip was slow to report the other servers as failed, the agent has counted as stalled ever since.
        Ok(agent["Tags"]["sync"] == "pending" || (agent["Tags"]["sync"] == "stalled" && has_recovered))
    })
    .unwrap();

    network.heal().unwrap();
    let seen = wait_for_handover(cluster, vec![watcher]).remove(0);
    assert_nothing_reverts(&seen);
    assert!(seen.iter().all(|(_, ports)| ports.contains(&ON_SERVER)), "{seen:?}");
}
