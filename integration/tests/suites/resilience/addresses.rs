//! A host whose interfaces come late, change, or get company. Each host has its own network namespace.

use std::net::Ipv4Addr;
use std::process::Command;

use anyhow::{Result, ensure};
use hickory_proto::rr::RecordType;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};
use tribune_integration::agent::contains;
use tribune_integration::machine::{Machine, succeeded, tribune};
use tribune_integration::step::{step, wait};
use tribune_integration::{Host, Network};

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
    add_interface(host, "nat0", "192.168.99.15/24");
    ip(host, "address flush dev eth0");

    let mut client = unattended("client-1", host, &json!({"invitation": server.invite("-client")}));
    client.start();
    wait("it tries to join", || contains(&client.read("log"), &["Joining datacenter"]));
    send_signal(&client, Signal::SIGHUP);
    ip(host, &format!("address add {}/24 dev eth0", host.address));
    client.wait_for_dns();
}

#[test]
#[ignore = "needs root; run .ci/suite resilience"]
fn a_host_that_enrolls_by_itself_advertises_the_network_of_its_servers() {
    let network = Network::create(2).unwrap();
    let host = &network.hosts()[1];
    let server = Machine::on_host("server-1", &network.hosts()[0]).initialized();
    add_interface(host, "nat0", "192.168.99.15/24");
    ip(host, "route add default via 192.168.99.2");

    let mut client = unattended("client-1", host, &json!({"invitation": server.invite("-client")}));
    client.start();
    client.wait_for_dns();
    client.stop();
    client.start();
    client.wait_for_dns();
}

#[test]
#[ignore = "needs root; run .ci/suite resilience"]
fn hosts_and_sites_with_only_ipv6_enroll_by_themselves() {
    let network = Network::create(3).unwrap();
    let hosts = network.hosts();
    let server = server_with_ipv6(&hosts[0]);
    for (number, host) in hosts.iter().enumerate().skip(1) {
        ip(host, "address flush dev eth0");
        ip(host, &format!("address add fd00:7::{}/64 dev eth0", number + 1));
    }

    let mut client = unattended("client-1", &hosts[1], &json!({"invitation": server.invite("-client")}));
    client.start();
    wait("the host is in DNS", || has_ipv6_record(&server, "client-1.node", "fd00:7::2"));
    let mut site = unattended("site-1", &hosts[2], &json!({"invitation": server.invite("-datacenter=dc2")}));
    site.start();
    wait("the site runs", || contains(&site.read("log"), &["Cluster Addr: fd00:7::3 "]));
}

#[test]
#[ignore = "needs root; run .ci/suite resilience"]
fn a_host_that_reaches_its_servers_over_both_ip_versions_keeps_ipv4() {
    let network = Network::create(2).unwrap();
    let [first, second] = network.hosts() else { unreachable!() };
    ip(first, "address add fd00:7::1/64 dev eth0 nodad");
    ip(second, "address add fd00:7::2/64 dev eth0 nodad");
    let changes = json!({"advertise_addr_ipv6": "fd00:7::1"});
    let server = Machine::on_host("server-1", first).configured(&changes).initialized();
    let invitation = server.invite(&format!("-client -address=[fd00:7::1]:8300 -address={}:8300", first.address));

    let mut client = unattended("client-1", second, &json!({"invitation": invitation}));
    client.start();
    wait("it starts", || contains(&client.read("log"), &["Cluster Addr"]));
    step("with IPv4", || contains(&client.read("log"), &[&format!("Cluster Addr: {} ", second.address)]));
    client.wait_for_dns();
}

#[test]
#[ignore = "needs root; run .ci/suite resilience"]
fn join_avoids_a_temporary_ipv6_address() {
    let network = Network::create(2).unwrap();
    let host = &network.hosts()[1];
    let server = server_with_ipv6(&network.hosts()[0]);
    step("enable privacy extensions", || {
        succeeded(command_on(host, "sh").args(["-c", "echo 2 >/proc/sys/net/ipv6/conf/eth0/use_tempaddr"]).output()?)
    });
    ip(host, "address add fd00:7::2/64 dev eth0 mngtmpaddr");
    wait("it has a temporary address", || contains(&ip(host, "address show temporary -tentative"), &["fd00:7:"]));
    wait("it has a stable one", || contains(&ip(host, "address show -tentative"), &["fd00:7::2/"]));

    let mut client = Machine::on_host("client-1", host);
    step("join", || contains(&client.join("", &server.invite("-client"))?, &["Address: fd00:7::2 "]));
    client.start();
    wait("the host is in DNS", || has_ipv6_record(&server, "client-1.node", "fd00:7::2"));

    // A host that has joined over IPv6 keeps that version, and its key for it removes no A record.
    client.stop();
    let mut client = client.configured(&json!({"advertise_addr_ipv6": "fd00:7::2"}));
    client.start();
    client.wait_for_dns();
    wait("it has both records", || has_ipv6_record(&client, "client-1.node", "fd00:7::2"));
}

