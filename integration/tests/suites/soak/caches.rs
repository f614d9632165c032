//! Requests that exceed the limits of the caches in ARCHITECTURE.md. Each is sent only once, so each adds an entry.

use anyhow::{Result, ensure};
use serde_json::{Map, Value, json};
use tribune_integration::agent::Agent;
use tribune_integration::step::{report_measurement, wait};

use super::site::{SoakSite, metric};

const MIB: usize = 1 << 20;
/// The largest metadata that an instance can have.
const META_PAIRS: usize = 64;
const META_VALUE_BYTES: usize = 512;
const META_BYTES: usize = META_PAIRS * META_VALUE_BYTES;
/// The instances of a service whose responses have about 1 MiB.
const LARGE_INSTANCES: usize = MIB / META_BYTES;

/// A quarter more than `ResponseCache` and `CatalogMirror` hold.
const RESPONSES_BYTES: usize = 320 * MIB;
const MIRRORED_BYTES: usize = 320 * MIB;
/// A quarter more than a `ForwardCache` holds.
const FORWARDED_BYTES: usize = 80 * MIB;
/// Per round. Two rounds replace most of the 16,384 slots of `PlanCache`.
const PLANS: usize = 16_384;
/// Per round. Two rounds fill both generations of two workers' `DnsAnswerCache`.
const SERVER_QUESTIONS: usize = 35_000;
/// More names that do not exist than `CatalogCache` holds.
const CLIENT_QUESTIONS: usize = 5_000;

/// Registers `large`, whose responses fill caches quickly.
pub(super) fn register_large_service(site: &SoakSite) {
    register(&site.operator(), "large");
}

/// Registers more services in `source` than the mirror of `site` can hold.
pub(super) fn overflow_mirror(site: &SoakSite, source: &SoakSite) {
    let reader = site.operator();
    for number in 0..MIRRORED_BYTES / MIB {
        let service = format!("bulk-{number}");
        register(&source.operator(), &service);
        wait("read a large remote service", || {
            ensure!(!reader.addresses(&format!("{service}.service.{}", source.name))?.is_empty(), "no {service}");
            Ok(())
        });
    }
    wait("the mirror evicts services", || {
        let evictions = metric(&reader, "tribune_wan_cache_evictions")?;
        ensure!(evictions > 0.0, "no evictions");
        report_measurement("services evicted from the mirror", evictions, "at least 1");
        Ok(())
    });
}

/// Overflows the caches of the long-lived agents of `site`.
pub(super) fn overflow(site: &SoakSite, other: &SoakSite, round: u32) {
    let [server, client] = [site.operator(), site.client()];
    read_large(&server, &format!("stale&dc={}", site.name), &format!("server-{round}"), RESPONSES_BYTES);
    read_large(&server, &format!("dc={}", other.name), &format!("remote-{round}"), FORWARDED_BYTES);
    read_large(&client, &format!("dc={}", site.name), &format!("client-{round}"), FORWARDED_BYTES);

    // The churn would take hours to fill these, which looks like a leak.
    for server in site.long_lived_servers().map(|machine| site.agent_of(machine)) {
        for name in absent_names(round, PLANS) {
            wait("read an absent service", || server.get(&format!("/v1/health/service/{name}?stale")).map(drop));
        }
        resolve_absent(&server, round, SERVER_QUESTIONS);
    }
    resolve_absent(&client, round, CLIENT_QUESTIONS);
}

fn absent_names(round: u32, count: usize) -> impl Iterator<Item = String> {
    (0..count).map(move |number| format!("absent-{round}-{number}"))
}

fn resolve_absent(agent: &Agent, round: u32, count: usize) {
    for name in absent_names(round, count) {
        wait("resolve an absent service", || agent.denies_name(&format!("{name}.service")));
    }
}

/// Reads `large` with filters that are unique and match every instance, until the responses have this many bytes.
fn read_large(agent: &Agent, parameters: &str, label: &str, bytes: usize) {
    for number in 0..bytes / MIB {
        let target = format!("/v1/health/service/large?{parameters}&filter=Service.ID!=%22{label}-{number}%22");
        wait("read a large service", || has_a_mebibyte(agent, &target));
    }
}

fn has_a_mebibyte(agent: &Agent, target: &str) -> Result<()> {
    let size = agent.get(target)?.body.len();
    ensure!(size >= MIB, "{target} returned only {size} bytes");
    Ok(())
}

/// Registers a service whose instances have 1 MiB of metadata in total, with no value repeated.
fn register(agent: &Agent, service: &str) {
    for number in 0..LARGE_INSTANCES {
        let id = format!("{service}-{number}");
        let pair = |key| (format!("key-{key}"), Value::from(format!("{:-<META_VALUE_BYTES$}", format!("{id}-{key}"))));
        let meta: Map<_, _> = (0..META_PAIRS).map(pair).collect();
        let body = json!({
            "Node": service, "Address": "10.2.0.1", "Service": {"ID": id, "Service": service, "Meta": meta},
        });
        wait("register a large instance", || agent.ok("PUT", "/v1/catalog/register", &body).map(drop));
    }
}
