//! The outages of a fleet with three datacenters. Each also checks the answers while it lasts, so most begin by waiting
//! until the earlier faults have no effect on those.

use std::net::{Ipv4Addr, SocketAddr};

use anyhow::{Result, ensure};
use rand::RngExt as _;
use rand::rngs::StdRng;
use serde_json::{Value, json};
use tribune_integration::BlockedPort;
use tribune_integration::agent::contains;
use tribune_integration::machine::Machine;
use tribune_integration::step::{hold, step, wait};

use super::events::{FleetEvent, lose_power, rebuild};
use super::fleet::{Fleet, FleetHost};
use super::workload::DB_CLIENT;
use crate::federation::site_copy::widen_policy_between_requests;

pub(super) const OUTAGES: [FleetEvent; 15] = [
    lose_power_and_a_host,
    block_rpc_of_all_clients,
    |fleet, _, _| fleet.stop_all_servers(),
    fill_all_disks,
    return_lost_servers,
    |fleet, number, _| block_wan_of_server(fleet, number),
    widen_policy_during_cut,
    |fleet, _, _| fleet.stop_server_of_other_site(),
    |fleet, _, random| fleet.lose_packets_of_rare_reader(random.random()),
    |fleet, number, _| fleet.lose_quorum_and_db(number),
    |fleet, number, _| fleet.isolate_server(number),
    |fleet, number, _| fleet.split_site(number),
    |fleet, _, _| fleet.restart_servers(),
    |fleet, _, _| fleet.cut_wan_briefly(),
    |fleet, _, _| fleet.cut_wan_until_failover(),
];

fn lose_power_and_a_host(fleet: &mut Fleet, number: usize, random: &mut StdRng) {
    fleet.settle();
    fleet.clients[number].power_off();
    lose_power(fleet, number, random);
    fleet.tell(format!("client-{number} stays off"));
    wait("its instance is removed", || fleet.check_answers());
}

fn block_rpc_of_all_clients(fleet: &mut Fleet, _: usize, _: &mut StdRng) {
    fleet.settle();
    // An agent that is still stalled from an earlier outage would rightly leave service before the others stall.
    wait("no agent is stalled", || {
        let members = fleet.operator().get("/v1/agent/members")?.json()?;
        let is_stalled = |member: &Value| member["Status"] == 1 && member["Tags"]["sync"] == "stalled";
        ensure!(!members.as_array().into_iter().flatten().any(is_stalled), "{members}");
        Ok(())
    });
    fleet.tell("all client hosts lose the RPC port".to_owned());
    fleet.workload.expect_failure_of_db();
    let targets: Vec<SocketAddr> = fleet.servers.iter().map(|server| server.machine.rpc()).collect();
    let _blocked = step("block the port", || BlockedPort::new(&addresses(&fleet.clients), &targets));
    // An agent stalls only with a change to deliver. The others have their deployments.
    let check = json!({"Name": format!("check-{}", fleet.story.len()), "TTL": "1h", "Status": "passing"});
    let idle = fleet.clients[DB_CLIENT].machine.with_token(&fleet.management_token);
    let _unconfirmed = idle.send("PUT", "/v1/agent/check/register", &check);
    wait("status names the agents", || {
        step("the last instances stay", || serve_instances(&fleet.servers, &fleet.clients));
        fleet.operator().reports(&["and 2 more cannot deliver"])
    });
    hold("they still stay", 3, || serve_instances(&fleet.servers, &fleet.clients));
}

fn fill_all_disks(fleet: &mut Fleet, number: usize, _: &mut StdRng) {
    fleet.settle();
    fleet.tell(format!("the servers' disks are full, and client-{number} is switched off"));
    fleet.workload.oracle().may_be_provisional = true;
    let disks: Vec<_> = fleet.servers.iter().filter_map(|server| server.machine.disk.as_ref()).collect();
    step("fill the disks", || disks.iter().try_for_each(|disk| disk.fill()));
    wait("writes fail", || fleet.operator().fails("PUT", "/v1/kv/probe", 500, ""));
    fleet.clients[number].power_off();
    wait("its instance is removed", || serve_instances(&fleet.servers, &fleet.clients));
    wait("status names the cause", || fleet.operator().reports(&["is nearly full"]));
    step("free the space", || disks.iter().try_for_each(|disk| disk.clear()));
    wait("writes work", || fleet.operator().ok("PUT", "/v1/kv/probe", &json!(1)).map(drop));
}

