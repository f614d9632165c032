//! An enrolled host whose interfaces come late, change, or get company. Each host has its own network namespace.

use std::net::Ipv4Addr;
use std::process::Command;

use serde_json::json;
use tribune_integration::{Host, Network};

use crate::enrollment::machine::{Machine, succeeded};
use crate::wan_acceptance::agent::contains;
use crate::wan_acceptance::step::{step, wait};

#[test]
#[ignore = "needs root; run .ci/suite resilience"]
fn a_host_waits_for_its_address_and_follows_its_interface() {
    let network = Network::create(2).unwrap();
    let host = &network.hosts()[1];
    let server = Machine::on_host("server-1", &network.hosts()[0]).initialized();
    let mut client = Machine::on_host("client-1", host).joined(&server.invite("-client"));

    client.kill();
    ip(host, "address flush dev eth0");
    client.start();
    wait("it waits for DHCP", || contains(&client.read("log"), &["Waiting for an address on eth0"]));
    ip(host, &format!("address add {}/24 dev eth0", host.address));
    client.wait_for_dns();

    let [a, b, c, _] = host.address.octets();
    client.address = Ipv4Addr::new(a, b, c, 99);
    ip(host, "address flush dev eth0");
    ip(host, &format!("address add {}/24 dev eth0", client.address));
    wait("it exits, so that systemd restarts it", || client.exit_code().map(drop));
    assert_eq!(client.exit_code().unwrap(), Some(1));
    client.kill();
    client.start();
    client.wait_for_dns();
}

#[test]
#[ignore = "needs root; run .ci/suite resilience"]
fn a_host_keeps_its_address_when_docker_and_a_vpn_are_installed() {
    let network = Network::create(1).unwrap();
    let host = &network.hosts()[0];
    add_interface(host, "public0", "203.0.113.2/24");
    ip(host, "route add default via 203.0.113.1");
    let mut server = Machine::on_host("server-1", host).initialized();

    server.stop();
    add_interface(host, "docker0", "172.17.0.1/16");
    add_interface(host, "tailscale0", "100.64.0.7/32");
    server.start();
    server.wait_for_dns();
}

#[test]
#[ignore = "needs root; run .ci/suite resilience"]
fn a_host_that_enrolls_by_itself_waits_for_its_vpn() {
    let network = Network::create(2).unwrap();
    let host = &network.hosts()[1];
    let server = Machine::on_host("server-1", &network.hosts()[0]).initialized();
    add_interface(host, "public0", "203.0.113.2/24");
    ip(host, "address flush dev eth0");

    let client = Machine::on_host("client-1", host);
    let changes =
        json!({"node_name": client.name, "data_dir": client.path("data"), "invitation": server.invite("-client")});
    let mut client = client.configured(&changes);
    client.start();
    wait("it tries to join", || contains(&client.read("log"), &["Joining datacenter"]));
    ip(host, &format!("address add {}/24 dev eth0", host.address));
    client.wait_for_dns();
}

fn add_interface(host: &Host, name: &str, address: &str) {
    ip(host, &format!("link add {name} type bridge"));
    ip(host, &format!("address add {address} dev {name}"));
    ip(host, &format!("link set {name} up"));
}

fn ip(host: &Host, arguments: &str) {
    let mut command = Command::new(&host.wrapper[0]);
    command.args(&host.wrapper[1..]).arg("ip").args(arguments.split(' '));
    step(arguments, || succeeded(command.output()?));
}