#[test]
#[ignore = "needs root; run .ci/suite resilience"]
fn join_waits_for_the_detection_of_duplicate_ipv6_addresses() {
    let network = Network::create(2).unwrap();
    let host = &network.hosts()[1];
    let server = server_with_ipv6(&network.hosts()[0]);
    let invitation = server.invite("-client");
    ip(host, "address add fd00:7::2/64 dev eth0 nodad");
    step("prolong the detection", || {
        succeeded(command_on(host, "sh").args(["-c", "echo 4 >/proc/sys/net/ipv6/conf/eth0/dad_transmits"]).output()?)
    });
    ip(host, "address add fd00:8::2/64 dev eth0");

    let client = Machine::on_host("client-1", host);
    step("join", || contains(&client.join("", &invitation)?, &["Address: fd00:7::2 "]));
}

#[test]
#[ignore = "needs root; run .ci/suite resilience"]
fn an_ipv6_address_is_advertised_in_addition() {
    let network = Network::create(2).unwrap();
    let host = &network.hosts()[1];
    let server = Machine::on_host("server-1", &network.hosts()[0]).initialized();
    ip(host, "address add fd00:7::2/64 dev eth0 nodad");
    let changes = json!({"advertise_addr_ipv6": "fd00:7::2"});

    ip(host, &format!("address delete {}/24 dev eth0", host.address));
    let mut alone = single_server(host, &changes);
    alone.start();
    wait("it waits for DHCP", || contains(&alone.read("log"), &["Waiting for a private IPv4 address"]));
    ip(host, &format!("address add {}/24 dev eth0", host.address));
    alone.wait_for_dns();
    step("AAAA", || has_ipv6_record(&alone, "alone.node", "fd00:7::2"));
    drop(alone);

    let joined = Machine::on_host("server-2", host).configured(&changes).joined(&server.invite("-server"));
    wait("AAAA", || has_ipv6_record(&joined, "server-2.node", "fd00:7::2"));
    wait("it is alive at its IPv4 address", || {
        contains(&server.run("members")?, &[&format!("server-2 {}:8301 alive", host.address)])
    });
}

