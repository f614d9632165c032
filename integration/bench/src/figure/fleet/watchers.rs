//! Many blocking queries with their own tokens: what a change of their service costs the servers, and a new token.

use std::net::SocketAddr;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tokio::task::JoinSet;

use super::block_on;
use super::deployment::{ChangingService, Deployment, WAIT_LIMIT, identity, poll};
use crate::dataset::INSTANCES_PER_SERVICE;
use crate::figure::Readings;
use crate::record::{Measure, median};
use crate::server::Program;
use crate::wire::{Connection, with_token};

const SERVICE: ChangingService = ChangingService::SPREAD;
/// Number of client agents, among which the watchers are divided.
const AGENTS: usize = 2;
/// Number of watchers of the service that changes.
const WATCHERS: usize = 200;
const CHANGES: u16 = 10;
const CHANGE_INTERVAL: Duration = Duration::from_millis(500);
/// Number of queries that wait while tokens are created.
const WAITING: usize = 1000;
const NEW_TOKENS: u32 = 20;
/// The interval between new tokens, so that the work that each causes is not batched with that of the next.
const TOKEN_INTERVAL: Duration = Duration::from_millis(100);
/// Time for blocking queries to reach the servers, or for the work that a write causes to end.
const SETTLE: Duration = Duration::from_secs(2);
/// Number of watchers that make their first read at once: enough to use all cores, and too few to overload them.
const STARTING_MAX: usize = 8;
/// The pause of a watcher after an error.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// The rules of a service identity, without those for its own service.
const READ_RULES: &str = r#"service_prefix "" { policy = "read" } node_prefix "" { policy = "read" }"#;

const SHARED: [Measure; 3] = [
    Measure::lower("200 watchers, one policy: server CPU time", "ms/delivery"),
    Measure::lower("200 watchers, one policy: errors", "errors"),
    Measure::lower("200 watchers, one policy: median wait", "s"),
];
const DISTINCT: [Measure; 3] = [
    Measure::lower("200 watchers, 200 identities: server CPU time", "ms/delivery"),
    Measure::lower("200 watchers, 200 identities: errors", "errors"),
    Measure::lower("200 watchers, 200 identities: median wait", "s"),
];
const DISTINCT_RATIO: Measure = Measure::lower("200 watchers: server CPU time, identities ÷ one policy", "");
const TOKEN_ALONE: Measure = Measure::lower("new token, no waiting queries: server CPU time", "ms");
const TOKEN_WATCHED: Measure = Measure::lower("new token, 1,000 waiting queries: server CPU time", "ms");
const TOKEN_RATIO: Measure = Measure::lower("new token: server CPU time, 1,000 waiting queries ÷ none", "");

/// Clients that follow a [`ChangingService`] with blocking queries until they are dropped.
pub(super) struct Watchers {
    log: Arc<Mutex<WatchLog>>,
    _tasks: JoinSet<()>,
}

/// What the watchers have received.
#[derive(Default)]
struct WatchLog {
    deliveries: Vec<Delivery>,
    errors: usize,
}

/// A response that took a watcher from one revision to a later one.
#[derive(Clone, Copy)]
struct Delivery {
    from: u16,
    to: u16,
    at: Instant,
}

/// One client and the last response that it has received.
struct Watcher {
    agent: SocketAddr,
    token: String,
    target: String,
    connection: Option<Connection>,
    index: u64,
    revision: u16,
}

/// Compares watchers whose tokens share a policy with watchers that each have a service identity.
pub(super) fn identities(program: &Program, size: usize) -> Result<Readings> {
    let deployment = Deployment::start(program, &[3], AGENTS)?;
    deployment.load(SERVICE, size)?;
    deployment.put("/v1/acl/policy", &json!({"Name": "shared", "Rules": READ_RULES}))?;
    let with_policy = |number| json!({"SecretID": secret(number), "Policies": [{"Name": "shared"}]});
    deployment.put_all("/v1/acl/token", 0..WATCHERS, with_policy)?;
    deployment.put_all("/v1/acl/token", WATCHERS..2 * WATCHERS, with_identity)?;

    let shared = deliver_changes(&deployment, 0..WATCHERS, 0)?;
    let distinct = deliver_changes(&deployment, WATCHERS..2 * WATCHERS, CHANGES)?;
    let ratio = (DISTINCT_RATIO, distinct[0] / shared[0]);
    Ok(SHARED.into_iter().zip(shared).chain(DISTINCT.into_iter().zip(distinct)).chain([ratio]).collect())
}

/// Compares the creation of a token with and without waiting queries, which each have a service identity.
pub(super) fn unrelated_token(program: &Program) -> Result<Readings> {
    let deployment = Deployment::start(program, &[3], AGENTS)?;
    deployment.load(SERVICE, INSTANCES_PER_SERVICE)?;
    deployment.put_all("/v1/acl/token", 0..WAITING, with_identity)?;

    let alone = server_ms_per_token(&deployment)?;
    let watchers = watch_at_agents(&deployment, 0..WAITING)?;
    let watched = server_ms_per_token(&deployment)?;
    ensure!(watchers.errors() == 0, "the waiting queries got {} errors", watchers.errors());
    Ok(vec![(TOKEN_ALONE, alone), (TOKEN_WATCHED, watched), (TOKEN_RATIO, watched / alone)])
}

