//! The load on every agent during a rolling restart: reads, watchers, DNS, renewals and writes, in both datacenters.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::RecordType;
use tribune_integration::{DnsProbe, Request, SetOnDrop, TestCluster, eventually};

use crate::LIMIT;

/// Pause between the requests of one client, which leaves the agents most of a small machine.
const REQUEST_PAUSE: Duration = Duration::from_millis(100);

/// An agent that receives load.
pub(super) struct LoadedAgent {
    pub(super) name: String,
    pub(super) http: SocketAddr,
    /// Set if the agent has an instance and a lock.
    pub(super) session: Option<String>,
    dns: DnsProbe,
    /// The number of healthy instances in each datacenter.
    instances: usize,
    /// Odd while the agent is down.
    transitions: AtomicU64,
}

#[derive(Debug)]
enum LoadRequest {
    Read(String),
    Watch(String),
    Dns(String),
    Write(String),
}

impl LoadedAgent {
    pub(super) fn new(cluster: &TestCluster, number: usize, session: Option<String>, instances: usize) -> Self {
        let dns = DnsProbe::new(cluster.node(number).dns());
        let transitions = AtomicU64::new(0);
        Self { name: cluster.name(number), http: cluster.http(number), session, dns, instances, transitions }
    }

    /// Allows errors at this agent during `restart`. Wrong answers are never allowed.
    pub(super) fn while_down(&self, restart: impl FnOnce()) {
        self.transitions.fetch_add(1, SeqCst);
        restart();
        self.transitions.fetch_add(1, SeqCst);
    }

    /// Returns the requests that each client of this agent repeats.
    fn clients(&self, has_writes: bool) -> Vec<Vec<LoadRequest>> {
        let mut clients = Vec::new();
        let mut reads = Vec::new();
        let mut writes = Vec::new();
        for dc in ["dc1", "dc2"] {
            let health = format!("/v1/health/service/web?passing&dc={dc}");
            reads.extend(
                ["", "&stale", "&consistent", "&cached"].map(|mode| LoadRequest::Read(format!("{health}{mode}"))),
            );
            reads.push(LoadRequest::Dns(format!("web.service.{dc}.consul.")));
            clients.push(vec![LoadRequest::Watch(health)]);
            writes.push(LoadRequest::Write(format!("/v1/kv/load/{}?dc={dc}", self.name)));
        }
        if let Some(session) = &self.session {
            reads.push(LoadRequest::Write("/v1/agent/check/pass/ttl".to_owned()));
            writes.push(LoadRequest::Write(format!("/v1/session/renew/{session}")));
        }
        clients.push(reads);
        clients.extend(has_writes.then_some(writes));
        clients
    }

    /// Returns the number of instances in the answer, or `None` for a write. `index` is the client's state.
    fn send(&self, request: &LoadRequest, index: &mut u64) -> Result<Option<usize>> {
        let sent = match request {
            LoadRequest::Read(target) => Request::new("GET", target),
            LoadRequest::Watch(target) => Request::new("GET", &format!("{target}&index={index}&wait=10s")),
            LoadRequest::Write(target) => {
                *index += 1;
                Request::new("PUT", target).body(index.to_string())
            }
            LoadRequest::Dns(name) => {
                let answer = self.dns.query_tcp(name, RecordType::SRV)?;
                ensure!(answer.metadata.response_code != ResponseCode::ServFail, "SERVFAIL");
                return Ok(Some(answer.answers.len()));
            }
        };
        let response = sent.send(self.http)?;
        ensure!(response.status == 200, "{} {}", response.status, response.text());
        if sent.method == "PUT" {
            return Ok(None);
        }
        *index = response.header("x-consul-index").context("no index")?.parse()?;
        Ok(Some(response.json()?.as_array().map_or(0, Vec::len)))
    }
}

/// Runs `restarts` under load, and returns the wrong answers and the errors of agents that were up.
pub(super) fn failures_during(agents: &[LoadedAgent], has_writes: bool, restarts: impl FnOnce()) -> Vec<String> {
    let clients: Vec<_> =
        agents.iter().flat_map(|agent| agent.clients(has_writes).into_iter().map(move |it| (agent, it))).collect();
    for (agent, requests) in &clients {
        for request in requests {
            let is_right =
                || Ok(agent.send(request, &mut 0).is_ok_and(|found| found.is_none_or(|it| it == agent.instances)));
            eventually(&format!("{request:?} at {}", agent.name), LIMIT, is_right).unwrap();
        }
    }

    let stopped = AtomicBool::new(false);
    let sent = AtomicU64::new(0);
    let slowest_ms = AtomicU64::new(0);
    let run_client = |agent: &LoadedAgent, requests: &[LoadRequest]| {
        let mut failures = Vec::new();
        let mut index = 0;
        for request in requests.iter().cycle().take_while(|_| !stopped.load(SeqCst)) {
            let before = agent.transitions.load(SeqCst);
            let started = Instant::now();
            let result = agent.send(request, &mut index);
            let was_up = before.is_multiple_of(2) && agent.transitions.load(SeqCst) == before;
            sent.fetch_add(1, SeqCst);
            if was_up && !matches!(request, LoadRequest::Watch(_)) {
                slowest_ms.fetch_max(started.elapsed().as_millis().try_into().unwrap(), SeqCst);
            }

            let failure = match result {
                Ok(found) => found.filter(|it| *it != agent.instances).map(|it| format!("{it} instances")),
                Err(error) => was_up.then(|| format!("{error:#}")),
            };
            if let Some(failure) = failure {
                let stage: String = agents.iter().map(|it| it.transitions.load(SeqCst).to_string()).collect();
                failures.push(format!("stage {stage}: {request:?} at {}: {failure}", agent.name));
            }
            thread::sleep(REQUEST_PAUSE);
        }
        failures
    };
    let failures = thread::scope(|scope| {
        let until = SetOnDrop(&stopped);
        let running: Vec<_> =
            clients.iter().map(|(agent, requests)| scope.spawn(|| run_client(agent, requests))).collect();
        restarts();
        drop(until);
        running.into_iter().flat_map(|client| client.join().unwrap()).collect()
    });
    println!("figure: {sent:?} requests, the slowest at a running agent took {slowest_ms:?} ms");
    failures
}
