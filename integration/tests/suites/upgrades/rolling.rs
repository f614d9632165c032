//! Hosts that the older release has set up are upgraded, rolled back and upgraded again, one at a time and under load.
//!
//! The operator does only what `docs/operate/upgrade.md` and the changelog say. Each host has a network namespace,
//! because an agent on loopback needs no authentication.

mod application;

use std::fs;
use std::sync::atomic::AtomicBool;
use std::thread;

use anyhow::{Context, Result, ensure};
use serde_json::json;
use tribune_integration::machine::{Machine, succeeded};
use tribune_integration::step::{step, wait};
use tribune_integration::{Host, Network, Program, SetOnDrop};

use application::Application;

/// The hosts of each datacenter, in the order of their upgrade.
const ROLES: [&str; 4] = ["server1", "server2", "server3", "client"];
const SERVERS: usize = 3;

/// The file in which the operator puts the line that `tribune validate` suggests.
const NETWORKS_FILE: &str = "config/60-networks.hcl";

/// What the operator and the applications may do.
const RULES: &str = r#"
    operator = "read"
    acl = "read"
    agent_prefix "" { policy = "write" }
    key_prefix "" { policy = "write" }
    node_prefix "" { policy = "read" }
    service_prefix "" { policy = "write" }
    session_prefix "" { policy = "write" }
"#;

struct UpgradedSite {
    datacenter: &'static str,
    /// One for each of the [`ROLES`].
    hosts: Vec<Machine>,
}

#[test]
#[ignore = "needs root and an older build; run .ci/suite upgrades"]
fn three_invited_sites_serve_during_an_upgrade_and_a_rollback() {
    let network = Network::create(3 * ROLES.len()).unwrap();
    let mut addresses = network.hosts().chunks(ROLES.len());
    let primary = invited_site("dc1", addresses.next().unwrap(), None);
    let token = step("create a token", || primary.hosts[0].operator().create_token("upgrade", RULES));

    // The manual starts with the secondaries.
    let mut sites = Vec::new();
    for (datacenter, hosts) in ["dc2", "dc3"].into_iter().zip(addresses) {
        sites.push(invited_site(datacenter, hosts, Some(&primary.hosts[0])));
    }
    sites.push(primary);
    under_load(&mut sites, &token.secret, |sites, applications| {
        for program in [Program::Tribune, Program::older().unwrap(), Program::Tribune] {
            install(sites, &program);
            restart_all(sites, applications, &token.secret, validate);
        }
    });
}

/// Such a site cannot federate, because the WAN always needs certificates.
#[test]
#[ignore = "needs root and an older build; run .ci/suite upgrades"]
fn a_site_from_hand_written_files_without_tls_serves_during_an_upgrade_and_a_rollback() {
    let network = Network::create(ROLES.len()).unwrap();
    let mut site = hand_written_site(network.hosts());

    let client = site.hosts.pop().unwrap().configured(&json!({"leave_on_terminate": false}));
    step("reload the client agent", || succeeded(client.resolving_command("reload").output()?));
    site.hosts.push(client);

    under_load(&mut [site], "", |sites, applications| {
        install(sites, &Program::Tribune);
        restart_all(sites, applications, "", list_networks);
        install(sites, &Program::older().unwrap());
        restart_all(sites, applications, "", remove_networks);
        install(sites, &Program::Tribune);
        restart_all(sites, applications, "", list_networks);
    });
}

/// Sets up a datacenter with the older release: the primary, or one that `inviter` has invited.
fn invited_site(datacenter: &'static str, addresses: &[Host], inviter: Option<&Machine>) -> UpgradedSite {
    let mut machines = older_hosts(datacenter, addresses).into_iter();
    let first = machines.next().unwrap();
    let first = match inviter {
        Some(inviter) => first.federated(&inviter.invite(&format!("-datacenter={datacenter}"))),
        None => first.initialized(),
    };
    let mut hosts = vec![first];
    for machine in machines {
        let role = if hosts.len() < SERVERS { "-server" } else { "-client" };
        hosts.push(machine.joined(&hosts[0].invite(role)));
    }
    wait("all servers vote", || hosts[0].has_voters(SERVERS));
    UpgradedSite { datacenter, hosts }
}

