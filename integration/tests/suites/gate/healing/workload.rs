//! The applications of a fleet, which start and stop with their hosts, and the deadlines for their answers.
//!
//! | Host | Runs |
//! |---|---|
//! | `client-0` | An instance of `app` that is redeployed all the time, and readers of `app` and `db` |
//! | `client-1` | Another such instance |
//! | `client-2` | The primary of `db`. Its agent is idle, because constant changes could hide a failure to heal. |
//! | `dc2-client` | Readers of `app` in dc1, and of `db` |
//! | `dc3` | Readers of `db` |

use std::cell::{OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::Result;
use serde_json::{Value, json};
use tribune_integration::agent::{Agent, Token};
use tribune_integration::machine::Machine;
use tribune_integration::step::step;

use super::oracle::{Deployment, Oracle, ReaderHistory};
use super::readers::{Lookup, Reader, Reply};
use super::shared_keys::SharedKeys;

pub(super) const LOCAL_READERS: &str = "client-0";
pub(super) const REMOTE_READERS: &str = "dc2-client";
/// The hosts of `app`, by the number of their instance.
const APP_HOSTS: [&str; 2] = ["client-0", "client-1"];
/// The number of the client that runs `db`.
pub(crate) const DB_CLIENT: usize = 2;
pub(crate) const LOCAL_DB: Ipv4Addr = Ipv4Addr::new(10, 101, 0, 1);
pub(crate) const REMOTE_DB: Ipv4Addr = Ipv4Addr::new(10, 102, 0, 1);
/// The policy of the readers' tokens.
pub(super) const READER_POLICY: &str = "reader";

/// The time in which readers must see a deployment or a failover.
const DEADLINE: Duration = Duration::from_secs(30);
/// The pause between two deployments on a host. Each wakes all watchers, and several stories share a few cores.
const DEPLOYMENT_PAUSE: Duration = Duration::from_secs(3);
/// The pause of a reader that polls, or has got an error.
const READ_PAUSE: Duration = Duration::from_millis(1500);
/// The pause of a watcher, and of any reader that looks for a flap.
const SHORT_PAUSE: Duration = Duration::from_millis(100);

/// The applications of all hosts.
#[derive(Default)]
pub(crate) struct Workload {
    oracle: Arc<Mutex<Oracle>>,
    /// The token of each task. Readers share none, so that one cannot refresh the cached responses of another.
    tokens: RefCell<BTreeMap<Task, String>>,
    workers: RefCell<Vec<Worker>>,
    shared_keys: OnceCell<SharedKeys>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Task {
    Deploy(u8),
    Read(Reader),
}

/// The thread that performs a task during one run of its agent.
struct Worker {
    task: Task,
    is_stopped: Arc<AtomicBool>,
    thread: JoinHandle<()>,
}

impl Workload {
    /// Plans the deployments, which begin when their hosts are next passed to `host_starts`.
    pub(super) fn add_deployments(&self, token: &str) {
        for (instance, _) in (0..).zip(APP_HOSTS) {
            self.tokens.borrow_mut().insert(Task::Deploy(instance), token.to_owned());
        }
    }

    /// Plans readers likewise.
    pub(super) fn add_readers(&self, operator: &Agent, host: &'static str, lookups: &[Lookup]) {
        for &lookup in lookups {
            let token = step("create a token", || create_reader_token(operator));
            self.tokens.borrow_mut().insert(Task::Read(Reader { host, lookup }), token.secret);
        }
    }

    /// Starts the applications that share keys and a lock, at the servers of dc2 and dc3.
    pub(super) fn add_shared_keys(&self, operator: &Agent, sites: [Agent; 2]) {
        self.shared_keys.get_or_init(|| SharedKeys::start(operator, sites, self.oracle.clone()));
    }

    /// Requires that those applications get on.
    pub(super) fn require_shared_keys(&self) {
        self.shared_keys.get().inspect(|shared| shared.require_progress());
    }

    pub(super) fn oracle(&self) -> MutexGuard<'_, Oracle> {
        locked(&self.oracle)
    }

    /// Starts the applications of a host.
    pub(super) fn host_starts(&self, machine: &Machine) {
        self.host_stops(&machine.name);
        let tokens = self.tokens.borrow().clone();
        for (task, token) in tokens.into_iter().filter(|(task, _)| task.host() == machine.name) {
            if let Task::Read(reader) = task {
                self.oracle().histories.insert(reader, ReaderHistory::default());
            }
            let agent = machine.with_token(&token);
            let oracle = self.oracle.clone();
            let is_stopped = Arc::new(AtomicBool::new(false));
            let flag = is_stopped.clone();
            let thread = thread::spawn(move || match task {
                Task::Deploy(instance) => keep_deploying(instance, &agent, &oracle, &flag),
                Task::Read(reader) => keep_reading(reader, &agent, &oracle, &flag),
            });
            self.workers.borrow_mut().push(Worker { task, is_stopped, thread });
        }
    }

    /// Stops the applications of a host. Call it before its agent stops or loses its membership.
    pub(super) fn host_stops(&self, name: &str) {
        self.workers.borrow().iter().filter(|worker| worker.task.host() == name).for_each(Worker::stop);
        let mut oracle = self.oracle();
        oracle.histories.retain(|reader, _| reader.host != name);
        oracle.undisturbed.retain(|instance| Task::Deploy(*instance).host() != name);
        oracle.may_be_provisional |= name.starts_with("server");
        oracle.moves.has_primary_failed |= name == format!("client-{DB_CLIENT}");
    }

    /// Lets the readers move to the standby. Call it before the host of `db` loses its servers while it keeps running.
    pub(crate) fn expect_failure_of_db(&self) {
        self.oracle().moves.has_primary_failed = true;
    }

    /// Returns the instances of `app` whose hosts are running.
    pub(super) fn running_instances(&self) -> Vec<u8> {
        let workers = self.workers.borrow();
        let running = workers.iter().filter(|worker| !worker.is_stopped.load(Ordering::SeqCst));
        running.filter_map(|it| if let Task::Deploy(instance) = it.task { Some(instance) } else { None }).collect()
    }

    /// Redeploys these instances, and requires that the selected readers of `app` see it. Returns the deployments.
    pub(super) fn require_deployment(&self, instances: &[u8], selects: impl Fn(Reader) -> bool) -> Vec<Deployment> {
        let generation = self.oracle().generation + 1;
        let deployments: Vec<_> = instances.iter().map(|&instance| Deployment { instance, generation }).collect();
        let addresses: Vec<_> = deployments.iter().map(|deployment| deployment.address()).collect();
        self.wake(|task| matches!(task, Task::Deploy(_)));
        self.require(&format!("{addresses:?} or later"), |reader, reply| {
            reader.fails_over() || !selects(reader) || deployments.iter().all(|it| it.is_reached_by(reply))
        });
        deployments
    }

    /// Requires that every failover leads to this instance of `db`.
    pub(crate) fn require_failover(&self, address: Ipv4Addr) {
        self.require_failover_of(address, |_| true);
    }

    /// Like `require_failover`, for the selected readers.
    pub(super) fn require_failover_of(&self, address: Ipv4Addr, selects: impl Fn(Reader) -> bool) {
        self.require(&format!("db at {address}"), |reader, reply| {
            !reader.fails_over() || !selects(reader) || reader.is_led_to(address, reply.addresses())
        });
    }

    /// Like `require_failover`, for the readers of dc1. One that needs a leader may get an error.
    pub(super) fn require_failover_without_leader(&self, address: Ipv4Addr) {
        self.require(&format!("db at {address}"), |reader, reply| {
            let is_exempt = !reader.fails_over() || reader.host != LOCAL_READERS;
            is_exempt || reply.addresses() == [address] || (reply.answer.is_err() && !reader.accepts_stale())
        });
    }

    /// Makes every other result of a failover in dc1 a wrong answer, until this is called with `None`.
    pub(crate) fn pin_failover(&self, address: Option<Ipv4Addr>) {
        self.oracle().pinned_failover = address;
    }

    /// Requires that the readers of `app` on a host that has lost its servers get an answer to a later request.
    pub(super) fn require_cached_answers(&self, host: &str, lost: Instant) {
        let mut answered = BTreeSet::new();
        self.require("a cached answer", |reader, reply| {
            // A watcher alternates between answers and errors, so there may be no moment at which all have an answer.
            if reply.sent > lost && reply.answer.is_ok() {
                answered.insert(reader);
            }
            let is_exempt = reader.host != host || reader.fails_over() || reader.has_parameter("consistent");
            is_exempt || answered.contains(&reader)
        });
    }

    /// Panics if any reader has got a wrong answer.
    pub(crate) fn require_no_violations(&self) {
        let violations: Vec<String> = std::mem::take(&mut self.oracle().violations).into_values().collect();
        assert!(violations.is_empty(), "wrong answers:\n  {}", violations.join("\n  "));
        self.shared_keys.get().inspect(|shared| shared.require_no_violations());
    }

    /// Waits until the last reply of every reader is accepted, and panics with the others after the deadline.
    fn require(&self, expected: &str, mut accepts: impl FnMut(Reader, &Reply) -> bool) {
        let started = Instant::now();
        loop {
            let mut late = BTreeMap::new();
            let oracle = self.oracle();
            for (&reader, history) in &oracle.histories {
                match &history.last {
                    Some(reply) if accepts(reader, reply) => continue,
                    Some(reply) => late.insert(Task::Read(reader), format!("{reader}\n    last: {reply}")),
                    None => late.insert(Task::Read(reader), format!("{reader} has had no reply")),
                };
            }
            drop(oracle);
            if late.is_empty() {
                return;
            }
            if started.elapsed() > DEADLINE {
                let late: Vec<String> = late.into_values().collect();
                panic!("readers did not get {expected} within {DEADLINE:?}:\n  {}", late.join("\n  "));
            }
            // Usually the answer is there already, and the story need not wait for the readers' pauses.
            if started.elapsed() < READ_PAUSE {
                self.wake(|task| late.contains_key(&task));
            }
            thread::sleep(SHORT_PAUSE);
        }
    }

    fn wake(&self, selects: impl Fn(Task) -> bool) {
        let workers = self.workers.borrow();
        for worker in workers.iter().filter(|worker| selects(worker.task)) {
            worker.thread.thread().unpark();
        }
    }

    /// Stops all applications. Their pending requests end when the agents do.
    pub(super) fn stop(&self) {
        self.workers.borrow().iter().for_each(Worker::stop);
        self.shared_keys.get().inspect(|shared| shared.stop());
    }
}

impl Drop for Workload {
    fn drop(&mut self) {
        self.stop();
        let workers = self.workers.take();
        for worker in workers {
            // A worker that has panicked has already failed a deadline.
            let _outcome = worker.thread.join();
        }
    }
}

impl Task {
    fn host(self) -> &'static str {
        match self {
            Self::Deploy(instance) => APP_HOSTS[usize::from(instance)],
            Self::Read(reader) => reader.host,
        }
    }
}

