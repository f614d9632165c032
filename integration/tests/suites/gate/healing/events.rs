//! What can happen to a fleet. A fault of a client host may last through later events. The servers get their quorum back
//! first, because no design survives the loss of that.

use std::fs;

use anyhow::ensure;
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use tribune_integration::ShiftedClock;
use tribune_integration::machine::{MANAGEMENT_FILE, succeeded, tribune};
use tribune_integration::step::{step, wait};

use super::fleet::{Fleet, FleetHost, FleetShape, HOSTS_PER_ROLE};
use super::outages::OUTAGES;
use crate::federation::server_names::renumbered;

const HOUR: i64 = 3600;
/// A wrong time zone, an empty battery, and a date after the end of every certificate.
const CLOCK_ERRORS: [i64; 3] = [-2 * HOUR, -400 * 24 * HOUR, 10 * 24 * HOUR];

/// Changes the fleet, at the host with the given number.
pub(super) type FleetEvent = fn(&mut Fleet, usize, &mut StdRng);

const EVENTS: [FleetEvent; 12] = [
    switch_client_off,
    keep_client_off_for_days,
    lose_power,
    change_address,
    set_clock_wrong,
    leave_and_return,
    reset_and_join,
    expel_and_reuse_name,
    take_name_of_absent_host,
    replace_server,
    rotate_ca,
    restore,
];

/// Plays one event, and sometimes watches its consequences before the next one strikes.
pub(super) fn play_one(fleet: &mut Fleet, random: &mut StdRng) {
    let is_outage = fleet.shape == FleetShape::ThreeSites && random.random();
    let event = if is_outage { OUTAGES.choose(random) } else { EVENTS.choose(random) }.unwrap();
    fleet.release_next_version();
    event(fleet, random.random_range(..HOSTS_PER_ROLE), random);
    fleet.wait_for_servers();
    if random.random() {
        fleet.watch_briefly();
    }
    fleet.workload.require_no_violations();
}

fn switch_client_off(fleet: &mut Fleet, number: usize, _: &mut StdRng) {
    fleet.tell(format!("client-{number} is switched off"));
    fleet.clients[number].power_off();
}

fn keep_client_off_for_days(fleet: &mut Fleet, number: usize, _: &mut StdRng) {
    fleet.tell(format!("client-{number} is off for days"));
    fleet.clients[number].power_off();
    // If most hosts are off, a leader that has never seen this one in gossip first waits a minute for it.
    let limit = 2 * tribune_integration::step::LIMIT;
    let name = format!("client-{number}");
    tribune_integration::eventually("it is absent", limit, || Ok(fleet.is_absent(&name).unwrap_or(false))).unwrap();
}

pub(super) fn lose_power(fleet: &mut Fleet, _: usize, _: &mut StdRng) {
    fleet.tell("the power fails".to_owned());
    let mut hosts: Vec<_> = fleet.clients.iter_mut().chain(&mut fleet.servers).filter(|it| it.is_running).collect();
    hosts.iter_mut().for_each(|host| host.power_off());
    hosts.iter_mut().for_each(|host| host.power_on());
}

fn change_address(fleet: &mut Fleet, number: usize, random: &mut StdRng) {
    let hosts = if random.random() { &mut fleet.servers } else { &mut fleet.clients };
    let mut host = hosts.remove(number);
    host.power_off();
    hosts.insert(number, FleetHost { machine: renumbered(host.machine), ..host });
    hosts[number].power_on();
    let name = hosts[number].machine.name.clone();
    fleet.tell(format!("{name} boots with another address"));
    fleet.publish_servers();
}

fn set_clock_wrong(fleet: &mut Fleet, number: usize, random: &mut StdRng) {
    let seconds = *CLOCK_ERRORS.choose(random).unwrap();
    // A majority of the servers' clocks must be right.
    let is_server = random.random::<bool>() && fleet.servers.iter().all(|server| server.clock.is_none());
    let host = if is_server { &mut fleet.servers[number] } else { &mut fleet.clients[number] };
    let clock = step("build a clock", ShiftedClock::create);
    clock.shift(seconds).unwrap();
    host.power_off();
    host.clock = Some(clock);
    host.power_on();
    let name = host.machine.name.clone();
    fleet.tell(format!("{name} boots with its clock {} hours off", seconds / HOUR));
}

fn leave_and_return(fleet: &mut Fleet, number: usize, random: &mut StdRng) {
    let is_server = random.random();
    fleet.tell(format!("{}-{number} leaves and is started again", if is_server { "server" } else { "client" }));
    let host = if is_server { &mut fleet.servers[number] } else { &mut fleet.clients[number] };
    host.power_on();
    fleet.workload.host_stops(&host.machine.name);
    wait("leave", || host.machine.run_as_root("leave").map(drop));
    wait("it exits", || host.machine.exit_code().map(drop));
    host.power_off();
    host.power_on();
}

