//! The keys and the lock that the three datacenters of a fleet share. dc1 suffers the faults, as the source of one
//! prefix, the destination of another, and the home of the lock. All requests enter at the other two.
//!
//! Each transaction at a source leaves its prefix in the same shape, so any other shape at the destination is a wrong
//! deletion or half of a transaction, even after a restore.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use tribune_integration::agent::Agent;
use tribune_integration::step::wait;

use super::oracle::Oracle;
use super::readers::time_of_day;
use super::workload::locked;
use crate::federation::key_replication::{add, allow, is_frozen, set};

/// The source and the destination of each prefix, which has the name of its source.
const COPIES: [(&str, &str); 2] = [("dc1", "dc2"), ("dc2", "dc1")];

const SESSION_TTL: Duration = Duration::from_secs(10);
/// A holder renews its session this often before it lets go, which takes longer than the TTL.
const RENEWALS: usize = 6;
const PAUSE: Duration = Duration::from_secs(2);

/// The running writers, readers and contenders.
pub(super) struct SharedKeys {
    observed: Arc<Observed>,
    /// A server of dc2, which copies the keys of dc1.
    destination: Agent,
    threads: Vec<JoinHandle<()>>,
}

#[derive(Default)]
struct Observed {
    oracle: Arc<Mutex<Oracle>>,
    is_stopped: AtomicBool,
    /// The last generation that a writer has taken.
    generation: AtomicU64,
    /// The generation that was last seen at each destination.
    copied: [AtomicU64; 2],
    /// Until when each contender may act as the holder.
    held_until: Mutex<[Option<Instant>; 2]>,
    acquisitions: AtomicU64,
    violations: Mutex<Vec<String>>,
}

impl SharedKeys {
    /// Sets up the copies, and starts the applications at the servers of dc2 and dc3.
    pub(super) fn start(fleet: &Agent, sites: [Agent; 2], oracle: Arc<Mutex<Oracle>>) -> Self {
        let observed = Arc::new(Observed { oracle, ..Observed::default() });
        let agent_of = |datacenter| if datacenter == "dc1" { fleet } else { &sites[0] };
        for (number, (source, destination)) in COPIES.into_iter().enumerate() {
            let prefix = format!("{source}/");
            wait("write", || {
                agent_of(source).ok("PUT", "/v1/txn", &json!([set(&format!("{prefix}kept"), 0)])).map(drop)
            });
            wait("write the first generation", || observed.write(&sites[1], source));
            wait("allow", || allow(agent_of(source), &prefix, destination));
            wait("add", || add(agent_of(destination), &prefix, source));
            wait("the first copy ends", || agent_of(destination).get(&format!("/v1/kv/{prefix}kept")).map(drop));
            wait("it can be read", || observed.read(&sites[0], number));
        }

        let mut shared = Self { observed, destination: sites[0].clone(), threads: Vec::new() };
        for (number, (source, _)) in COPIES.into_iter().enumerate() {
            shared.repeat(&sites[1], move |observed, agent| observed.write(agent, source));
            shared.repeat(&sites[0], move |observed, agent| observed.read(agent, number));
            shared.repeat(&sites[number], move |observed, agent| observed.contend(agent, number));
        }
        shared
    }

    /// Requires that later writes reach both copies, and that the lock changes hands again.
    pub(super) fn require_progress(&self) {
        let Observed { generation, copied, acquisitions, .. } = &*self.observed;
        let written = generation.load(Ordering::SeqCst);
        let acquired = acquisitions.load(Ordering::SeqCst);
        wait("the copies follow, and the lock is acquired", || {
            self.follow_restored_source()?;
            ensure!(copied.iter().all(|seen| seen.load(Ordering::SeqCst) > written), "{copied:?} of {generation:?}");
            ensure!(acquisitions.load(Ordering::SeqCst) > acquired, "the lock has not been acquired again");
            Ok(())
        });
        locked(&self.observed.oracle).may_have_diverged = false;
    }

    /// Does what `status` in dc2 advises after a restore of dc1. Without a restore, the copy must not need it.
    fn follow_restored_source(&self) -> Result<()> {
        if is_frozen(&self.destination, "diverged").is_err() {
            return Ok(());
        }
        let may_have_diverged = locked(&self.observed.oracle).may_have_diverged;
        assert!(may_have_diverged, "the copy in dc2 has diverged although dc1 was not restored");
        self.destination.run("kv replication add -from=dc1 -replace dc1/").map(drop)
    }

