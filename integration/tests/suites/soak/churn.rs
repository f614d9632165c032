//! The workload of the soak test: services, tokens, sessions and keys with names that are used only once.
//!
//! Requests may fail during a fault and are then repeated. A step that keeps failing, or a lost write, fails the test.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tribune_integration::SetOnDrop;
use tribune_integration::agent::{Agent, Token, index_of};
use tribune_integration::step::wait;

use super::site::SoakSite;

/// Minimum time per name and worker, which keeps the load even and leaves CPU time for the faults.
const NAME_INTERVAL: Duration = Duration::from_millis(1200);
/// One token in this many is global, so that it is created in the primary datacenter and replicated.
const GLOBAL_TOKEN_INTERVAL: u64 = 20;
const PREFIX: &str = "churn";

/// An application that deploys one short-lived service after another.
pub(super) struct ChurnWorker {
    name: String,
    datacenter: &'static str,
    /// Its own agent, with the management token.
    agent: Agent,
    /// An agent of the other datacenter that must find each service too.
    remote: Option<Agent>,
    /// The number of names that it has completed.
    names: u64,
    retries: u64,
}

impl ChurnWorker {
    /// Returns a worker for each agent of `site`. Only some need the link, so that churn continues while it is cut.
    pub(super) fn all(site: &SoakSite, other: &SoakSite, reader: &Token) -> Vec<Self> {
        let agents = site.agents().into_iter().zip(other.agents()).enumerate();
        let workers = agents.map(|(number, (agent, remote))| Self {
            name: format!("{PREFIX}-{}-{number}", site.name),
            datacenter: site.name,
            agent,
            remote: [0, 3].contains(&number).then(|| remote.using(reader)),
            names: 0,
            retries: 0,
        });
        workers.collect()
    }

    /// Runs until `is_done` is set, and sets it on failure.
    pub(super) fn run(&mut self, is_done: &AtomicBool) {
        let _stop = SetOnDrop(is_done);
        while !is_done.load(Ordering::Acquire) {
            let started = Instant::now();
            self.use_name(&format!("{}-{}", self.name, self.names));
            self.count_durably();
            thread::sleep(NAME_INTERVAL.saturating_sub(started.elapsed()));
        }
    }

    fn use_name(&mut self, name: &str) {
        let operator = self.agent.clone();
        let is_global = self.remote.is_some() && self.names.is_multiple_of(GLOBAL_TOKEN_INTERVAL);
        let token = self.retry("create a token", || create_token(&operator, name, is_global));
        let agent = operator.using(&token);

        let service = json!({"Name": name, "Port": 80, "Check": {"TTL": "1h", "Status": "passing"}});
        self.retry("register", || agent.ok("PUT", "/v1/agent/service/register", &service));
        self.find_everywhere(&agent, name, 1);
        self.lock_and_unlock(name);
        self.retry("deregister", || delete(&agent, "PUT", &format!("/v1/agent/service/deregister/{name}")));
        self.find_everywhere(&agent, name, 0);
        self.retry("delete the token", || delete(&operator, "DELETE", &token.path));
    }

    /// Waits until the service has this many instances, in its own datacenter and in the other.
    fn find_everywhere(&mut self, agent: &Agent, name: &str, instances: usize) {
        let datacenter = self.datacenter;
        let remote = self.remote.clone();
        for agent in [Some(agent), remote.as_ref()].into_iter().flatten() {
            let health = format!("/v1/health/service/{name}?passing&dc={datacenter}");
            self.retry("watch", || watch(agent, &health, instances));
            self.retry("watch through the cache", || watch(agent, &format!("{health}&cached"), instances));
            wait("DNS follows", || {
                let found = agent.srv_records(&format!("{name}.service.{datacenter}"))?;
                ensure!(found.len() == instances, "{name} has {} records instead of {instances}", found.len());
                Ok(())
            });
        }
    }

    fn lock_and_unlock(&mut self, name: &str) {
        let agent = self.agent.clone();
        // Without checks, it survives a slow restart. The TTL removes one whose response was lost.
        let session = json!({"TTL": "120s", "NodeChecks": [], "Behavior": "delete"});
        let created = self.retry("create a session", || agent.ok("PUT", "/v1/session/create", &session)?.json());
        let id = created["ID"].as_str().unwrap();

        let lock = format!("/v1/kv/{PREFIX}/{name}?acquire={id}");
        assert_eq!(self.retry("acquire", || agent.ok("PUT", &lock, &json!(name))?.json()), true, "{lock}");
        self.retry("destroy the session", || agent.ok("PUT", &format!("/v1/session/destroy/{id}"), &Value::Null));
    }

    /// Checks that the last acknowledged write of a counter is still there, and writes the next value.
    fn count_durably(&mut self) {
        let agent = self.agent.clone();
        let key = format!("/v1/kv/counters/{}", self.name);
        if self.names > 0 {
            let stored = self.retry("read the counter", || agent.get(&format!("{key}?raw&consistent"))?.json());
            assert_eq!(stored, self.names, "{key} has lost a write");
        }
        self.names += 1;
        let value = json!(self.names);
        self.retry("write the counter", || agent.ok("PUT", &key, &value));
    }

    /// Repeats an action until it succeeds.
    #[track_caller]
    fn retry<T>(&mut self, description: &str, mut action: impl FnMut() -> Result<T>) -> T {
        let mut result = None;
        wait(description, || {
            result = Some(action().inspect_err(|_| self.retries += 1)?);
            Ok(())
        });
        result.unwrap()
    }
}

/// Prints how much work a datacenter has done.
pub(super) fn report(site: &SoakSite, workers: &[ChurnWorker]) {
    let names: u64 = workers.iter().map(|worker| worker.names).sum();
    let retries: u64 = workers.iter().map(|worker| worker.retries).sum();
    println!("figure: {} used {names} names, and repeated {retries} requests", site.name);
}

/// Checks that no server has a service or a key of the churn.
pub(super) fn check_nothing_left(site: &SoakSite) -> Result<()> {
    for agent in site.agents() {
        for target in ["/v1/catalog/services?stale", "/v1/kv/?keys&separator=/&stale"] {
            let text = agent.get(target)?.text();
            let left: Vec<_> = text.split('"').filter(|name| name.starts_with(PREFIX)).collect();
            ensure!(left.is_empty(), "{target} in {} still has {left:?}", site.name);
        }
    }
    Ok(())
}

fn create_token(agent: &Agent, service: &str, is_global: bool) -> Result<Token> {
    let body = json!({"Local": !is_global, "ServiceIdentities": [{"ServiceName": service}]});
    Token::created(&agent.ok("PUT", "/v1/acl/token", &body)?.json()?)
}

/// Deletes something that an earlier attempt may have deleted already.
fn delete(agent: &Agent, method: &str, target: &str) -> Result<()> {
    let response = agent.send(method, target, &Value::Null)?;
    ensure!([200, 404].contains(&response.status), "{method} {target}: {} {}", response.status, response.text());
    Ok(())
}

/// Sends blocking queries until a service has this many instances.
fn watch(agent: &Agent, target: &str, instances: usize) -> Result<()> {
    let mut index = 0;
    loop {
        let response = agent.get(&format!("{target}&index={index}&wait=5s"))?;
        let found = response.json()?.as_array().context("not a list")?.len();
        if found == instances {
            return Ok(());
        }
        let previous = std::mem::replace(&mut index, index_of(&response)?);
        ensure!(index != previous, "{target} still has {found} instances instead of {instances}");
    }
}
