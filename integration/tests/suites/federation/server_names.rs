//! Hosts and sites find servers that have moved by the DNS names in their invitations.

use std::fs;

use anyhow::ensure;
use tribune_integration::Host;
use tribune_integration::machine::{HOSTS_FILE, Machine};
use tribune_integration::step::wait;

pub(crate) const NAME: &str = "servers.example.test";

pub(crate) fn point_name_at(server: &Machine, resolvers: [&Machine; 2]) {
    for machine in resolvers {
        fs::write(machine.path(HOSTS_FILE), format!("{} {NAME}\n", server.address)).unwrap();
    }
}

/// Kills a host's agent, and gives the host another address.
pub(crate) fn renumbered(mut machine: Machine) -> Machine {
    machine.kill();
    machine.at_address(Host::loopback().address)
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn a_host_and_a_site_follow_the_name_in_their_invitation() {
    let server = Machine::new("server-1").initialized();
    let [client, site] = ["client-1", "site-1"].map(Machine::new);
    point_name_at(&server, [&client, &site]);
    let client = client.joined(&server.invite(&format!("-client -address={NAME}:{}", server.rpc().port())));
    let site = site.federated(&server.invite(&format!("-datacenter=dc2 -address={NAME}:{}", server.wan().port())));
    wait("the site has completed its setup", || {
        ensure!(!site.path("data/setup.json").exists(), "the setup file remains");
        server.operator().reaches("dc2")
    });

    // The others move too, so that the server cannot call them, as if they were behind NAT.
    let [mut server, mut client, mut site] = [server, client, site].map(renumbered);
    client.start();
    site.start();
    server.start();
    server.wait_for_management();
    site.wait_for_management();

    point_name_at(&server, [&client, &site]);
    client.wait_for_dns();
    wait("the site has reconnected", || server.operator().reaches("dc2"));
}
