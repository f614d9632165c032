//! `/v1/tribune/live` and `/v1/tribune/ready`, for orchestrators and load balancers. The agent that receives a probe
//! always answers it, and requires no token.
//!
//! ```text
//!   starting ── has caught up, or has reached a server ──▶ ready ── shutdown begins ──▶ stopping
//! ```
//!
//! A node stays ready when it loses its leader. Stale reads and DNS still work then, and a Service must not lose all of
//! its endpoints at once.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use http::header::ALLOW;
use http::{Method, StatusCode};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tribune_core::acl::TokenSecret;
use tribune_core::{Authority, Catalog as _, Index, ReadConsistency, Topic};
use tribune_raft::LogRecoveryStage;

use crate::config::settings::NodeRole;
use crate::node::{RunningNode, RunningRole};
use crate::server::ServerAgent;

/// Interval between checks while the node is starting.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How long a starting server waits for a leader before it serves xDS from the state that it has.
const LEADER_WAIT: Duration = Duration::from_secs(5);

const STOPPING: &str = "shutting down";

/// Whether this node should receive requests. Clones share the state.
#[derive(Clone)]
pub(crate) struct NodeReadiness {
    /// The reason if it should not.
    state: Arc<Mutex<Result<(), &'static str>>>,
    /// Set once a server has caught up with a leader, or has waited for one in vain.
    pub(crate) caught_up: Arc<AtomicBool>,
}

impl Default for NodeReadiness {
    fn default() -> Self {
        Self { state: Arc::new(Mutex::new(Err("starting"))), caught_up: Arc::default() }
    }
}

impl NodeReadiness {
    /// Returns the response if the request is a probe.
    pub(crate) fn answer_probe(&self, request: &Request) -> Option<Response> {
        let outcome = match request.uri().path() {
            "/v1/tribune/live" => Ok(""),
            "/v1/tribune/ready" => self.state.lock().map(|()| "ready"),
            _ => return None,
        };
        Some(match outcome {
            _ if request.method() == Method::OPTIONS => [(ALLOW, "OPTIONS,GET")].into_response(),
            _ if ![Method::GET, Method::HEAD].contains(request.method()) => {
                (StatusCode::METHOD_NOT_ALLOWED, [(ALLOW, "OPTIONS,GET")]).into_response()
            }
            Ok(text) => text.into_response(),
            Err(reason) => (StatusCode::SERVICE_UNAVAILABLE, reason).into_response(),
        })
    }

    /// Makes the node unready for good.
    pub(crate) fn begin_shutdown(&self) {
        self.update(Err(STOPPING));
    }

    fn update(&self, readiness: Result<(), &'static str>) {
        let mut current = self.state.lock();
        if *current != Err(STOPPING) {
            *current = readiness;
        }
    }
}

impl RunningNode {
    /// Updates the readiness until the node is ready.
    pub(crate) async fn become_ready(&self) {
        let started = Instant::now();
        loop {
            let readiness = match &self.parts.role {
                RunningRole::Server(server, _) => self.check_server(server, started).await,
                RunningRole::Client(_) if self.parts.tokens.awaits_login() => Err("has not logged in yet"),
                RunningRole::Client(uplink) if uplink.servers().is_empty() => Err("knows no server yet"),
                RunningRole::Client(uplink) => {
                    let topic = Topic::Node(self.record.name.folded());
                    let nobody = TokenSecret::ANONYMOUS;
                    let catalog = uplink.catalog();
                    let nobody = Authority::Bearer(nobody);
                    let read = catalog.wait_for_change(&topic, Index(0), Duration::ZERO, &nobody).await;
                    read.map(drop).or(Err("has not reached a server yet"))
                }
            };
            self.parts.frontend.readiness.update(readiness);
            if readiness.is_ok() {
                return;
            }
            sleep(CHECK_INTERVAL).await;
        }
    }

    async fn check_server(&self, server: &ServerAgent, started: Instant) -> Result<(), &'static str> {
        let replica = &server.replica;
        let caught_up = &self.parts.frontend.readiness.caught_up;
        if !replica.leader_status().known_leader {
            caught_up.fetch_or(started.elapsed() >= LEADER_WAIT, Ordering::Release);
            return Err("has no leader yet");
        }
        if *replica.watch_log_recovery().borrow() != LogRecoveryStage::Complete {
            return Err("is recovering its Raft log");
        }
        replica.read(ReadConsistency::Default).await.or(Err("has not caught up with the leader yet"))?;
        caught_up.store(true, Ordering::Release);
        let should_vote = matches!(self.settings.load().cluster.role, NodeRole::Server { votes: true, .. });
        let cluster = replica.cluster();
        match cluster.servers.iter().find(|it| it.server.id == self.record.id.as_str()) {
            Some(own) if own.voter || !should_vote => Ok(()),
            _ => Err("is not a voter yet"),
        }
    }
}