fn return_lost_servers(fleet: &mut Fleet, number: usize, random: &mut StdRng) {
    fleet.settle();
    fleet.tell(format!("client-{number} is switched off"));
    fleet.clients[number].power_off();
    let mut lost = rebuild(fleet, false, random);
    wait("hosts and sites use the rebuild", || fleet.check_answers());

    fleet.tell("two of the lost servers get power again".to_owned());
    lost.remove(number);
    lost.iter_mut().for_each(FleetHost::power_on);
    fleet.abandoned = lost;
    fleet.has_former_server = true;
    for agent in [fleet.sites[0].operator(), fleet.operator()] {
        wait("status names them", || agent.reports(&["its former servers"]));
    }
    hold("nobody uses them", 5, || fleet.check_answers());
}

pub(crate) fn block_wan_of_server(fleet: &mut Fleet, number: usize) {
    fleet.firewall = None;
    fleet.settle();
    fleet.tell(format!("server-{number} loses its access to the WAN"));
    let sites: Vec<&Machine> = fleet.sites.iter().collect();
    let rules = step("block it", || cut_wan(&[&fleet.servers[number].machine], &sites));
    fleet.firewall = Some((number, rules));
    for server in &fleet.servers {
        let agent = server.machine.with_token(&fleet.management_token);
        wait("status names it", || {
            // An idle connection is found dead by the first request that uses it.
            let _outcome = fleet.check_answers();
            contains(&agent.try_run("status")?.1, &[&format!("Server server-{number} cannot connect")])
        });
    }
    wait("the dead connections are gone", || fleet.check_answers());
    hold("no request fails", 5, || fleet.check_answers());
}

fn widen_policy_during_cut(fleet: &mut Fleet, _: usize, _: &mut StdRng) {
    fleet.settle();
    fleet.tell("a policy is widened while dc2 is cut from the primary".to_owned());
    let servers: Vec<&Machine> = fleet.servers.iter().map(|server| &server.machine).collect();
    let sites = [&fleet.operator(), &fleet.sites[0].operator(), &fleet.sites[1].operator()];
    let service = format!("service-{}", fleet.story.len());
    fleet.workload.oracle().moves.note_silence();
    widen_policy_between_requests(&service, sites, || cut_wan(&servers, &[&fleet.sites[0]]));
}

/// Drops the WAN traffic between two groups of servers, in both directions.
pub(super) fn cut_wan(one: &[&Machine], other: &[&Machine]) -> Result<Vec<BlockedPort>> {
    let block = |(from, to): (&[&Machine], &[&Machine])| {
        let sources: Vec<Ipv4Addr> = from.iter().map(|server| server.address).collect();
        BlockedPort::new(&sources, &to.iter().map(|server| server.wan()).collect::<Vec<_>>())
    };
    [(one, other), (other, one)].into_iter().map(block).collect()
}

/// Checks that DNS on these hosts has the instances of exactly the clients that are running.
pub(super) fn serve_instances(hosts: &[FleetHost], clients: &[FleetHost]) -> Result<()> {
    let mut instances: Vec<String> = addresses(clients).iter().map(ToString::to_string).collect();
    instances.sort();
    for FleetHost { machine, .. } in hosts {
        let found = machine.agent().addresses("web.service")?;
        ensure!(found == instances, "DNS on {} has {found:?} instead of {instances:?}", machine.name);
    }
    Ok(())
}

fn addresses(hosts: &[FleetHost]) -> Vec<Ipv4Addr> {
    hosts.iter().filter(|host| host.is_running).map(|host| host.machine.address).collect()
}