/// Changes the service, which is at revision `base`. Returns the servers' CPU time per delivery in milliseconds, the
/// number of errors, and the median time in seconds from a change until a watcher has it or a later one.
fn deliver_changes(deployment: &Deployment, tokens: Range<usize>, base: u16) -> Result<[f64; 3]> {
    let watchers = watch_at_agents(deployment, tokens)?;
    sleep(SETTLE);
    let before = deployment.server_time()?;
    let started = Instant::now();
    let mut changed = Vec::new();
    for number in 0..CHANGES {
        sleep((CHANGE_INTERVAL * number.into()).saturating_sub(started.elapsed()));
        changed.push(Instant::now());
        deployment.change(SERVICE, base + number + 1)?;
    }
    let behind = || WATCHERS - watchers.deliveries().iter().filter(|it| it.to == base + CHANGES).count();
    // A watcher that never receives the last change counts as an error.
    let _ = poll("all watchers have the last change", || Ok(behind() == 0));
    let used = deployment.server_time()? - before;

    let deliveries = watchers.deliveries();
    ensure!(!deliveries.is_empty(), "no watcher received a change; there were {} errors", watchers.errors());
    let mut waits = Vec::new();
    for Delivery { from, to, at } in &deliveries {
        let covered = &changed[usize::from(from - base)..usize::from(to - base)];
        waits.extend(covered.iter().map(|changed| at.duration_since(*changed).as_secs_f64()));
    }
    let errors = watchers.errors() + behind();
    Ok([used.as_secs_f64() * 1000.0 / deliveries.len() as f64, errors as f64, median(&waits)])
}

/// Subtracts what the servers use in the same time without new tokens.
fn server_ms_per_token(deployment: &Deployment) -> Result<f64> {
    sleep(SETTLE);
    let idle = server_seconds_during(deployment, || {
        sleep(SETTLE);
        Ok(())
    })?;
    let started = Instant::now();
    let busy = server_seconds_during(deployment, || {
        for _ in 0..NEW_TOKENS {
            deployment.create_token(&json!({"ServiceIdentities": [{"ServiceName": "unrelated"}]}))?;
            sleep(TOKEN_INTERVAL);
        }
        sleep(SETTLE);
        Ok(())
    })?;
    Ok((busy - idle * started.elapsed().div_duration_f64(SETTLE)) * 1000.0 / f64::from(NEW_TOKENS))
}

fn server_seconds_during(deployment: &Deployment, work: impl FnOnce() -> Result<()>) -> Result<f64> {
    let before = deployment.server_time()?;
    work()?;
    Ok((deployment.server_time()? - before).as_secs_f64())
}

fn watch_at_agents(deployment: &Deployment, tokens: Range<usize>) -> Result<Watchers> {
    let agents = deployment.local().clients().cycle().map(|client| deployment.local().http(client));
    Watchers::start(&SERVICE.health(""), agents.zip(tokens.map(secret)))
}

fn secret(number: usize) -> String {
    format!("62656e63-6862-4e63-8862-1{number:011}")
}

fn with_identity(number: usize) -> Value {
    identity(&secret(number), &format!("client-{number}"))
}

impl Watchers {
    /// Starts a watcher of `target` for each agent and token. Returns once all have made their first read.
    pub(super) fn start(target: &str, clients: impl IntoIterator<Item = (SocketAddr, String)>) -> Result<Self> {
        let log = Arc::<Mutex<WatchLog>>::default();
        let mut tasks = JoinSet::new();
        let mut clients = clients.into_iter();
        let mut starting = JoinSet::new();
        loop {
            for (agent, token) in clients.by_ref().take(STARTING_MAX - starting.len()) {
                starting.spawn(Watcher::start(agent, token, target.to_owned()));
            }
            let Some(watcher) = block_on(starting.join_next()) else { break };
            tasks.spawn(watcher??.run(log.clone()));
        }
        Ok(Self { log, _tasks: tasks })
    }

    pub(super) fn errors(&self) -> usize {
        lock(&self.log).errors
    }

    fn deliveries(&self) -> Vec<Delivery> {
        lock(&self.log).deliveries.clone()
    }
}

impl Watcher {
    async fn start(agent: SocketAddr, token: String, target: String) -> Result<Self> {
        let mut watcher = Self { agent, token, target, connection: None, index: 0, revision: 0 };
        tokio::time::timeout(WAIT_LIMIT, watcher.read()).await.context("the first read timed out")??;
        Ok(watcher)
    }

    async fn run(mut self, log: Arc<Mutex<WatchLog>>) {
        loop {
            let from = self.revision;
            if self.read().await.is_err() {
                lock(&log).errors += 1;
                tokio::time::sleep(RETRY_PAUSE).await;
            } else if self.revision > from {
                lock(&log).deliveries.push(Delivery { from, to: self.revision, at: Instant::now() });
            }
        }
    }

    /// Reads the service, blocking on the index of the last response.
    async fn read(&mut self) -> Result<()> {
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => Connection::open(self.agent).await?,
        };
        let target = format!("{}&index={}", self.target, self.index);
        let response = connection.send(&with_token(&self.token, "GET", &target, "")).await?;
        self.connection = Some(connection);
        ensure!(response.status == 200, "{target}: {} {}", response.status, String::from_utf8_lossy(&response.body));
        self.index = response.index.context("response has no X-Consul-Index")?;
        let revision = ChangingService::revision_in(&response.body).context("response has no instance")?;
        self.revision = self.revision.max(revision);
        Ok(())
    }
}

fn lock(log: &Mutex<WatchLog>) -> MutexGuard<'_, WatchLog> {
    log.lock().unwrap_or_else(PoisonError::into_inner)
}
