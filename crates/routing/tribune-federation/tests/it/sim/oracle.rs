//! The simulation's invariants and event trace.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};

use http::Request;
use parking_lot::Mutex;
use tokio::time::Instant;
use tribune_core::DatacenterName;

use crate::sim::kill_switch::KillSwitch;

/// The outcome of a write as reported to its client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    Done,
    NotDone,
    Unknown,
}

#[derive(Debug, Default)]
struct Write {
    datacenter: usize,
    applied: u32,
    verdict: Option<Verdict>,
}

/// Watches a run. A broken promise is remembered and ends it.
pub(crate) struct Oracle {
    started: Instant,
    is_verbose: bool,
    /// Over when a promise is broken.
    pub(crate) is_broken: KillSwitch,
    inside: Mutex<Inside>,
}

#[derive(Default)]
struct Inside {
    /// The sum of the events' hashes, which does not depend on the order of simultaneous events.
    trace: u64,
    broken: Option<String>,
    writes: BTreeMap<u64, Write>,
    counts: BTreeMap<String, u64>,
    /// The worst observed value of each bounded quantity, in milliseconds.
    worst: BTreeMap<&'static str, u128>,
}

impl Oracle {
    pub(crate) fn new(is_verbose: bool) -> Self {
        Self { started: Instant::now(), is_verbose, is_broken: KillSwitch::default(), inside: Mutex::default() }
    }

    /// Notes an event in the trace.
    pub(crate) fn note(&self, event: &str) {
        let at = self.started.elapsed().as_micros();
        let mut hasher = DefaultHasher::new();
        (at, event).hash(&mut hasher);
        let mut inside = self.inside.lock();
        inside.trace = inside.trace.wrapping_add(hasher.finish());
        if self.is_verbose {
            println!("{:>11.3} {event}", at as f64 / 1e3);
        }
    }

    /// Counts an event of the run.
    pub(crate) fn count(&self, description: &str) {
        *self.inside.lock().counts.entry(description.to_owned()).or_default() += 1;
    }

    /// Notes how long something took that has a bound.
    pub(crate) fn record_duration(&self, description: &'static str, millis: u128) {
        let mut inside = self.inside.lock();
        let worst = inside.worst.entry(description).or_default();
        *worst = millis.max(*worst);
    }

    /// Holds or is broken; the first that is broken counts.
    pub(crate) fn expect(&self, holds: bool, description: impl FnOnce() -> String) {
        if holds {
            return;
        }
        let description = format!("BROKEN: {}", description());
        self.note(&description);
        self.inside.lock().broken.get_or_insert(description);
        self.is_broken.end();
    }

    pub(crate) fn broken(&self) -> Option<String> {
        self.inside.lock().broken.clone()
    }

    /// Checks that a request reached a gateway directly or through one relay.
    pub(crate) fn arrived<B>(&self, from: &DatacenterName, local: &DatacenterName, request: &Request<B>) {
        let path = request.uri().path();
        let query = request.uri().query().unwrap_or_default();
        let via = request.headers().get("x-tribune-via").and_then(|value| value.to_str().ok()).unwrap_or_default();
        self.note(&format!("{from} calls {local} {path}?{query} via {via}"));

        // A join, or a call to another server of the same datacenter.
        if from == local {
            return;
        }

        let names: Vec<&str> = via.split(',').collect();
        let circle = names.contains(&local.as_str()) || (names.len() == 2 && names[0] == names[1]);
        self.expect(!circle && names.last() == Some(&from.as_str()), || {
            format!("a request in a circle: {path}?{query} at {local} via {via}")
        });

        let named = query.split('&').find_map(|pair| pair.strip_prefix("dc="));
        let may_go_on = names.len() == 1;
        self.expect(may_go_on || (names.len() == 2 && named == Some(local.as_str())), || {
            format!("a second detour: {path}?{query} at {local} via {via}")
        });

        if !may_go_on {
            self.count("detours");
        }
    }

    /// Records that a datacenter applied a write.
    pub(crate) fn applied(&self, datacenter: usize, id: u64) {
        self.note(&format!("dc{datacenter} applies write {id}"));
        let (meant, applied, verdict) = {
            let mut inside = self.inside.lock();
            let write = inside.writes.entry(id).or_default();
            write.applied += 1;
            (write.datacenter, write.applied, write.verdict)
        };
        self.expect(meant == datacenter, || format!("write {id} for dc{meant} was applied in dc{datacenter}"));
        self.expect(applied == 1, || format!("write {id} was applied {applied} times"));
        let refused = verdict == Some(Verdict::NotDone);
        self.expect(!refused, || format!("write {id} was applied after it was reported as rejected"));
    }

    /// A client is about to write.
    pub(crate) fn intend(&self, datacenter: usize, id: u64) {
        self.inside.lock().writes.insert(id, Write { datacenter, ..Write::default() });
    }

    /// Records the outcome that a client received for its write.
    pub(crate) fn judged(&self, id: u64, verdict: Verdict) {
        let applied = {
            let mut inside = self.inside.lock();
            let write = inside.writes.entry(id).or_default();
            write.verdict = Some(verdict);
            write.applied
        };
        match verdict {
            Verdict::Done => self.expect(applied == 1, || format!("write {id} was acknowledged and not applied")),
            Verdict::NotDone => self.expect(applied == 0, || format!("write {id} was refused and applied")),
            Verdict::Unknown => {}
        }
    }

    /// Returns a one-line summary of the run's events and the hash of its trace.
    pub(crate) fn summary(&self) -> (String, String) {
        let inside = self.inside.lock();
        let trace = format!("{:016x}", inside.trace);
        (format!("{:?}; worst in ms {:?}", inside.counts, inside.worst), trace)
    }
}
