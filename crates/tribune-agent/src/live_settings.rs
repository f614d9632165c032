//! The settings as of the last reload, and the handle with which other parts request one.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::Context as _;
use arc_swap::{ArcSwap, Guard};
use tokio::sync::{mpsc, oneshot, watch};

use crate::config::settings::{ExternalCheckSettings, Settings, TlsSettings};
use crate::telemetry::TelemetrySettings;

/// The error of a reload that a shutdown has prevented.
pub(crate) const STOPPING: &str = "the agent is stopping";

/// The changes that a reload has not applied, each with the remedy or the reason.
pub(crate) type ReloadResult = anyhow::Result<BTreeMap<String, String>>;

/// The current settings. The API reads all of them, and a service subscribes to its own part.
pub(crate) struct LiveSettings {
    all: ArcSwap<Settings>,
    pub(crate) recursors: watch::Sender<RecursorSettings>,
    pub(crate) external_checks: watch::Sender<ExternalCheckSettings>,
    pub(crate) tls: watch::Sender<TlsSettings>,
    pub(crate) telemetry: watch::Sender<TelemetrySettings>,
}

/// The configuration of DNS, and the recursors that it lacks until their names are resolved.
#[derive(Clone)]
pub(crate) struct RecursorSettings {
    pub(crate) dns: tribune_dns::Config,
    pub(crate) names: Vec<String>,
}

/// Requests reloads from `ConfigReloader`, which runs one at a time.
#[derive(Clone)]
pub(crate) struct ReloadHandle {
    requests: mpsc::Sender<oneshot::Sender<ReloadResult>>,
    has_failed: watch::Receiver<bool>,
}

/// The other end of a [`ReloadHandle`].
pub(crate) struct ReloadRequests {
    pub(crate) pending: mpsc::Receiver<oneshot::Sender<ReloadResult>>,
    pub(crate) has_failed: watch::Sender<bool>,
}

impl LiveSettings {
    pub(crate) fn new(settings: Settings) -> Self {
        Self {
            recursors: watch::Sender::new(RecursorSettings::of(&settings)),
            external_checks: watch::Sender::new(settings.external_checks.clone()),
            tls: watch::Sender::new(settings.tls.clone()),
            telemetry: watch::Sender::new(settings.telemetry.clone()),
            all: ArcSwap::from_pointee(settings),
        }
    }

    /// Returns the settings for a short look.
    pub(crate) fn load(&self) -> Guard<Arc<Settings>> {
        self.all.load()
    }

    pub(crate) fn load_full(&self) -> Arc<Settings> {
        self.all.load_full()
    }

    /// Publishes the result of a reload.
    pub(crate) fn store(&self, new: Arc<Settings>) {
        let old = self.all.swap(new.clone());
        // Names are resolved again even if they are the same.
        self.recursors.send_replace(RecursorSettings::of(&new));
        self.tls.send_replace(new.tls.clone());
        self.telemetry.send_replace(new.telemetry.clone());
        // A change discards the results that the leader has collected.
        if old.external_checks != new.external_checks {
            self.external_checks.send_replace(new.external_checks.clone());
        }
    }
}

impl RecursorSettings {
    fn of(settings: &Settings) -> Self {
        Self { dns: settings.dns.clone(), names: settings.named_recursors.clone() }
    }
}

impl ReloadHandle {
    pub(crate) fn new() -> (Self, ReloadRequests) {
        // Further callers wait for their turn to send.
        let (requests, pending) = mpsc::channel(1);
        let has_failed = watch::Sender::new(false);
        (Self { requests, has_failed: has_failed.subscribe() }, ReloadRequests { pending, has_failed })
    }

    /// Rereads all sources and applies the reloadable settings. On error, the agent keeps its previous configuration.
    pub(crate) async fn reload(&self) -> ReloadResult {
        let (reply, result) = oneshot::channel();
        self.requests.send(reply).await.ok().context(STOPPING)?;
        result.await.ok().context(STOPPING)?
    }

    /// Returns whether the last reload has failed.
    pub(crate) fn has_failed(&self) -> bool {
        *self.has_failed.borrow()
    }
}