#[test]
#[ignore = "needs root; run .ci/suite resilience"]
fn templates_wait_for_their_interface() {
    let network = Network::create(1).unwrap();
    let host = &network.hosts()[0];
    ip(host, &format!("route add default via {}", host.address));
    let template = r#"{{ GetInterfaceIP "vpn0" }}"#;
    let list = format!("{} {template}", host.address);
    for (key, changes, expected) in [
        ("bind_addr", json!({"bind_addr": template}), r#""AdvertiseAddrLAN":"10.8.0.2""#),
        ("advertise_addr", json!({"advertise_addr": template}), r#""AdvertiseAddrLAN":"10.8.0.2""#),
        ("advertise_addr_wan", json!({"advertise_addr_wan": template}), r#""AdvertiseAddrWAN":"10.8.0.2""#),
        ("serf_lan", json!({"serf_lan": template}), "tcp://10.8.0.2:8301"),
        ("client_addr", json!({"client_addr": list}), "tcp://10.8.0.2:8500"),
        ("addresses.dns", json!({"addresses": {"dns": template}}), "udp://10.8.0.2:8600"),
    ] {
        let mut agent = single_server(host, &changes);
        agent.start();
        wait(key, || contains(&agent.read("log"), &[&format!("Waiting for an address that matches {key} =")]));
        send_signal(&agent, Signal::SIGHUP);
        let validated = validate(host, &agent);
        assert_eq!(validated.is_ok(), key != "bind_addr", "{key}: {validated:?}");

        add_interface(host, "vpn0", "10.8.0.2/24");
        wait(key, || contains(&agent.agent().get("/v1/agent/self")?.text(), &[expected]));
        ip(host, "link delete vpn0");
        step("a reload needs no interface", || agent.agent().ok("PUT", "/v1/agent/reload", &Value::Null));
    }
}

#[test]
#[ignore = "needs root; run .ci/suite resilience"]
fn only_an_optional_address_stops_being_awaited() {
    let network = Network::create(3).unwrap();
    let [first, second, third] = network.hosts() else { unreachable!() };
    ip(third, "address flush dev eth0");
    ip(third, "address add fd00:7::3/64 dev eth0 nodad");
    let mut only_ipv6 = single_server(third, &json!({"advertise_addr_ipv6": "fd00:7::3"}));
    only_ipv6.start();
    let template = "{{ GetPublicIP }}";
    let mut required = single_server(first, &json!({"advertise_addr": template}));
    required.start();
    wait("it waits", || contains(&required.read("log"), &["Waiting for", "change it in"]));
    let mut optional = single_server(second, &json!({"advertise_addr_wan": template}));
    optional.start();
    optional.wait_for_dns();
    wait("IPv6 suffices", || contains(&only_ipv6.read("log"), &["Cluster Addr: fd00:7::3 "]));
    assert!(!required.read("log").contains("Starting"));

    // The remedy needs no restart.
    required.configured(&json!({"advertise_addr": first.address})).wait_for_dns();
}

#[test]
#[ignore = "needs root; run .ci/suite resilience"]
fn the_bridge_of_a_vlan_is_not_taken_for_one_of_docker() {
    let network = Network::create(1).unwrap();
    let host = &network.hosts()[0];
    ip(host, "address flush dev eth0");
    add_interface(host, "br-7f3a09c4e1b2", "172.18.0.1/16");
    add_interface(host, "br-100", &format!("{}/24", host.address));
    let mut agent = single_server(host, &json!({}));
    agent.start();
    wait("it starts", || contains(&agent.read("log"), &[&format!("Cluster Addr: {} ", host.address)]));
}

#[test]
#[ignore = "needs root; run .ci/suite resilience"]
fn late_dhcp_is_awaited() {
    let network = Network::create(1).unwrap();
    let host = &network.hosts()[0];
    ip(host, "address flush dev eth0");
    let mut agent = single_server(host, &json!({}));
    step("validate", || contains(&validate(host, &agent)?, &["the agent waits for a private IPv4 address"]));
    let refused = succeeded(Machine::on_host("server-1", host).host_command("init").output().unwrap());
    assert!(refused.unwrap_err().to_string().contains("does not have a private IPv4 address"));
    agent.start();
    wait("it waits", || contains(&agent.read("log"), &["Waiting for a private IPv4 address"]));
    agent.stop();

    // None of these is the address that the host will have.
    add_interface(host, "docker0", "172.17.0.1/16");
    ip(host, "address add 169.254.7.7/16 dev eth0");
    ip(host, "address add fd00:7::1/64 dev eth0 nodad");
    let mut agent = single_server(host, &json!({}));
    agent.start();
    wait("it waits", || contains(&agent.read("log"), &["Waiting for a private IPv4 address"]));
    ip(host, &format!("address add {}/24 dev eth0", host.address));
    agent.wait_for_dns();
}

/// Returns a host on which neither `init` nor `join` will run.
fn unattended(name: &str, host: &Host, changes: &Value) -> Machine {
    let machine = Machine::on_host(name, host);
    let identity = json!({"node_name": name, "data_dir": machine.path("data")});
    machine.configured(&identity).configured(changes)
}

/// Returns a server with a configuration like Consul's.
fn single_server(host: &Host, changes: &Value) -> Machine {
    // It has no TLS, and the tests give it addresses in many networks.
    let server = json!({"server": true, "bootstrap_expect": 1, "unauthenticated_networks": ["0.0.0.0/0", "::/0"]});
    unattended("alone", host, &server).configured(changes)
}

fn server_with_ipv6(host: &Host) -> Machine {
    ip(host, "address add fd00:7::1/64 dev eth0 nodad");
    Machine::on_host("server-1", host).configured(&json!({"advertise_addr": "fd00:7::1"})).initialized()
}

fn has_ipv6_record(machine: &Machine, name: &str, expected: &str) -> Result<()> {
    let answers = machine.agent().query(name, RecordType::AAAA)?.answers;
    ensure!(answers.iter().any(|record| record.data.to_string() == expected), "{name}: {answers:?}");
    Ok(())
}

fn validate(host: &Host, machine: &Machine) -> Result<String> {
    let mut command = command_on(host, "env");
    succeeded(command.arg(tribune("").get_program()).arg("validate").arg(machine.path("config")).output()?)
}

fn send_signal(machine: &Machine, signal: Signal) {
    kill(Pid::from_raw(machine.pid().cast_signed()), signal).unwrap();
}

fn add_interface(host: &Host, name: &str, address: &str) {
    ip(host, &format!("link add {name} type bridge"));
    ip(host, &format!("address add {address} dev {name}"));
    ip(host, &format!("link set {name} up"));
}

fn ip(host: &Host, arguments: &str) -> String {
    step(arguments, || succeeded(command_on(host, "ip").args(arguments.split(' ')).output()?))
}

fn command_on(host: &Host, program: &str) -> Command {
    let mut command = Command::new(&host.wrapper[0]);
    command.args(&host.wrapper[1..]).arg(program);
    command
}
