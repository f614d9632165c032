//! A catalog for tests: the real state machine behind the trait, with a lock instead of a log.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};
use tribune_core::{
    AgentCommand, AgentDeregistrationTarget, Authority, CallError, Catalog, CommandOutcome, HealthStatus, Index, Node,
    NodeName, ReadConsistency, State, Topic,
};

pub(crate) const NODE: &str = "n1";

pub(crate) struct Datacenter {
    state: Mutex<State>,
    newest: watch::Sender<Arc<State>>,
    pub(crate) leaderless: AtomicBool,
    /// Whether writes are held, as a server holds them while it waits for a leader.
    pub(crate) is_holding: watch::Sender<bool>,
    /// How long the next write is held while later ones pass, as at a server that is cut off.
    pub(crate) next_write_delay: Mutex<Option<Duration>>,
    pub(crate) writes: AtomicU64,
    /// Number of full reads.
    pub(crate) reads: AtomicU64,
    pub(crate) nodes: AtomicUsize,
    /// Tokens that may write nothing.
    pub(crate) denied: Mutex<BTreeSet<&'static str>>,
    /// The proposed commands with their tokens.
    pub(crate) proposals: Mutex<Vec<String>>,
    /// The tokens that the catalog was read with, apart from reads of the agent itself.
    pub(crate) readers: Mutex<BTreeSet<String>>,
}

impl Datacenter {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self {
            state: Mutex::default(),
            newest: watch::Sender::new(Arc::default()),
            leaderless: AtomicBool::new(false),
            is_holding: watch::Sender::new(false),
            next_write_delay: Mutex::default(),
            writes: AtomicU64::new(0),
            reads: AtomicU64::new(0),
            nodes: AtomicUsize::new(1),
            denied: Mutex::default(),
            proposals: Mutex::default(),
            readers: Mutex::default(),
        })
    }

    pub(crate) fn apply(&self, command: AgentCommand) -> CommandOutcome {
        let mut state = self.state.lock().unwrap();
        let next = Index(state.index().0 + 1);
        let outcome = state.apply(next, &command.into()).outcome;
        self.newest.send_replace(Arc::new(state.clone()));
        outcome
    }

    pub(crate) fn newest(&self) -> Arc<State> {
        self.newest.borrow().clone()
    }

    /// The status of a check of this node in the catalog.
    pub(crate) fn status(&self, check: &str) -> Option<HealthStatus> {
        let state = self.newest();
        let authority = Authority::unrestricted();
        state.view(&authority).node(NODE)?.check(check).map(|check| check.check.value.status)
    }

    pub(crate) fn has_service(&self, id: &str) -> bool {
        let state = self.newest();
        let authority = Authority::unrestricted();
        state.view(&authority).node(NODE).is_some_and(|node| node.instance(id).is_some())
    }

    /// Waits until the catalog is as wished for.
    pub(crate) async fn eventually(&self, description: &str, is_expected: impl Fn(&Self) -> bool) {
        let mut changes = self.newest.subscribe();
        let until = Instant::now() + Duration::from_secs(300);
        while !is_expected(self) {
            let waited = timeout_at(until, changes.changed()).await;
            assert!(waited.is_ok(), "timed out waiting for: {description}");
        }
    }
}

impl Catalog for Datacenter {
    fn cached(&self, _: &Topic, _: &Authority) -> Option<Arc<State>> {
        Some(self.newest())
    }

    fn is_current(&self, _: &Topic, _: &Authority) -> bool {
        !self.leaderless.load(Ordering::Relaxed)
    }

    fn read<'a>(
        &'a self,
        _: &'a Topic,
        _: ReadConsistency,
        authority: &'a Authority,
    ) -> BoxFuture<'a, Result<Arc<State>, CallError>> {
        Box::pin(async move {
            let secret = authority.secret().map(|secret| secret.expose_secret().to_owned());
            self.readers.lock().unwrap().extend(secret);
            self.reads.fetch_add(1, Ordering::Relaxed);
            if self.leaderless.load(Ordering::Relaxed) {
                return Err(CallError::NotSent("No cluster leader".into()));
            }
            Ok(self.newest())
        })
    }

    fn wait_for_change<'a>(
        &'a self,
        topic: &'a Topic,
        after: Index,
        wait: Duration,
        _: &'a Authority,
    ) -> BoxFuture<'a, Result<Arc<State>, CallError>> {
        Box::pin(async move {
            let mut changes = self.newest.subscribe();
            let newer = changes.wait_for(|state| state.index_of(topic) > after);
            Ok(match timeout(wait, newer).await {
                Ok(Ok(state)) => state.clone(),
                _ => self.newest(),
            })
        })
    }

    fn propose<'a>(
        &'a self,
        command: AgentCommand,
        authority: &'a Authority,
    ) -> BoxFuture<'a, Result<CommandOutcome, CallError>> {
        Box::pin(async move {
            tokio::task::yield_now().await;
            let delay = self.next_write_delay.lock().unwrap().take();
            if let Some(delay) = delay {
                tokio::time::sleep(delay).await;
            }
            self.is_holding.subscribe().wait_for(|is_holding| !is_holding).await.unwrap();
            if let Some(secret) = authority.secret() {
                self.proposals.lock().unwrap().push(describe(&command, secret.expose_secret()));
                if self.denied.lock().unwrap().contains(secret.expose_secret()) {
                    return Err(CallError::Denied("Permission denied: token lacks permission".to_owned()));
                }
            }
            if self.leaderless.load(Ordering::Relaxed) {
                return Err(CallError::NotSent("No cluster leader".to_owned()));
            }
            self.writes.fetch_add(1, Ordering::Relaxed);
            Ok(self.apply(command))
        })
    }
}

/// Describes a command and its token as `token: +service +check -gone`.
fn describe(command: &AgentCommand, secret: &str) -> String {
    let mut text = format!("{secret}:");
    match command {
        AgentCommand::Register(put) => {
            let service = put.service.iter().map(|service| service.id.as_str());
            let written = service.chain(put.checks.iter().map(|check| check.id.as_str()));
            written.for_each(|id| text.extend([" +", id]));
        }
        AgentCommand::Deregister { target: AgentDeregistrationTarget::Instance(id), .. } => {
            text.extend([" -", id.as_str()]);
        }
        AgentCommand::Deregister { target: AgentDeregistrationTarget::Check(id), .. } => {
            text.extend([" -", id.as_str()]);
        }
        AgentCommand::PutCoordinates(_) | AgentCommand::Leave(_) => {}
    }
    text
}

pub(crate) fn node() -> Node {
    Node { id: "11111111-2222-3333-4444-555555555555".into(), ..Node::new(NodeName::new(NODE).unwrap(), "10.0.0.1") }
}
