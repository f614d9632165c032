//! Runs the shell blocks of the guides in `docs/` on simulated hosts, in the order in which a reader follows them.
//!
//! [`page`] describes the comments that annotate the blocks, and `lab.sh` builds the hosts. The tests need root,
//! overlayfs, and the Debian packages binutils, conntrack, curl, dns-root-data, dnsmasq, dnsutils, iproute2, jq,
//! nftables, openssl, procps, python3, systemd and unbound.

mod join_checks;
mod lab;
mod migration;
mod packaged_service;
mod page;
mod redirect_rules;
mod shortest_path;

use tribune_integration::Program;

use lab::Lab;

/// The build under test, which `TRIBUNE_PROGRAM` can select.
const BINARY: &Program = &Program::Tribune;

const DC1: &str = "admin=10.0.0.10 server1=10.0.1.11 server2=10.0.1.12 server3=10.0.1.13 web1=10.0.1.21";
const DC2: &str = "server4=10.0.2.11 server5=10.0.2.12 server6=10.0.2.13";
const NEW_HOST: &str = "web2=10.0.1.22";

const README: &[&str] = &["../README.md"];
const TOUR: &[&str] = &["getting-started/tour.md"];
const TUTORIAL: &[&str] = &["getting-started/tutorial.md"];
const HTTP_API: &[&str] = &["getting-started/http-api.md"];
const PRODUCTION: &[&str] = &[
    "operations/deployment.md",
    "operations/federation.md",
    "operations/acls.md",
    "operations/dns-forwarding.md",
    "operations/failed-checks.md",
    "operations/tls.md",
    "operations/backup.md",
    "operations/recovery.md",
];
const APPLICATIONS: &[&str] = &["operations/deployment.md", "operations/docker.md", "operations/weights.md"];
const ALERTS: &[&str] = &["operations/deployment.md", "operations/alerts.md"];
const EXTERNAL_SERVICES: &[&str] =
    &["operations/deployment.md", "operations/federation.md", "operations/external-services.md"];
const KEY_REPLICATION: &[&str] =
    &["operations/deployment.md", "operations/federation.md", "operations/key-replication.md"];
const SERVER_LOSS: &[&str] = &["operations/deployment.md", "operations/federation.md", "operations/server-loss.md"];
const ENROLLMENT: &[&str] = &[
    "operations/deployment.md",
    "operations/everyday-tasks.md",
    "operations/restore-keys.md",
    "operations/enrollment.md",
];
const PRIMARY_LOSS: &[&str] = &["operations/deployment.md", "operations/federation.md", "operations/primary-loss.md"];
const EXTERNAL_PKI: &[&str] = &["operations/external-pki.md"];
const UPGRADE: &[&str] = &["operations/deployment.md", "operations/federation.md", "operations/upgrades.md"];

/// Runs all steps of `pages` in order on new `hosts`, on which the binary `installed` is `/usr/bin/tribune`.
fn follow(name: &str, hosts: &str, installed: &Program, pages: &[&str]) {
    let lab = Lab::start(name, hosts, installed);
    pages.iter().for_each(|page| lab.follow(page, &page::read(page)));
}

/// Runs `pages` without their optional sections.
fn follow_required(name: &str, hosts: &str, pages: &[&str]) {
    let lab = Lab::start(name, hosts, BINARY);
    for page in pages {
        let mut steps = page::read(page);
        steps.retain(|step| !step.is_optional);
        if !steps.is_empty() {
            lab.follow(page, &steps);
        }
    }
}

#[test]
fn an_assertion_cannot_change_the_cluster() {
    for (program, arguments) in [
        ("tribune", "takeover run"),
        ("consul", "kv put a b"),
        ("ssh", "web1 sudo systemctl restart tribune"),
        ("ssh", "web1 dig a; tribune leave"),
    ] {
        let mut shell = std::process::Command::new("bash");
        let output = shell.args(["-c", include_str!("guides/read-only.sh"), program, arguments]).output().unwrap();
        assert!(output.stderr.starts_with(b"not allowed"), "{program} {arguments}");
    }
}

#[test]
fn every_shell_block_is_run_or_has_a_skip_reason() {
    let guides =
        [README, TOUR, TUTORIAL, HTTP_API, PRODUCTION, SERVER_LOSS, ENROLLMENT, PRIMARY_LOSS, EXTERNAL_PKI, UPGRADE];
    for page in guides.concat().iter().chain(APPLICATIONS).chain(EXTERNAL_SERVICES).chain(KEY_REPLICATION).chain(ALERTS)
    {
        assert!(!page::read(page).is_empty(), "{page} has no steps");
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
