//! Nodes with which this one has no connection because one of the two refuses the other: why, for the log and for
//! operators. Whoever is refused would otherwise only see that nobody answers.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use tracing::warn;
use tribune_core::{CallError, LogThrottle};

use crate::tls::error::REFUSED_BY_PEER;

/// Most nodes remembered; a client agent calls a few servers, a server those of all datacenters.
const PEERS_MAX: usize = 256;
/// In this time each node is logged once.
const LOG_INTERVAL: Duration = Duration::from_secs(30);
/// Most nodes that are logged in that time.
const LOGGED_MAX: usize = 16;
/// After this time without another attempt a refusal is history.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(120);

/// Which nodes refuse this one, or are refused by it. Clones share it.
#[derive(Clone)]
pub struct PeerRefusals(Arc<RecordedRefusals>);

struct RecordedRefusals {
    reasons: Mutex<BTreeMap<SocketAddr, (String, Instant)>>,
    log: Mutex<LogThrottle<Instant, SocketAddr>>,
}

impl Default for PeerRefusals {
    fn default() -> Self {
        let log = Mutex::new(LogThrottle::new(LOG_INTERVAL, 1, LOGGED_MAX));
        Self(Arc::new(RecordedRefusals { reasons: Mutex::default(), log }))
    }
}

impl PeerRefusals {
    /// Notes how an attempt to connect has ended.
    pub(crate) fn note(&self, address: SocketAddr, outcome: Result<(), &CallError>) {
        let now = Instant::now();
        let mut reasons = self.0.reasons.lock();
        match outcome {
            Ok(()) => _ = reasons.remove(&address),
            Err(CallError::Refused(why)) => {
                reasons.retain(|_, (_, since)| now.duration_since(*since) < FORGOTTEN_AFTER);
                if reasons.len() < PEERS_MAX || reasons.contains_key(&address) {
                    reasons.insert(address, (why.clone(), now));
                }
                drop(reasons);
                if self.0.log.lock().admit(address, now).is_some() {
                    warn!(%address, %why, "no connection to another node");
                }
            }
            // It is only not there, which says nothing about the reason before.
            Err(_) => {}
        }
    }

    /// Forgets who did not accept our certificate: there is another one now.
    pub fn forget_refused_certificate(&self) {
        self.0.reasons.lock().retain(|_, (why, _)| !why.contains(REFUSED_BY_PEER));
    }

    /// Whether the node at this address does not accept our certificate.
    pub fn is_refused_by(&self, address: SocketAddr) -> bool {
        self.current().get(&address).is_some_and(|why| why.contains(REFUSED_BY_PEER))
    }

    /// The reasons that hold now, by the address of the other node.
    pub fn current(&self) -> BTreeMap<SocketAddr, String> {
        let now = Instant::now();
        let reasons = self.0.reasons.lock();
        let recent = reasons.iter().filter(|(_, (_, since))| now.duration_since(*since) < FORGOTTEN_AFTER);
        recent.map(|(address, (why, _))| (*address, why.clone())).collect()
    }
}
