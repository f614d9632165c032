//! Runs one attack against the leader of a fresh three-server cluster, alongside a well-behaved client.
//!
//! The baseline and the attack run back to back on the same servers, so that their ratio is meaningful on a busy
//! machine.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tokio::task::block_in_place;
use tribune_integration::attack::{self, Attack, AttackTarget};
use tribune_integration::{CertificateAuthority, CertificateFiles, ClusterSettings, NodeLocation, TestCluster};

use super::AttackArguments;
use super::legitimate_client::LegitimateClient;
use super::outcome::Outcome;
use crate::server::Program;
use crate::{dataset, process};

/// Number of instances to load in addition to those that the attack needs.
const INSTANCES: usize = 100;
/// Per-client connection limits; the defaults of both Tribune and Consul.
const HTTP_CONNECTIONS_MAX: u32 = 200;
const NODE_CONNECTIONS_MAX: u32 = 100;
/// Address space limit of each server, so that an attack cannot take the machine down.
const ADDRESS_SPACE_MAX: u64 = 8 << 30;
/// Time allowed for a server to recover after an attack.
const RECOVERY_LIMIT: Duration = Duration::from_secs(5);

/// Runs one trial of an attack against one binary.
pub(super) async fn once(attack: &'static Attack, program: &Program, arguments: &AttackArguments) -> Result<Outcome> {
    let needs_certificate = attack.availability == Some(attack::AvailabilityProbe::Https);
    let authority = needs_certificate.then(|| CertificateAuthority::create(&program.under_test())).transpose()?;
    let mut cluster = block_in_place(|| start(attack, program, arguments, authority.as_ref()))?;
    let leader = block_in_place(|| cluster.wait_leader())?;
    attack.check(&target(&cluster, leader, arguments.duration()))?;
    dataset::load(cluster.http(leader), 0, INSTANCES).await?;
    block_in_place(|| {
        attack::load_service(cluster.http(leader), attack.instances)?;
        measure(attack, &mut cluster, arguments.duration())
    })
}

fn measure(attack: &'static Attack, cluster: &mut TestCluster, duration: Duration) -> Result<Outcome> {
    let leader = cluster.wait_leader()?;
    let mut target = target(cluster, leader, duration);
    let undisturbed = LegitimateClient::new(&target, attack.availability).run_until(target.until)?;
    ensure!(cluster.wait_leader()? == leader, "leader changed before the attack");
    let pid = cluster.node(leader).pid();
    let term = term(cluster, leader);
    let resident = process::resident_bytes(pid)?;
    process::forget_peak(pid)?;

    target.until = Instant::now() + duration;
    let (tries, attacked) = thread::scope(|scope| {
        let hostile = scope.spawn(|| {
            // A real attacker would run on a separate machine. The threads of the attack inherit this priority.
            tribune_os::lower_thread_priority();
            attack.run(&target)
        });
        let attacked = LegitimateClient::new(&target, attack.availability).run_until(target.until);
        (hostile.join(), attacked)
    });

    let peak = process::peak_bytes(pid);
    let serves = LegitimateClient::new(&target, attack.availability).is_served_within(RECOVERY_LIMIT);
    let memory = if cluster.node_mut(leader).has_ended()? { None } else { Some(peak?.saturating_sub(resident)) };
    Ok(Outcome {
        tries: tries.ok().context("an attacker panicked")??,
        undisturbed,
        attacked: attacked?,
        memory,
        elections: self::term(cluster, leader).saturating_sub(term),
        serves,
    })
}

/// Returns the highest term among the other servers, because the attacked one may be too busy to respond.
fn term(cluster: &TestCluster, attacked: usize) -> u64 {
    let others = cluster.servers().filter(|server| *server != attacked);
    others.filter_map(|server| cluster.term(server).ok()).max().unwrap_or_default()
}

fn target(cluster: &TestCluster, server: usize, duration: Duration) -> AttackTarget {
    let location = cluster.location(server);
    let at = |port: u16| (location.host.address, port).into();
    AttackTarget {
        http: at(location.ports.http),
        https: at(https_port(location)),
        dns: at(location.ports.dns),
        node: at(location.ports.server),
        until: Instant::now() + duration,
    }
}

/// Reuses the WAN port, which is free because there are no other datacenters.
fn https_port(location: &NodeLocation) -> u16 {
    location.ports.serf_wan
}

fn start(
    attack: &Attack,
    program: &Program,
    arguments: &AttackArguments,
    authority: Option<&CertificateAuthority>,
) -> Result<TestCluster> {
    let mut limits = vec!["prlimit".to_owned(), format!("--as={ADDRESS_SPACE_MAX}")];
    // Consul's documentation calls for more than the usual 1,024 open files, so it gets this machine's maximum.
    if let Some(files) = attack.open_files
        && !program.under_test().is_consul()
    {
        limits.push(format!("--nofile={files}"));
    }
    let configuration = json!({
        "log_level": "WARN",
        "performance": {"raft_multiplier": arguments.raft_multiplier},
        "limits": {
            "http_max_conns_per_client": HTTP_CONNECTIONS_MAX, "rpc_max_conns_per_client": NODE_CONNECTIONS_MAX,
        },
    });
    let settings = ClusterSettings { program: program.under_test(), configuration, ..ClusterSettings::default() };
    let mut locations = settings.locations()?;
    let mut own = Vec::new();
    for location in &mut locations {
        location.host.wrapper.clone_from(&limits);
        own.push(match authority {
            None => json!({}),
            Some(authority) => with_https(&authority.server("dc1")?, https_port(location)),
        });
    }

    let mut cluster = TestCluster::launch(settings, locations, &own)?;
    cluster.wait_formed()?;
    Ok(cluster)
}

fn with_https(identity: &CertificateFiles, port: u16) -> Value {
    json!({
        "ports": {"https": port},
        "ca_file": identity.authority, "cert_file": identity.certificate, "key_file": identity.key,
    })
}