/// Starts a datacenter of the older release without TLS, a gossip key or ACLs.
fn hand_written_site(addresses: &[Host]) -> UpgradedSite {
    let servers: Vec<_> = addresses[..SERVERS].iter().map(|host| host.address).collect();
    let mut hosts = Vec::new();
    for machine in older_hosts("dc1", addresses) {
        let mut file = json!({
            "node_name": machine.name, "data_dir": machine.path("data"), "bind_addr": machine.address,
            "retry_join": servers,
        });
        if hosts.len() < SERVERS {
            file["server"] = json!(true);
            file["bootstrap_expect"] = json!(SERVERS);
        }
        let mut machine = machine.configured(&file);
        machine.start();
        hosts.push(machine);
    }
    for host in &hosts {
        host.wait_for_dns();
    }
    UpgradedSite { datacenter: "dc1", hosts }
}

fn older_hosts(datacenter: &str, addresses: &[Host]) -> Vec<Machine> {
    let mut hosts = Vec::new();
    for (role, address) in ROLES.iter().zip(addresses) {
        let mut host = Machine::on_host(&format!("{datacenter}-{role}"), address);
        host.install(&Program::older().unwrap());
        hosts.push(host);
    }
    hosts
}

/// Registers `web` on every host, and runs an application on each client agent while `operate` works.
fn under_load(sites: &mut [UpgradedSite], token: &str, operate: impl FnOnce(&mut [UpgradedSite], &[Application])) {
    for host in sites.iter().flat_map(|site| &site.hosts) {
        let agent = host.with_token(token);
        wait("register web", || agent.ok("PUT", "/v1/agent/service/register", &json!({"Name": "web"})).map(drop));
    }
    let mut applications = Vec::new();
    for site in sites.iter() {
        applications.push(Application::new(site, sites, token));
    }

    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        let _until = SetOnDrop(&stop);
        for application in &applications {
            application.start(scope, &stop);
        }
        operate(sites, &applications);
    });
    for application in &applications {
        application.check_writes();
    }
}

fn install(sites: &mut [UpgradedSite], program: &Program) {
    for host in sites.iter_mut().flat_map(|site| &mut site.hosts) {
        host.install(program);
    }
}

/// Restarts all servers and then all client agents. `prepare` is what the operator does before each restart.
fn restart_all(
    sites: &mut [UpgradedSite],
    applications: &[Application],
    token: &str,
    prepare: fn(&Machine) -> Result<()>,
) {
    for site in sites.iter_mut() {
        for server in &mut site.hosts[..SERVERS] {
            step("prepare a server", || prepare(server));
            restart(server, token);
            check_all(applications);
        }
    }
    for (site, application) in sites.iter_mut().zip(applications) {
        let client = &mut site.hosts[SERVERS];
        step("prepare a client agent", || prepare(client));
        application.without_agent(|| restart(client, token));
        check_all(applications);
    }
    for site in sites.iter() {
        wait("every member runs the installed binary", || has_installed_version(&site.hosts[SERVERS], token));
    }
}

fn restart(host: &mut Machine, token: &str) {
    println!("restarting {}", host.name);
    host.stop();
    host.start();
    step("wait for a healthy status", || run(host, "status -wait=2m", token));
}

fn check_all(applications: &[Application]) {
    for application in applications {
        application.check_progress();
    }
}

fn has_installed_version(host: &Machine, token: &str) -> Result<()> {
    let version = run(host, "version", token)?;
    let version = version.split(' ').nth(1).context("no version")?.trim_start_matches('v');
    let members = run(host, "members", token)?;
    ensure!(members.matches(&format!(" {version} ")).count() == ROLES.len(), "not all run {version}: {members}");
    Ok(())
}

fn validate(host: &Machine) -> Result<()> {
    run(host, &format!("validate {}", host.path("config").display()), "").map(drop)
}

/// Adds the line that `tribune validate` prints for a host without TLS.
fn list_networks(host: &Machine) -> Result<()> {
    let refusal = validate(host).err().context("the configuration is valid without a list of networks")?;
    let refusal = refusal.root_cause().to_string();
    let start = refusal.find("unauthenticated_networks = [").with_context(|| format!("no line in: {refusal}"))?;
    let (line, _) = refusal[start..].split_once(']').context("the list does not end")?;
    fs::write(host.path(NETWORKS_FILE), format!("{line}]\n"))?;
    validate(host)
}

fn remove_networks(host: &Machine) -> Result<()> {
    fs::remove_file(host.path(NETWORKS_FILE))?;
    validate(host)
}

/// Runs a command of the installed binary on a host. It must succeed.
fn run(host: &Machine, arguments: &str, token: &str) -> Result<String> {
    let output = host.resolving_command(arguments).env("CONSUL_HTTP_TOKEN", token).output()?;
    succeeded(output).with_context(|| format!("{}: tribune {arguments}", host.name))
}
