//! `init` and `join` on packaged hosts with firewalls, several interfaces and mistyped flags.

use super::BINARY;
use super::lab::Lab;
use crate::fixtures::page::Step;

pub(super) const HOSTS: &str = "server1=10.0.1.11 new=10.0.1.12";
pub(super) const JOIN: &str = "ssh new sudo tribune join -invite-file=- <invitation";

/// Gives a host a default route through an address that the others cannot reach.
const ADD_NAT: &str = "sudo ip -batch - <<END
link add nat0 type veth peer name nat1
link set nat0 up
link set nat1 up
address add 192.168.99.15/24 dev nat0
route add default via 192.168.99.2
END";

#[test]
#[ignore = "needs root and network namespaces; run .ci/suite docs"]
fn join_names_a_closed_port_and_can_be_repeated() {
    let mut steps = vec![passes("sudo tribune init; sudo tribune invite -server >invitation", "Initialized")];
    for (host, rule, expected) in [
        ("new", "tcp dport 8301", "reach this host at 10.0.1.12:8301 (TCP)."),
        ("new", "udp dport 8301", "reach this host at 10.0.1.12:8301 (UDP)."),
        ("new", "tcp dport 8300", "reach this host at 10.0.1.12:8300 (TCP)."),
        ("server1", "tcp dport 8301", "reach the servers at 10.0.1.11:8301 (TCP)."),
        ("server1", "udp dport 8301", "reach the servers at 10.0.1.11:8301 (UDP)."),
    ] {
        let table =
            format!("table inet cut {{\nchain input {{\ntype filter hook input priority 0;\n{rule} drop\n}}\n}}");
        steps.push(passes(&format!("echo '{table}' | ssh {host} sudo nft -f -"), ""));
        steps.push(fails(JOIN, expected));
        steps.push(passes(&format!("ssh {host} sudo nft delete table inet cut"), ""));
    }
    steps.push(passes(JOIN, "new has joined"));
    steps.push(resolves("new", "10.0.1.12"));
    Lab::start("closed-ports", HOSTS, BINARY).follow("join-checks", &steps);
}

#[test]
#[ignore = "needs root and network namespaces; run .ci/suite docs"]
fn a_wrong_address_is_avoided_rejected_or_corrected() {
    let steps = [
        passes(&format!("{ADD_NAT}\nssh new {ADD_NAT}"), ""),
        fails("sudo tribune init -advertise=10.0.1.111", "10.0.1.111 is not an address of this host"),
        passes("sudo tribune init", "192.168.99.15"),
        passes("sudo tribune init -advertise=10.0.1.11", "10.0.1.11"),
        resolves("server1", "10.0.1.11"),
        // Invitations name the addresses in Raft.
        Step { retry: true, ..passes("curl -s localhost:8500/v1/status/peers", "10.0.1.11") },
        passes("sudo tribune invite -client >invitation", ""),
        fails(&format!("{JOIN} -advertise=10.0.1.112"), "10.0.1.112 is not an address of this host"),
        // Another agent responds at this one.
        fails(&format!("{JOIN} -advertise=10.0.1.11"), "10.0.1.11 is not an address of this host"),
        passes(JOIN, "10.0.1.12"),
        resolves("new", "10.0.1.12"),
    ];
    Lab::start("wrong-address", HOSTS, BINARY).follow("join-checks", &steps);
}

#[test]
#[ignore = "needs root and network namespaces; run .ci/suite docs"]
fn a_repeated_join_of_a_site_checks_its_link() {
    let join = format!("{JOIN} -wan");
    let steps = [
        passes("sudo tribune init; sudo tribune invite -datacenter=dc2 >invitation", "Initialized"),
        passes(&join, "dc2 has joined"),
        passes(&join, "dc2 has already joined"),
        passes("sudo systemctl stop tribune", ""),
        Step { retry: true, ..fails("ssh new sudo tribune status", "unreachable") },
        fails(&join, "has no link to dc1"),
    ];
    Lab::start("repeated-site", HOSTS, BINARY).follow("join-checks", &steps);
}

#[test]
#[ignore = "needs root and network namespaces; run .ci/suite docs"]
fn a_second_pass_over_packaged_hosts_changes_nothing() {
    let init = "sudo tribune init -format=json";
    let join = "sudo tribune invite -client | ssh new sudo tribune join -invite-file=- -format=json";
    let changed = |script: &str, is_changed: bool| passes(script, &format!("\"Changed\": {is_changed}"));
    let steps = [
        changed(init, true),
        changed(join, true),
        changed(init, false),
        changed(join, false),
        passes("sudo tribune invite list -format=json | jq -c 'map(.Status) | sort'", r#"["revoked","used"]"#),
        passes("ssh new sudo systemctl stop tribune", ""),
        changed(join, true),
        resolves("new", "10.0.1.12"),
    ];
    Lab::start("second-pass", HOSTS, BINARY).follow("join-checks", &steps);
}

/// Joins the lines of the output, which the CLI may have wrapped.
pub(super) fn passes(script: &str, expected: &str) -> Step {
    let script = format!("{{\n{script}\n}} 2>&1 | tr -s '[:space:]' ' '");
    Step { script, hosts: vec!["server1".to_owned()], expected: vec![expected.to_owned()], ..Step::default() }
}

pub(super) fn fails(script: &str, expected: &str) -> Step {
    Step { fails: true, ..passes(script, expected) }
}

/// Asks only once, because a command that has succeeded has waited for this.
fn resolves(node: &str, address: &str) -> Step {
    passes(&format!("dig +short @127.0.0.1 -p 8600 {node}.node.consul"), address)
}
