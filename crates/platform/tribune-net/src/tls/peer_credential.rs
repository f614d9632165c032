//! The certificate of a connection's peer, followed after the handshake so that the connection ends with it.
//!
//! ```text
//!  valid ── 3/4 of its remaining time ──▶ expiring ── expiry ──▶ ended
//!    ╰── its chain no longer verifies, or its host is gone ────────╯
//! ```
//!
//! A connection closes gracefully when it is expiring, or when either side gets a certificate from another CA, so that
//! only blocking queries remain on it (see [`RepeatableWait`](crate::RepeatableWait)). At the end it is aborted,
//! because a hostile peer ignores a request to close. A CA must therefore be withdrawn only some seconds after the
//! honest peers have stopped using it.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use rustls::sign::CertifiedKey;
use rustls_pki_types::CertificateDer;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};
use tracing::debug;
use tribune_core::acl::AclId;
use x509_parser::parse_x509_certificate;

use crate::tls::certificates::TlsCredentials;
use crate::tls::host_records::HostRecords;
use crate::tls::identity;
use crate::tls::time_provider::unix_time;
use crate::tls::verifier::{CertificateVerifier, ClientAuth};

/// Maximum delay for a certificate expiry timer. No connection lives longer.
const EXPIRY_TIMER_MAX: Duration = Duration::from_secs(365 * 24 * 3600);

/// The fraction of a certificate's remaining time after which its connection is replaced. The peer has renewed it by
/// then, and the rest absorbs slow requests and clock skew.
const REPLACED_AT: f64 = 0.75;

/// This node's credentials from before a handshake, so that no change during the handshake is missed.
pub(crate) struct HandshakeStart {
    tls: TlsCredentials,
    trust_changes: watch::Receiver<()>,
    own_certificate: Option<Arc<CertifiedKey>>,
}

/// The verified certificate of a connection's peer.
pub(crate) struct PeerCredential {
    start: HandshakeStart,
    chain: Vec<CertificateDer<'static>>,
    /// The listener's policy, or `None` if this node opened the connection.
    client_auth: Option<ClientAuth>,
    expiring_at: Instant,
    expires_at: Instant,
    /// The record on which the certificate depends.
    pub(crate) host: Option<(AclId, Arc<dyn HostRecords>)>,
}

/// The reason a certificate has stopped being valid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CredentialEnd {
    Expired,
    Untrusted,
    HostGone,
}

impl HandshakeStart {
    pub(crate) fn new(tls: &TlsCredentials) -> Self {
        Self { tls: tls.clone(), trust_changes: tls.trust_changes(), own_certificate: tls.own_certificate() }
    }

    /// Returns the credential for a chain that the handshake has verified.
    pub(crate) fn finish(self, chain: &[CertificateDer<'static>], client_auth: Option<ClientAuth>) -> PeerCredential {
        let left = chain.first().and_then(time_left).unwrap_or_default();
        let now = Instant::now();
        PeerCredential {
            start: self,
            chain: chain.to_vec(),
            client_auth,
            expiring_at: now + left.mul_f64(REPLACED_AT),
            expires_at: now + left,
            host: None,
        }
    }
}

impl PeerCredential {
    /// Resolves when new requests should move to another connection, because the certificate expires soon.
    pub(crate) async fn wait_until_expiring(&self) {
        sleep_until(self.expiring_at).await;
    }

    /// Like [`Self::wait_until_expiring`], but also resolves when a reload or a new CA has replaced the certificate
    /// that this node presented.
    pub(crate) async fn wait_until_outdated(&self) {
        let mut changes = self.start.trust_changes.clone();
        let presented = self.start.own_certificate.as_ref().map(|own| &own.cert);
        let replaced = async {
            while changes.changed().await.is_ok() {
                let current = self.start.tls.own_certificate();
                if current.as_ref().map(|own| &own.cert) != presented {
                    return;
                }
            }
        };
        tokio::select! {
            () = self.wait_until_expiring() => {}
            () = replaced => {}
        }
    }

    /// Runs a connection, and drops it when the certificate ends.
    pub(crate) async fn run_until_ended(&self, connection: BoxFuture<'_, ()>) {
        // `FuturesUnordered` polls this only when a signal wakes it, not on every connection event.
        let mut ended = FuturesUnordered::new();
        ended.push(Box::pin(self.wait_until_ended()));
        tokio::select! {
            biased;
            _ = ended.next() => {}
            () = connection => {}
        }
    }

    /// Resolves when the connection must be aborted.
    pub(crate) async fn wait_until_ended(&self) -> CredentialEnd {
        let host_gone = async {
            match &self.host {
                Some((host, records)) => records.wait_until_gone(host).await,
                None => pending().await,
            }
        };
        let reason = tokio::select! {
            () = sleep_until(self.expires_at) => CredentialEnd::Expired,
            () = self.wait_until_untrusted() => match self.chain.first().and_then(time_left) {
                Some(_) => CredentialEnd::Untrusted,
                None => CredentialEnd::Expired,
            },
            () = host_gone => CredentialEnd::HostGone,
        };
        debug!(?reason, "aborting a connection because the certificate of its peer is no longer valid");
        metrics::counter!("tribune.net.connections_aborted").increment(1);
        reason
    }

    /// Verifies the chain whenever the trusted CAs change, a certificate expires or the time jumps, until that fails.
    async fn wait_until_untrusted(&self) {
        let mut changes = self.start.trust_changes.clone();
        loop {
            tokio::select! {
                _ = timeout(self.next_expiry(), changes.changed()) => {}
                () = tribune_clock::wait_for_jump() => {}
            }
            if !self.is_trusted() {
                return;
            }
        }
    }

    fn next_expiry(&self) -> Duration {
        let next_root = self.start.tls.material().next_authority_expiry(tribune_clock::now());
        // The peer's own certificate counts too, because `expires_at` is late after a jump.
        self.chain.iter().filter_map(time_left).chain(next_root).fold(EXPIRY_TIMER_MAX, Duration::min)
    }

    fn is_trusted(&self) -> bool {
        let Some((own, intermediates)) = self.chain.split_first() else { return false };
        let tls = &self.start.tls;
        let now = unix_time();
        let verified = match self.client_auth.clone() {
            Some(auth) => {
                CertificateVerifier::new(auth, tls, tls.material()).verify_client_chain(own, intermediates, now)
            }
            None => CertificateVerifier::new((), tls, tls.material()).verify_server_chain(own, intermediates, now),
        };
        verified.is_ok()
    }
}

/// Returns the time until a certificate expires, or `None` if it has.
fn time_left(certificate: &CertificateDer<'_>) -> Option<Duration> {
    let (_, parsed) = parse_x509_certificate(certificate).ok()?;
    // `not_after` is inclusive.
    let expires = identity::system_time(parsed.validity().not_after.timestamp().saturating_add(1));
    Some(expires.duration_since(tribune_clock::now()).ok()?.min(EXPIRY_TIMER_MAX))
}
