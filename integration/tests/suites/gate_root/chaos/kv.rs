//! Chaos workload for keys: read, put, compare-and-swap and delete.

use std::collections::BTreeMap;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use rand::RngExt;
use tribune_integration::Response;
use tribune_integration::linear::{KvCall, KvModel};

use super::{CLIENTS, CallOutcome, ChaosCluster, ChaosEndpoint, STALE, WriteOutcome};

/// Runs in which a stale read must have been caught.
const RUNS: usize = 4;

#[test]
#[ignore = "needs root; run .ci/run"]
fn keys_are_linearizable_while_servers_are_killed_stopped_and_cut_off() {
    let mut chaos = ChaosCluster::start();
    chaos.check_linearizable::<KvModel, _>(client);
}

#[test]
#[ignore = "needs root; run .ci/run"]
fn checker_detects_stale_reads() {
    let mut chaos = ChaosCluster::start();
    let caught = (0..RUNS).any(|_| {
        let found = chaos.check_with_reads::<KvModel, _>(STALE, client);
        found.is_err_and(|error| error.contains("not linearizable"))
    });
    assert!(caught, "{RUNS} runs with stale reads looked linearizable: these tests find nothing");
}

fn client(number: usize) -> impl FnMut(&ChaosEndpoint, &str) -> CallOutcome<KvCall> {
    let mut client = Client { next: u32::try_from(number).unwrap() + 1, seen: BTreeMap::new() };
    move |endpoint: &ChaosEndpoint, key: &str| client.call(endpoint, key)
}

struct Client {
    /// The next unused value.
    next: u32,
    /// The newest ModifyIndex that this client saw of each key.
    seen: BTreeMap<String, u64>,
}

impl Client {
    fn call(&mut self, endpoint: &ChaosEndpoint, key: &str) -> CallOutcome<KvCall> {
        let target = format!("/v1/kv/{key}");
        let kind = rand::rng().random_range(0..10);
        if kind < 4 {
            return self.read(endpoint, key, &target);
        }

        let value = self.value();
        let swap = |done| {
            let expected = self.seen.get(key).copied().unwrap_or(0);
            (format!("{target}?cas={expected}"), KvCall::Swap { expected, value, done })
        };
        let (method, target, unknown, call): (_, _, _, &dyn Fn(bool) -> KvCall) = match kind {
            4..7 => ("PUT", target.clone(), KvCall::Put(value), &|_| KvCall::Put(value)),
            7..9 => {
                let (target, unknown) = swap(None);
                ("PUT", target, unknown, &|done| swap(Some(done)).1)
            }
            _ => ("DELETE", target.clone(), KvCall::Delete, &|_| KvCall::Delete),
        };
        match endpoint.write(method, &target, &value.to_string()) {
            WriteOutcome::Completed(done) => CallOutcome::Known(call(done)),
            WriteOutcome::Unknown => CallOutcome::Unknown(unknown),
            WriteOutcome::NotSent => CallOutcome::NoEffect,
        }
    }

    fn read(&mut self, endpoint: &ChaosEndpoint, key: &str, target: &str) -> CallOutcome<KvCall> {
        let Some(response) = endpoint.read(target) else { return CallOutcome::NoEffect };
        let found = entry(&response);
        self.seen.insert(key.to_owned(), found.map_or(0, |(_, index)| index));
        CallOutcome::Known(KvCall::Read(found))
    }

    fn value(&mut self) -> u32 {
        let value = self.next;
        self.next += u32::try_from(CLIENTS).unwrap();
        value
    }
}

/// The value and the ModifyIndex, if the key exists.
fn entry(response: &Response) -> Option<(u32, u64)> {
    if response.status == 404 {
        return None;
    }
    let body = response.json().unwrap();
    let value = BASE64_STANDARD.decode(body[0]["Value"].as_str().unwrap()).unwrap();
    Some((String::from_utf8(value).unwrap().parse().unwrap(), body[0]["ModifyIndex"].as_u64().unwrap()))
}
