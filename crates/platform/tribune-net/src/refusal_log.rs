//! Rate-limited logging of rejected connections and exceeded budgets. Each kind of rejection has its own limiter, so
//! that one kind cannot hide another.

use std::fmt;
use std::net::IpAddr;
use std::sync::LazyLock;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use tracing::{debug, warn};
use tribune_core::LogThrottle;

use crate::tls::identity::PeerIdentity;

/// Each client is logged at most once per interval. A client with a bad certificate retries several times per second.
const INTERVAL: Duration = Duration::from_secs(30);
/// Maximum number of clients logged per interval, about one line per second.
const CLIENTS_MAX: usize = 32;

/// Tracks which clients were logged recently.
#[derive(Debug)]
pub(crate) struct RefusalLog(Mutex<LogThrottle<Instant, IpAddr>>);

impl Default for RefusalLog {
    fn default() -> Self {
        Self(Mutex::new(LogThrottle::new(INTERVAL, 1, CLIENTS_MAX)))
    }
}

impl RefusalLog {
    /// Logs why a client's connection was rejected: as a warning, or at debug level when throttled.
    pub(crate) fn log_refusal(&self, client: IpAddr, reason: impl fmt::Display) {
        let admitted = self.0.lock().admit(client, Instant::now());
        match admitted {
            Some(left_out) => warn!(%client, why = %reason, left_out, "rejected connection"),
            None => debug!(%client, why = %reason, "rejected connection"),
        }
    }
}

/// Counts and logs that a caller has exceeded its budget, on any port or tunnel.
pub(crate) fn report_excess(client: IpAddr, identity: Option<&PeerIdentity>, action: &'static str) {
    static LOG: LazyLock<RefusalLog> = LazyLock::new(RefusalLog::default);
    metrics::counter!("tribune.net.budget_exceeded").increment(1);
    let datacenter = identity.map(|peer| peer.datacenter.as_str());
    let host = identity.and_then(|peer| peer.host.as_ref()).map(|host| host.as_str());
    let admitted = LOG.0.lock().admit(client, Instant::now());
    match admitted {
        Some(left_out) => warn!(%client, datacenter, host, action, left_out, "a caller exceeded its resource limits"),
        None => debug!(%client, datacenter, host, action, "a caller exceeded its resource limits"),
    }
}
