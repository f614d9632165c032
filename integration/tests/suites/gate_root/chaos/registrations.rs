//! Chaos workload for the catalog: registering, updating and deregistering instances.

use std::collections::BTreeMap;

use rand::RngExt;
use serde_json::{Value, json};
use tribune_integration::linear::{CatalogCall, CatalogModel};

use super::{CLIENTS, CallOutcome, ChaosCluster, ChaosEndpoint, WriteOutcome};

/// Instances of each service, each on a node of its own.
const INSTANCES: u32 = 3;

#[test]
#[ignore = "needs root; run .ci/run"]
fn registrations_are_linearizable_while_servers_are_killed_stopped_and_cut_off() {
    let mut chaos = ChaosCluster::start();
    chaos.check_linearizable::<CatalogModel, _>(|number| {
        let mut next = u32::try_from(number).unwrap() + 1;
        move |endpoint: &ChaosEndpoint, service: &str| {
            next += u32::try_from(CLIENTS).unwrap();
            call(endpoint, service, next)
        }
    });
}

fn call(endpoint: &ChaosEndpoint, service: &str, version: u32) -> CallOutcome<CatalogCall> {
    let mut random = rand::rng();
    let instance = random.random_range(0..INSTANCES);
    let node = format!("chaos-node-{instance}");
    let id = format!("{service}-{instance}");
    let (target, body, call) = match random.random_range(0..10) {
        0..4 => {
            let service = json!({"ID": id, "Service": service, "Port": 80, "Meta": {"version": version.to_string()}});
            let body = json!({"Node": node, "Address": "10.0.0.1", "Service": service});
            ("/v1/catalog/register", body, CatalogCall::Register { instance, version })
        }
        4..6 => {
            let body = json!({"Node": node, "ServiceID": id});
            ("/v1/catalog/deregister", body, CatalogCall::Deregister(instance))
        }
        _ => return list(endpoint, service),
    };
    match endpoint.write("PUT", target, &body.to_string()) {
        WriteOutcome::Completed(done) => {
            assert!(done, "a registration did not return true");
            CallOutcome::Known(call)
        }
        WriteOutcome::Unknown => CallOutcome::Unknown(call),
        WriteOutcome::NotSent => CallOutcome::NoEffect,
    }
}

fn list(endpoint: &ChaosEndpoint, service: &str) -> CallOutcome<CatalogCall> {
    let kind = if rand::rng().random() { "catalog" } else { "health" };
    let Some(response) = endpoint.read(&format!("/v1/{kind}/service/{service}")) else {
        return CallOutcome::NoEffect;
    };
    let found = response.json().unwrap();
    let instances = found.as_array().unwrap().iter().map(|entry| match kind {
        "catalog" => instance(&entry["ServiceID"], &entry["ServiceMeta"]),
        _ => instance(&entry["Service"]["ID"], &entry["Service"]["Meta"]),
    });
    CallOutcome::Known(CatalogCall::List(instances.collect::<BTreeMap<_, _>>()))
}

fn instance(id: &Value, meta: &Value) -> (u32, u32) {
    let number = id.as_str().unwrap().rsplit('-').next().unwrap();
    (number.parse().unwrap(), meta["version"].as_str().unwrap().parse().unwrap())
}