    /// Panics if a copy had a wrong shape, or the lock two holders.
    pub(super) fn require_no_violations(&self) {
        let violations = locked(&self.observed.violations).clone();
        assert!(violations.is_empty(), "wrong shared keys:\n  {}", violations.join("\n  "));
    }

    pub(super) fn stop(&self) {
        self.observed.is_stopped.store(true, Ordering::SeqCst);
    }

    /// Repeats an action until the end. Errors are expected during faults.
    fn repeat(&mut self, agent: &Agent, action: impl Fn(&Observed, &Agent) -> Result<()> + Send + 'static) {
        let observed = self.observed.clone();
        let agent = agent.clone();
        self.threads.push(thread::spawn(move || {
            while !observed.is_stopped.load(Ordering::SeqCst) {
                let _outcome = action(&observed, &agent);
                thread::park_timeout(PAUSE);
            }
        }));
    }
}

impl Drop for SharedKeys {
    fn drop(&mut self) {
        self.stop();
        for thread in self.threads.drain(..) {
            let _outcome = thread.join();
        }
    }
}

impl Observed {
    fn write(&self, agent: &Agent, source: &str) -> Result<()> {
        let generation = self.generation.fetch_add(1, Ordering::SeqCst) + 1;
        let operations = json!([
            {"KV": {"Verb": "delete-tree", "Key": format!("{source}/item/")}},
            set(&format!("{source}/a"), generation),
            set(&format!("{source}/b"), generation),
            set(&format!("{source}/item/{generation}"), generation),
        ]);
        agent.ok("PUT", &format!("/v1/txn?dc={source}"), &operations).map(drop)
    }

    fn read(&self, agent: &Agent, number: usize) -> Result<()> {
        let (source, destination) = COPIES[number];
        let response = agent.send("GET", &format!("/v1/kv/{source}/?recurse&dc={destination}"), &Value::Null)?;
        ensure!(matches!(response.status, 200 | 404), "{}", response.text());
        let entries = response.json().unwrap_or_default();
        let entries = entries.as_array().map(Vec::as_slice).unwrap_or_default();
        let keys: Vec<&str> =
            entries.iter().filter_map(|entry| entry["Key"].as_str()?.split_once('/')).map(|it| it.1).collect();
        if let ["a", "b", item, "kept"] = keys[..]
            && entries[0]["Value"] == entries[1]["Value"]
            && entries[0]["Value"] == entries[2]["Value"]
        {
            self.copied[number].store(item.trim_start_matches("item/").parse()?, Ordering::SeqCst);
        } else {
            self.report(format!("{destination} has {entries:?} of the keys of {source}"));
        }
        Ok(())
    }

    /// Tries once to get the lock. A holder keeps it for a while, and may act until a TTL after its last renewal.
    fn contend(&self, agent: &Agent, number: usize) -> Result<()> {
        let mut renewed = Instant::now();
        let session = json!({"TTL": format!("{}s", SESSION_TTL.as_secs()), "LockDelay": "0s"});
        let created = agent.ok("PUT", "/v1/session/create?dc=dc1", &session)?.json()?;
        let id = created["ID"].as_str().context("no ID")?;
        let mut is_held = agent.ok("PUT", &format!("/v1/kv/lock?dc=dc1&acquire={id}"), &json!(number))?.json()? == true;
        self.acquisitions.fetch_add(u64::from(is_held), Ordering::SeqCst);
        for _ in 0..RENEWALS {
            if !is_held || self.is_stopped.load(Ordering::SeqCst) {
                break;
            }
            self.note_holder(number, renewed + SESSION_TTL);
            thread::park_timeout(PAUSE);
            let sent = Instant::now();
            // After an error the lock is left to its TTL, which the other contender must wait for.
            agent.ok("PUT", &format!("/v1/session/renew/{id}?dc=dc1"), &Value::Null)?;
            is_held = Instant::now() < sent + SESSION_TTL;
            renewed = sent;
        }
        locked(&self.held_until)[number] = None;
        agent.ok("PUT", &format!("/v1/session/destroy/{id}?dc=dc1"), &Value::Null).map(drop)
    }

    fn note_holder(&self, number: usize, until: Instant) {
        let mut held_until = locked(&self.held_until);
        let now = Instant::now();
        // A backup lacks the sessions that were created after it.
        let is_restoring = locked(&self.oracle).is_restoring;
        if until > now && held_until[1 - number].is_some_and(|other| other > now) && !is_restoring {
            self.report("both sites hold the lock".to_owned());
        }
        held_until[number] = Some(until);
    }

    fn report(&self, violation: String) {
        locked(&self.violations).push(format!("{} {violation}", time_of_day(Instant::now())));
    }
}
