//! Runs the shell blocks of the guides in `docs/` on simulated hosts, in the order in which a reader follows them.
//!
//! [`page`] describes the comments that annotate the blocks, and `lab.sh` builds the hosts. The tests need root,
//! overlayfs, and the Debian packages binutils, conntrack, curl, dns-root-data, dnsmasq, dnsutils, iproute2, jq,
//! nftables, openssl, procps, python3, systemd and unbound.

mod join_checks;
pub(crate) mod lab;
mod packaged_service;
pub(crate) mod redirect_rules;
mod shortest_path;

use tribune_integration::Program;

use crate::fixtures::guides::{
    ALERTS, APPLICATIONS, DIRECTORIES, ENROLLMENT, EXTERNAL_PKI, EXTERNAL_SERVICES, HTTP_API, KEY_REPLICATION,
    PRIMARY_LOSS, PRODUCTION, README, SERVER_LOSS, SINGLE_SIGN_ON, TOUR, TUTORIAL, UPGRADE,
};
use crate::fixtures::page;
use lab::Lab;

/// The build under test, which `TRIBUNE_PROGRAM` can select.
pub(crate) const BINARY: &Program = &Program::Tribune;

pub(crate) const DC1: &str = "admin=10.0.0.10 server1=10.0.1.11 server2=10.0.1.12 server3=10.0.1.13 web1=10.0.1.21";
const DC2: &str = "server4=10.0.2.11 server5=10.0.2.12 server6=10.0.2.13";
pub(crate) const NEW_HOST: &str = "web2=10.0.1.22";

/// Runs all steps of `guides` in order on new `hosts`, on which the binary `installed` is `/usr/bin/tribune`.
fn follow(name: &str, hosts: &str, installed: &Program, guides: &[&str]) {
    let lab = Lab::start(name, hosts, installed);
    for guide in guides {
        lab.follow(guide, &page::read(guide));
    }
}

/// Runs `guides` without their optional sections.
fn follow_required(name: &str, hosts: &str, guides: &[&str]) {
    let lab = Lab::start(name, hosts, BINARY);
    for guide in guides {
        let mut steps = page::read(guide);
        steps.retain(|step| !step.is_optional);
        if !steps.is_empty() {
            lab.follow(guide, &steps);
        }
    }
}

#[test]
#[ignore = "needs root and network namespaces; run .ci/suite docs"]
fn the_name_in_the_readme_fails_over() {
    follow("readme", "admin=10.0.0.10 server1=10.0.1.11 server2=10.0.2.11", BINARY, README);
}

#[test]
#[ignore = "needs root and network namespaces; run .ci/suite docs"]
fn the_tour_works_without_root() {
    follow("tour", "laptop=192.168.1.2", BINARY, TOUR);
}

#[test]
#[ignore = "needs root and network namespaces; run .ci/suite docs"]
fn the_tutorial_works_without_root() {
    follow("tutorial", "laptop=192.168.1.2", BINARY, TUTORIAL);
}

#[test]
#[ignore = "needs root and network namespaces; run .ci/suite docs"]
fn the_requests_in_the_http_api_guide_work() {
    follow("http-api", "laptop=192.168.1.2", BINARY, HTTP_API);
}

#[test]
#[ignore = "needs root and network namespaces; run .ci/suite docs"]
fn two_datacenters_are_deployed_secured_and_restored() {
    follow("production", &format!("{DC1} {DC2}"), BINARY, PRODUCTION);
}

#[test]
#[ignore = "needs root and network namespaces; run .ci/suite docs"]
fn containers_find_services_and_traffic_is_steered() {
    follow("applications", &format!("{DC1} {NEW_HOST}"), BINARY, APPLICATIONS);
}

#[test]
#[ignore = "needs root and network namespaces; run .ci/suite docs"]
fn a_dead_host_is_posted_to_a_webhook() {
    follow("alerts", DC1, BINARY, ALERTS);
}

#[test]
#[ignore = "needs root and network namespaces; run .ci/suite docs"]
fn a_database_without_an_agent_is_checked_and_removed() {
    follow_required("external-services", &format!("{DC1} {DC2} db1=10.0.3.5"), EXTERNAL_SERVICES);
}

#[test]
#[ignore = "needs root and network namespaces; run .ci/suite docs"]
fn a_datacenter_keeps_its_configuration_in_a_partition() {
    follow_required("key-replication", &format!("{DC1} {DC2}"), KEY_REPLICATION);
}

#[test]
#[ignore = "needs root and network namespaces; run .ci/suite docs"]
fn three_datacenters_are_exported_changed_and_applied() {
    follow_required("directories", &format!("{DC1} {DC2} server7=10.0.3.11"), DIRECTORIES);
}

#[test]
#[ignore = "needs root and network namespaces; run .ci/suite docs"]
fn a_person_logs_in_and_is_removed_from_three_datacenters() {
    follow_required("single-sign-on", &format!("{DC1} {DC2} server7=10.0.3.11 laptop=10.0.0.20"), SINGLE_SIGN_ON);
}

#[test]
#[ignore = "needs root and network namespaces; run .ci/suite docs"]
fn the_first_server_is_replaced_without_a_token() {
    follow_required("server-loss", &format!("{DC1} {DC2}"), SERVER_LOSS);
}

#[test]
#[ignore = "needs root and network namespaces; run .ci/suite docs"]
fn a_secondary_replaces_a_lost_primary() {
    follow_required("primary-loss", &format!("{DC1} {DC2}"), PRIMARY_LOSS);
}

#[test]
#[ignore = "needs root and network namespaces; run .ci/suite docs"]
fn a_host_enrolls_itself_and_is_expelled() {
    follow("enrollment", &format!("{DC1} {NEW_HOST}"), BINARY, ENROLLMENT);
}

#[test]
#[ignore = "needs root and network namespaces; run .ci/suite docs"]
fn two_datacenters_are_deployed_with_an_external_pki() {
    follow("external-pki", "admin=10.0.0.10 server1=10.0.1.11 web1=10.0.1.21 server4=10.0.2.11", BINARY, EXTERNAL_PKI);
}

#[test]
#[ignore = "needs root and network namespaces; run .ci/suite docs"]
fn two_datacenters_are_upgraded_one_agent_at_a_time() {
    let older = Program::older().unwrap_or(Program::Tribune);
    follow("upgrade", &format!("{DC1} {DC2}"), &older, UPGRADE);
}

#[test]
#[ignore = "needs root and network namespaces; run .ci/suite docs"]
fn two_datacenters_are_deployed_without_the_optional_steps() {
    follow_required("short-production", &format!("{DC1} {DC2}"), PRODUCTION);
}
