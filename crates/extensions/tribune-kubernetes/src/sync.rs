//! `tribune-kubernetes sync`: keeps the registry and a cluster's Services in step.
//!
//! ```text
//!   API server ─▶ cache ─▶ backends, instances ─▶ registrar ─▶ one node in the registry
//!       ▲                                            ╰─▶ events
//!       ╰── mirror ◀── mirrored_service ◀── the other services in the registry
//! ```
//!
//! Every replica keeps its cache warm and renews the node's lease. Only the holder of the lock writes.

mod annotations;
mod arguments;
mod backends;
mod cache;
mod events;
mod instances;
mod mirror;
mod mirrored_service;
mod node;
mod plan;
mod registrar;
mod status;

use std::convert::Infallible;
use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use anyhow::Context as _;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};
use tribune_client::Client;
use tribune_client::acl::LoginRequest;
use tribune_client::lock::{DistributedLock, LockSettings};
use tribune_core::Backoff;

use arguments::RegistryCredentials;
pub(crate) use arguments::SyncArguments;
use cache::ClusterCache;
use mirror::ServiceMirror;
use node::{ClaimError, SyncNode};
use registrar::ServiceRegistrar;
use status::SyncStatus;

use crate::cluster::{RESPONSE_TIMEOUT, connect_to_cluster};

/// The TTL of the lock's session. A standby takes over from a replica that was killed after twice this time.
const SESSION_TTL: Duration = Duration::from_secs(10);
/// Delay after a failure.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Initial and maximum time between logins while permissions are missing. Each leaves a token behind.
const RELOGIN_PAUSE_MIN: Duration = Duration::from_secs(2);
const RELOGIN_PAUSE_MAX: Duration = Duration::from_secs(120);
/// Time without data after which a watch counts as broken. The API server ends each within five minutes.
const WATCH_TIMEOUT: Duration = Duration::from_secs(310);
/// Timeout for handing the lock over at shutdown.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for `-dry-run` and `-remove`, which would otherwise retry forever.
const ONE_SHOT_TIMEOUT: Duration = Duration::from_secs(60);

/// What the parts of the sync share.
struct SyncContext<'a> {
    arguments: &'a SyncArguments,
    registry: Client,
    cluster: kube::Client,
    cache: ClusterCache,
    node: SyncNode,
    status: Arc<SyncStatus>,
    /// Whether the client has a token, or needs no login.
    is_logged_in: watch::Sender<bool>,
}

pub(crate) async fn run(arguments: &SyncArguments) -> anyhow::Result<()> {
    let credentials = arguments.registry.read_credentials()?;
    let status = Arc::<SyncStatus>::default();
    let registry = arguments.registry.build_client(&credentials)?;
    let kubeconfig = arguments.kubeconfig.as_deref();
    let cluster = connect_to_cluster(kubeconfig, RESPONSE_TIMEOUT).await?;
    let (cache, watches) = ClusterCache::start(&connect_to_cluster(kubeconfig, WATCH_TIMEOUT).await?, &status);
    let node = SyncNode::new(registry.clone(), arguments.node());
    let is_logged_in = watch::Sender::new(arguments.registry.login_method.is_none());
    let context = SyncContext { arguments, registry, cluster, cache, node, status, is_logged_in };

    // In a task of their own, so that decoding a large list does not delay the writes.
    let mut tasks = tokio::task::JoinSet::new();
    tasks.spawn(watches);

    let work = async {
        if arguments.dry_run || arguments.remove {
            return timeout(ONE_SHOT_TIMEOUT, context.run_once()).await.context("gave up after the errors above")?;
        }
        context.run_until_stopped(&credentials).await
    };
    tokio::select! {
        outcome = Box::pin(work) => outcome,
        never = Box::pin(context.stay_logged_in()) => never,
        _ = tasks.join_next() => anyhow::bail!("the watches of the cluster have ended"),
    }
}