impl Worker {
    fn stop(&self) {
        self.is_stopped.store(true, Ordering::SeqCst);
        self.thread.thread().unpark();
    }
}

pub(super) fn create_reader_token(operator: &Agent) -> Result<Token> {
    Token::created(&operator.ok("PUT", "/v1/acl/token", &json!({"Policies": [{"Name": READER_POLICY}]}))?.json()?)
}

fn keep_deploying(instance: u8, agent: &Agent, oracle: &Mutex<Oracle>, is_stopped: &AtomicBool) {
    while !is_stopped.load(Ordering::SeqCst) {
        let generation = {
            let mut oracle = locked(oracle);
            oracle.generation += 1;
            oracle.generation
        };
        let address = Deployment { instance, generation }.address();
        let service = json!({"Name": "app", "Address": address, "Check": {"TTL": "1h", "Status": "passing"}});
        if agent.ok("PUT", "/v1/agent/service/register", &service).is_err() {
            thread::park_timeout(READ_PAUSE);
            continue;
        }
        locked(oracle).acknowledged.entry(instance).or_default().insert(generation);
        // A jump of the clock ends the TTL. If this fails, the next round repeats it.
        let _outcome = agent.send("PUT", "/v1/agent/check/pass/service:app", &Value::Null);
        thread::park_timeout(DEPLOYMENT_PAUSE);
    }
}

fn keep_reading(reader: Reader, agent: &Agent, oracle: &Mutex<Oracle>, is_stopped: &AtomicBool) {
    let mut index = None;
    while !is_stopped.load(Ordering::SeqCst) {
        let reply = reader.read(agent, index);
        index = reply.answer.as_ref().ok().and_then(|answer| answer.index);

        let mut oracle = locked(oracle);
        // The reply may be from the agent's next run, which has its own history.
        if is_stopped.load(Ordering::SeqCst) {
            return;
        }
        oracle.record(reader, reply);
        let looks_for_flap = reader.fails_over() && reader.host == LOCAL_READERS && oracle.pinned_failover.is_some();
        drop(oracle);
        let will_block = reader.is_watcher() && index.is_some();
        thread::park_timeout(if will_block || looks_for_flap { SHORT_PAUSE } else { READ_PAUSE });
    }
}

/// Ignores poisoning, because a second panic would hide the first.
pub(super) fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