fn reset_and_join(fleet: &mut Fleet, number: usize, _: &mut StdRng) {
    fleet.tell(format!("client-{number} is reset, and a new host takes its name"));
    let host = &mut fleet.clients[number];
    host.power_on();
    host.machine.wait_for_dns();
    fleet.workload.host_stops(&host.machine.name);
    let arguments = format!("reset -config-dir={}", host.machine.path("config").display());
    step("reset", || {
        let output = succeeded(tribune(&arguments).output()?)?;
        ensure!(!output.contains("may still be taken"), "{output}");
        Ok(())
    });
    fleet.clients[number] = fleet.new_client(&format!("client-{number}"), "");
}

fn expel_and_reuse_name(fleet: &mut Fleet, number: usize, _: &mut StdRng) {
    fleet.tell(format!("client-{number} is expelled but keeps running, and a new host takes its name"));
    fleet.workload.host_stops(&format!("client-{number}"));
    step("expel", || fleet.operator().run(&format!("expel client-{number}")));
    cast_out_client(fleet, number);
}

fn take_name_of_absent_host(fleet: &mut Fleet, number: usize, random: &mut StdRng) {
    keep_client_off_for_days(fleet, number, random);
    fleet.tell("a new host takes its name, and then it boots".to_owned());
    cast_out_client(fleet, number);
}

fn cast_out_client(fleet: &mut Fleet, number: usize) {
    let successor = fleet.new_client(&format!("client-{number}"), "");
    let outcast = std::mem::replace(&mut fleet.clients[number], successor);
    fleet.outcasts.push(outcast.into_outcast());
}

fn replace_server(fleet: &mut Fleet, number: usize, _: &mut StdRng) {
    // The first server takes the operator's commands.
    let number = number.max(1);
    fleet.tell(format!("server-{number} fails, is replaced, and then boots"));
    fleet.servers[number].power_off();
    let successor = fleet.join(&format!("server-{number}"), &format!("-server -replace=server-{number}"));
    let outcast = std::mem::replace(&mut fleet.servers[number], FleetHost::running(successor, &fleet.workload));
    fleet.publish_servers();
    fleet.wait_for_servers();
    fleet.outcasts.push(outcast.into_outcast());
}

fn rotate_ca(fleet: &mut Fleet, _: usize, _: &mut StdRng) {
    fleet.tell("the CA is rotated".to_owned());
    step("rotate", || fleet.operator().run("tls ca rotate"));
}

fn restore(fleet: &mut Fleet, _: usize, random: &mut StdRng) {
    let keeps_address = random.random();
    rebuild(fleet, keeps_address, random);
}

/// Replaces all servers with new ones that are restored from a backup. Returns the lost ones, which are off.
pub(super) fn rebuild(fleet: &mut Fleet, keeps_address: bool, random: &mut StdRng) -> Vec<FleetHost> {
    fleet.tell(format!(
        "all servers are lost, and restored at {} address",
        if keeps_address { "an old" } else { "a new" }
    ));
    let saved = &fleet.servers[0].machine;
    let backup = fleet.shared.path().join("backup");
    let secret = fleet.shared.path().join("secret");
    wait("save a backup", || saved.run(&format!("backup save {}", backup.display())).map(drop));
    let arguments = format!("backup secret -data-dir={}", saved.path("data").display());
    fs::write(&secret, step("print the secret", || succeeded(tribune(&arguments).output()?))).unwrap();
    let token = saved.management_token();

    let mut machine = fleet.new_machine("server-0");
    if keeps_address {
        machine = machine.at_address(saved.address);
    }
    fleet.has_former_server |= fleet.outcasts.iter().any(|outcast| outcast.name.starts_with("server"));
    let mut lost = std::mem::take(&mut fleet.servers);
    lost.iter_mut().for_each(FleetHost::power_off);
    fleet.workload.oracle().is_restoring = true;
    fleet.workload.oracle().may_have_diverged = true;
    let arguments = format!("init -restore={} -secret-file={}", backup.display(), secret.display());
    let has_replaced_server = fleet.outcasts.iter().any(|outcast| outcast.name.starts_with("server"));
    step("restore", || match succeeded(machine.host_command(&arguments).output()?) {
        // Nothing tells such a server from a surviving one. The story keeps it running, which it must not harm.
        Err(refusal) if has_replaced_server && refusal.to_string().contains("was replaced or expelled") => {
            succeeded(machine.host_command(&format!("{arguments} -force")).output()?)
        }
        outcome => outcome,
    });
    fs::write(machine.path(MANAGEMENT_FILE), token).unwrap();
    machine.start();
    fleet.servers.push(FleetHost::running(machine, &fleet.workload));
    // Until `retry_join` leads to the new server, the hosts are missing, and `status` must say so.
    if !keeps_address && random.random() {
        fleet.wait_for_servers();
        assert!(fleet.says_healthy().is_err());
    }
    fleet.add_servers();
    lost
}
