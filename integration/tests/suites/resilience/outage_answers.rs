//! The answers in an outage never go back, and fail over past unknown health. Each test plays chosen events on the fleet
//! of the healing test, whose readers judge every answer.

use anyhow::{Context as _, Result, ensure};
use serde_json::json;
use tribune_integration::BlockedPort;
use tribune_integration::step::{hold, step, wait};

use crate::gate::healing::fleet::{Fleet, FleetShape};
use crate::gate::healing::outages::block_wan_of_server;
use crate::gate::healing::workload::{DB_CLIENT, LOCAL_DB, REMOTE_DB};

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn a_watcher_that_starts_over_without_servers_gets_its_last_list() {
    let mut fleet = Fleet::start("watchers", FleetShape::TwoSites);
    fleet.stop_server_of_other_site();
    fleet.stop_all_servers();
    fleet.end_faults();
}

#[test]
#[ignore = "needs root; run .ci/suite resilience"]
fn a_rare_reader_waits_out_packet_loss_and_gets_the_current_list() {
    let mut fleet = Fleet::start("rare readers", FleetShape::TwoSites);
    for is_remote in [false, true] {
        fleet.lose_packets_of_rare_reader(is_remote);
    }
    fleet.end_faults();
}

#[test]
#[ignore = "needs root; run .ci/suite resilience"]
fn readers_follow_deployments_through_partitions_within_a_site() {
    let mut fleet = Fleet::start("partitions", FleetShape::TwoSites);
    fleet.isolate_server(1);
    fleet.split_site(0);
    fleet.end_faults();
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn failover_skips_dead_instances_without_a_quorum() {
    let mut fleet = Fleet::start("no quorum", FleetShape::TwoSites);
    fleet.lose_quorum_and_db(2);
    fleet.end_faults();
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn failover_skips_instances_that_the_mass_failure_guard_keeps() {
    let mut fleet = Fleet::start("mass failure", FleetShape::TwoSites);
    let mut spares = ["spare-0", "spare-1", "spare-2"].map(|name| fleet.join(name, "-client"));
    wait("all nine members are alive", || {
        let checks = fleet.operator().get("/v1/health/state/passing")?.text();
        ensure!(checks.matches("serfHealth").count() == 9, "{checks}");
        Ok(())
    });

    fleet.tell("five of nine members die, with the host of db".to_owned());
    for spare in &mut spares {
        spare.kill();
    }
    for client in &mut fleet.clients[1..] {
        client.power_off();
    }
    fleet.workload.require_failover(REMOTE_DB);
    fleet.tell("db has failed over".to_owned());
    fleet.workload.pin_failover(Some(REMOTE_DB));
    hold("the guard keeps the last instance for a name without failover", 5, || keeps_local_db(&fleet));
    fleet.workload.pin_failover(None);

    fleet.tell("the host of db returns".to_owned());
    fleet.clients[DB_CLIENT].power_on();
    fleet.workload.require_failover(LOCAL_DB);
    fleet.workload.require_no_violations();
}

#[test]
#[ignore = "needs root; run .ci/suite resilience"]
fn failover_skips_the_instances_of_a_stalled_agent_until_it_syncs() {
    let mut fleet = Fleet::start("stalled agent", FleetShape::TwoSites);
    fleet.tell("the host of db loses the RPC port".to_owned());
    fleet.workload.expect_failure_of_db();
    let host = &fleet.clients[DB_CLIENT].machine;
    let targets: Vec<_> = fleet.servers.iter().map(|server| server.machine.rpc()).collect();
    let blocked = step("block the port", || BlockedPort::new(&[host.address], &targets));
    // An agent stalls only with a change to deliver.
    let check = json!({"Name": "change", "TTL": "1h", "Status": "passing"});
    let _unconfirmed = host.operator().send("PUT", "/v1/agent/check/register", &check);
    wait("status names the agent", || fleet.operator().reports(&["cannot deliver"]));
    fleet.workload.require_failover(REMOTE_DB);
    step("a name without failover keeps the last instance", || keeps_local_db(&fleet));
    drop(blocked);
    fleet.end_faults();
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn failover_ignores_elections_and_restarts_and_returns_when_health_is_known() {
    let mut fleet = Fleet::start("no flapping", FleetShape::TwoSites);
    fleet.workload.pin_failover(Some(LOCAL_DB));
    let leader = step("find the leader", || leader_known_to(&fleet, 0));
    fleet.tell(format!("the leader server-{leader} crashes"));
    fleet.servers[leader].power_off();
    wait("another server leads", || {
        ensure!(leader_known_to(&fleet, (leader + 1) % fleet.servers.len())? != leader, "the leader is unchanged");
        Ok(())
    });
    fleet.servers[leader].power_on();
    fleet.wait_for_servers();

    fleet.restart_servers();
    fleet.settle();
    fleet.workload.pin_failover(None);
    fleet.workload.require_no_violations();

    fleet.lose_quorum_and_db(step("find the leader", || leader_known_to(&fleet, 0)));
    fleet.end_faults();
}

#[test]
#[ignore = "needs root; run .ci/suite resilience"]
fn other_sites_leave_the_primary_only_after_a_long_silence() {
    let mut fleet = Fleet::start("a preferred site", FleetShape::ThreeSites);
    fleet.restart_servers();
    fleet.workload.require_no_violations();
    fleet.tell("dc2 is drained".to_owned());
    step("drain", || fleet.operator().run("federation drain dc2"));
    fleet.drained = Some("dc2");
    fleet.restart_servers();
    fleet.cut_wan_briefly();
    fleet.cut_wan_until_failover();
    step("undrain", || fleet.operator().run("federation undrain dc2"));
    fleet.drained = None;
    fleet.end_faults();
}

#[test]
#[ignore = "needs root; run .ci/suite resilience"]
fn a_survivor_without_the_wan_prefers_unknown_health_to_an_unreachable_site() {
    let mut fleet = Fleet::start("no quorum and no WAN", FleetShape::TwoSites);
    block_wan_of_server(&mut fleet, 2);
    fleet.lose_quorum_and_db(2);
    fleet.end_faults();
}

fn keeps_local_db(fleet: &Fleet) -> Result<()> {
    fleet.clients[0].machine.agent().resolves("db.service", &[&LOCAL_DB.to_string()])
}

/// Returns the number of the server that this one takes for the leader.
fn leader_known_to(fleet: &Fleet, number: usize) -> Result<usize> {
    let leader = fleet.servers[number].machine.agent().get("/v1/status/leader")?.json()?;
    let leader = leader.as_str().unwrap_or_default().parse().context("no leader")?;
    fleet.servers.iter().position(|server| server.machine.rpc() == leader).context("an unknown leader")
}
