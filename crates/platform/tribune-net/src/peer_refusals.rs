//! Records why connections to other nodes were rejected, by either side, for the log and for operators. Otherwise a
//! rejected node would only see that no peer responds.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use tracing::warn;
use tribune_core::{CallError, LogThrottle};

use crate::call::ConnectError;

/// Maximum number of tracked peers. A client agent calls a few servers; a server calls those of all datacenters.
const PEERS_MAX: usize = 256;
/// Each peer is logged at most once per interval.
const LOG_INTERVAL: Duration = Duration::from_secs(30);
/// Maximum number of peers logged per interval.
const LOGGED_MAX: usize = 16;
/// Time without another attempt after which a rejection expires.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(120);

/// The peers that reject this node or are rejected by it. Clones share the same state.
#[derive(Clone)]
pub struct PeerRefusals(Arc<RecordedRefusals>);

struct RecordedRefusals {
    reasons: Mutex<BTreeMap<SocketAddr, PeerRefusal>>,
    log: Mutex<LogThrottle<Instant, SocketAddr>>,
}

struct PeerRefusal {
    reason: String,
    /// Whether the peer rejected this node, as opposed to the reverse.
    is_by_peer: bool,
    at: Instant,
}

impl PeerRefusal {
    fn is_recent(&self) -> bool {
        self.at.elapsed() < FORGOTTEN_AFTER
    }
}

impl Default for PeerRefusals {
    fn default() -> Self {
        let log = Mutex::new(LogThrottle::new(LOG_INTERVAL, 1, LOGGED_MAX));
        Self(Arc::new(RecordedRefusals { reasons: Mutex::default(), log }))
    }
}

impl PeerRefusals {
    /// Records the outcome of a connection attempt.
    pub(crate) fn note(&self, address: SocketAddr, outcome: Result<(), &ConnectError>) {
        let is_by_peer = matches!(outcome, Err(ConnectError::RefusedByPeer(_)));
        let now = Instant::now();
        let mut reasons = self.0.reasons.lock();
        match outcome.map_err(|error| CallError::from(error.clone())) {
            Ok(()) => _ = reasons.remove(&address),
            Err(CallError::Refused(reason)) => {
                reasons.retain(|_, refusal| refusal.is_recent());
                if reasons.len() < PEERS_MAX || reasons.contains_key(&address) {
                    reasons.insert(address, PeerRefusal { reason: reason.clone(), is_by_peer, at: now });
                }
                drop(reasons);
                if self.0.log.lock().admit(address, now).is_some() {
                    warn!(%address, why = %reason, "failed to connect to node: connection rejected");
                }
            }
            // An unreachable peer does not invalidate the previous reason.
            Err(_) => {}
        }
    }

    /// Clears rejections of this node's certificate, after it has been replaced.
    pub fn forget_refused_certificate(&self) {
        self.0.reasons.lock().retain(|_, refusal| !refusal.is_by_peer);
    }

    /// Returns whether the node at this address rejects this node's certificate.
    pub fn is_refused_by(&self, address: SocketAddr) -> bool {
        self.0.reasons.lock().get(&address).is_some_and(|refusal| refusal.is_by_peer && refusal.is_recent())
    }

    /// Returns the current rejection reasons by peer address.
    pub fn current(&self) -> BTreeMap<SocketAddr, String> {
        let reasons = self.0.reasons.lock();
        let recent = reasons.iter().filter(|(_, refusal)| refusal.is_recent());
        recent.map(|(address, refusal)| (*address, refusal.reason.clone())).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_certificate_clears_only_rejections_by_peers() {
        let rejecting = SocketAddr::from(([10, 0, 0, 1], 8300));
        let plaintext = SocketAddr::from(([10, 0, 0, 2], 8300));
        let refusals = PeerRefusals::default();
        refusals.note(rejecting, Err(&ConnectError::RefusedByPeer(rustls::AlertDescription::UnknownCA)));
        refusals.note(plaintext, Err(&ConnectError::WithoutTls));
        assert!(refusals.is_refused_by(rejecting));
        assert!(!refusals.is_refused_by(plaintext));

        refusals.forget_refused_certificate();
        assert_eq!(refusals.current().into_keys().collect::<Vec<_>>(), [plaintext]);
    }
}