impl SyncContext<'_> {
    async fn run_once(&self) -> anyhow::Result<()> {
        self.node.identify_cluster(&self.cluster).await;
        if self.arguments.remove {
            self.wait_for_login().await;
            return self.node.remove().await;
        }
        self.cache.wait_until_listed().await;
        ServiceRegistrar::new(self).print_instances();
        match ServiceMirror::new(self) {
            Some(mirror) => mirror.print_services().await,
            None => Ok(()),
        }
    }

    async fn run_until_stopped(&self, credentials: &RegistryCredentials) -> anyhow::Result<()> {
        let mut terminate = signal(SignalKind::terminate())?;
        let mut interrupt = signal(SignalKind::interrupt())?;
        let listener = tokio::net::TcpListener::bind(self.arguments.listen).await;
        let listener = listener.with_context(|| format!("cannot listen on {}; set -listen", self.arguments.listen))?;
        let renew = async {
            self.wait_for_login().await;
            self.node.keep_lease(self.arguments.lease, &self.status).await
        };

        let mut session = None;
        let outcome = tokio::select! {
            rejected = Box::pin(self.write_whenever_locked(&mut session)) => Err(rejected),
            never = Box::pin(renew) => never,
            () = Box::pin(self.status.clone().serve(listener)) => Ok(()),
            () = self.arguments.registry.wait_for_change(credentials) => {
                Err(anyhow::anyhow!("the token file or the CA file has changed: start the sync again"))
            }
            _ = terminate.recv() => Ok(()),
            _ = interrupt.recv() => Ok(()),
        };

        if let Some(session) = session {
            info!("stopping; the registrations stay");
            let _elapsed = timeout(RELEASE_TIMEOUT, self.registry.destroy_session(&session)).await;
        }
        outcome
    }

    /// Returns only if the node belongs to someone else. `session` holds the current session of the lock.
    async fn write_whenever_locked(&self, session: &mut Option<String>) -> anyhow::Error {
        self.node.identify_cluster(&self.cluster).await;
        self.cache.wait_until_listed().await;
        self.wait_for_login().await;

        loop {
            let error = match self.node.claim().await {
                Err(ClaimError::Rejected(reason)) => return anyhow::anyhow!(reason),
                Err(ClaimError::Failed(error)) => error,
                Ok(()) => self.hold_lock(session).await.map_or_else(|error| error, |never| match never {}),
            };
            self.status.is_active.store(false, Relaxed);
            let error = format!("{error:#}");
            self.status.record_failure(&error);
            warn!(error, "not syncing; retrying");
            sleep(RETRY_PAUSE).await;
        }
    }

    async fn hold_lock(&self, session: &mut Option<String>) -> anyhow::Result<Infallible> {
        // The previous session may have outlasted an outage, and would hold the lock until it expires.
        if let Some(previous) = session.as_deref() {
            self.registry.destroy_session(previous).await?;
        }

        let prefix = format!("tribune/kubernetes/{}", self.arguments.cluster);
        let settings = LockSettings {
            name: "Kubernetes sync".to_owned(),
            ttl: SESSION_TTL,
            monitor_retries: u32::MAX,
            fenced_on_node: Some(self.node.name.clone()),
            ..LockSettings::new(&prefix)
        };
        let mut lock = DistributedLock::prepare(self.registry.clone(), settings).await?;
        let session = session.insert(lock.session_id().to_owned());
        self.status.is_ready.store(true, Relaxed);
        info!(lock = prefix, "waiting for the lock");
        lock.acquire().await?;
        info!(node = self.node.name, "acquired the lock; syncing");
        self.status.is_active.store(true, Relaxed);

        let mirror = async {
            match ServiceMirror::new(self) {
                Some(mirror) => mirror.run().await,
                None => pending().await,
            }
        };
        tokio::select! {
            reason = lock.wait_until_lost() => anyhow::bail!("lost the lock: {reason}"),
            error = Box::pin(ServiceRegistrar::new(self).run(format!("{prefix}/.lock"), session)) => Err(error),
            never = Box::pin(mirror) => never,
        }
    }

    async fn stay_logged_in(&self) -> Infallible {
        let arguments = &self.arguments.registry;
        let Some(method) = &arguments.login_method else { pending().await };
        let credential = || async {
            let path = &arguments.bearer_token_file;
            let file = path.clone();
            let read = move || tribune_os::read_text_file(file, tribune_os::SECRET_FILE_BYTES_MAX);
            let token = tokio::task::spawn_blocking(read).await?;
            let token = token.map_err(|error| std::io::Error::other(format!("{}: {error}", path.display())))?;
            let meta = [("sync".to_owned(), self.arguments.cluster.clone())].into();
            Ok(LoginRequest { auth_method: method.clone(), bearer_token: token.trim().to_owned(), meta })
        };
        let on_token = |_: &str| _ = self.is_logged_in.send_replace(true);

        // A token keeps the grants from the time of its login, but the binding rules may have changed since.
        let mut backoff = Backoff::new(RELOGIN_PAUSE_MIN, RELOGIN_PAUSE_MAX);
        loop {
            let pause = backoff.next_delay();
            let denied = async {
                sleep(pause).await;
                self.status.denied.notified().await;
            };
            tokio::select! {
                never = self.registry.stay_logged_in(credential, on_token) => return never,
                () = denied => {}
            }
        }
    }

    async fn wait_for_login(&self) {
        // The sender is a field, so the channel cannot be closed.
        let _ = self.is_logged_in.subscribe().wait_for(|is_logged_in| *is_logged_in).await;
    }
}
