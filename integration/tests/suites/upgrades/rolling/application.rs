//! A program on a client agent that holds a lock, and resolves names and writes keys in every datacenter.
//!
//! While its own agent runs, no lookup may fail. A write may fail or have an unknown outcome when a server stops, but
//! none that was acknowledged may be lost.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Mutex, RwLock};
use std::thread::{Scope, sleep};
use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use tribune_integration::agent::Agent;
use tribune_integration::step::{step, wait};

use super::{SERVERS, UpgradedSite};

/// The pause after each request, which leaves the agents of a debug build enough CPU time for their own deadlines.
const PAUSE: Duration = Duration::from_millis(20);

pub(super) struct Application {
    home: &'static str,
    agent: Agent,
    session: String,
    targets: Vec<ApplicationTarget>,
    /// Held for writing while the agent restarts.
    agent_is_up: RwLock<()>,
    lookups: AtomicUsize,
    failed_lookups: Mutex<Vec<String>>,
}

/// A datacenter that the application uses.
struct ApplicationTarget {
    datacenter: &'static str,
    /// The sorted addresses of `web`.
    instances: Vec<String>,
    acknowledged: Mutex<Vec<String>>,
    failed_writes: AtomicUsize,
}

impl Application {
    /// Waits until the client agent of `home` resolves every instance, and takes the lock.
    pub(super) fn new(home: &UpgradedSite, sites: &[UpgradedSite], token: &str) -> Self {
        let agent = home.hosts[SERVERS].with_token(token);
        let session = step("create a session", || agent.ok("PUT", "/v1/session/create", &Value::Null)?.json());
        let session = session["ID"].as_str().unwrap().to_owned();
        step("take the lock", || agent.ok("PUT", &format!("/v1/kv/leader?acquire={session}"), &Value::Null));

        let mut targets = Vec::new();
        for site in sites {
            let mut instances: Vec<_> = site.hosts.iter().map(|host| host.address.to_string()).collect();
            instances.sort();
            targets.push(ApplicationTarget {
                datacenter: site.datacenter,
                instances,
                acknowledged: Mutex::default(),
                failed_writes: AtomicUsize::default(),
            });
        }
        let application = Self {
            home: home.datacenter,
            agent,
            session,
            targets,
            agent_is_up: RwLock::default(),
            lookups: AtomicUsize::default(),
            failed_lookups: Mutex::default(),
        };
        wait("every instance resolves", || application.resolves_all());
        application
    }

    /// Starts a reader and a writer for each datacenter.
    pub(super) fn start<'scope>(&'scope self, scope: &'scope Scope<'scope, '_>, stop: &'scope AtomicBool) {
        for target in &self.targets {
            scope.spawn(move || self.look_up(target, stop));
            scope.spawn(move || self.write(target, stop));
        }
    }

    /// Suspends the lookups while `restart` runs.
    pub(super) fn without_agent(&self, restart: impl FnOnce()) {
        let _suspended = self.agent_is_up.write().unwrap();
        restart();
    }

    /// Checks that writes succeed again, and that no lookup has failed and no instance or lock has been lost.
    pub(super) fn check_progress(&self) {
        for target in &self.targets {
            let before = target.acknowledged.lock().unwrap().len();
            wait("writes continue", || {
                let count = target.acknowledged.lock().unwrap().len();
                ensure!(count > before, "none from {} to {}", self.home, target.datacenter);
                Ok(())
            });
        }
        wait("every instance resolves", || self.resolves_all());
        let lock = step("read the lock", || self.agent.get("/v1/kv/leader?consistent")?.json());
        assert_eq!(lock[0]["Session"], self.session, "the lock in {} is lost", self.home);
        let failed_lookups = self.failed_lookups.lock().unwrap().clone();
        assert!(failed_lookups.is_empty(), "lookups in {} failed: {failed_lookups:#?}", self.home);
    }

    /// Checks that every acknowledged write is stored.
    pub(super) fn check_writes(&self) {
        println!("figure: lookups in {} = {}", self.home, self.lookups.load(Ordering::Relaxed));
        for target in &self.targets {
            let list = format!("/v1/kv/from-{}/?keys&consistent&dc={}", self.home, target.datacenter);
            let stored: BTreeSet<String> =
                step("list the keys", || Ok(serde_json::from_slice(&self.agent.get(&list)?.body)?));
            let acknowledged = target.acknowledged.lock().unwrap();
            let lost: Vec<_> = acknowledged.iter().filter(|key| !stored.contains(*key)).collect();
            assert!(lost.is_empty(), "acknowledged and lost in {}: {lost:?}", target.datacenter);
            println!(
                "figure: writes from {} to {} = {} acknowledged, {} failed",
                self.home,
                target.datacenter,
                acknowledged.len(),
                target.failed_writes.load(Ordering::Relaxed),
            );
        }
    }

    fn resolves_all(&self) -> Result<()> {
        for target in &self.targets {
            let found = self.agent.addresses(&format!("web.service.{}", target.datacenter))?;
            ensure!(found == target.instances, "{} finds {found:?} in {}", self.home, target.datacenter);
        }
        Ok(())
    }

    fn look_up(&self, target: &ApplicationTarget, stop: &AtomicBool) {
        let name = format!("web.service.{}", target.datacenter);
        while !stop.load(Ordering::Acquire) {
            sleep(PAUSE);
            let Ok(_is_up) = self.agent_is_up.try_read() else { continue };
            let found = self.agent.addresses(&name);
            self.lookups.fetch_add(1, Ordering::Relaxed);
            // The instance on the host that is restarting may be missing.
            if !found.as_ref().is_ok_and(|found| found.len() + 1 >= target.instances.len()) {
                self.failed_lookups.lock().unwrap().push(format!("{name}: {found:?}"));
            }
        }
    }

    fn write(&self, target: &ApplicationTarget, stop: &AtomicBool) {
        let mut number = 0;
        while !stop.load(Ordering::Acquire) {
            sleep(PAUSE);
            let Ok(_is_up) = self.agent_is_up.try_read() else { continue };
            number += 1;
            let key = format!("from-{}/{number}", self.home);
            match self.agent.ok("PUT", &format!("/v1/kv/{key}?dc={}", target.datacenter), &json!(number)) {
                Ok(_) => target.acknowledged.lock().unwrap().push(key),
                Err(error) => {
                    println!("{error:#}");
                    target.failed_writes.fetch_add(1, Ordering::Relaxed);
                }
            }
        }
    }
}
