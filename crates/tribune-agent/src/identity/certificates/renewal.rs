//! Requests and renews a client agent's RPC certificate and its HTTPS certificate, on an enrolled host or with
//! `auto_encrypt`. A server signs its own, in `ca/builtin_ca.rs`.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::Context as _;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};
use tribune_core::acl::TokenSecret;
use tribune_core::{Backoff, NodeName};
use tribune_gossip::MemberStatus;
use tribune_net::{AgentKey, CaHistory, CaVersion, ISSUED_DAYS, PeerRefusals, TlsCredentials};
use tribune_rpc::NodeCall;

use super::calls::{
    CaReport, CertificateCall, HttpsCertificateRequest, HttpsCertificateResponse, NodeCertificateResponse,
};
use crate::acl::agent_tokens::AgentTokenStore;
use crate::config::settings::{AgentTokenPurpose, NodeTrust};
use crate::identity::ca::root_survey::RootSurvey;
use crate::identity::ca::trusted_roots::TrustedRoots;
use crate::identity::credential_client::{CredentialClient, RESPONSE_TIMEOUT};
use crate::membership;

/// Certificates are renewed halfway through their lifetime.
const RENEW_AFTER: Duration = Duration::from_secs(ISSUED_DAYS as u64 * 24 * 3600 / 2);

/// Minimum time between renewals, also while the issuing server's own certificate is about to expire.
const RENEW_AFTER_MIN: Duration = Duration::from_secs(4);

/// Initial backoff after a failure. Doubles up to [`RETRY_PAUSE_MAX`].
const RETRY_PAUSE: Duration = Duration::from_millis(250);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(15);

/// Failures are logged once the backoff reaches this value, because a newly started agent knows no server yet.
const REPORTED_FROM: Duration = Duration::from_secs(2);

/// Interval between checks for whether a certificate must be renewed.
pub(crate) const DUE_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Certificates are backdated by at least this much. If the clock is set back further, they are not valid yet.
const CLOCK_STEP_TOLERATED: Duration = Duration::from_secs(60);

/// After a server's certificate is replaced, the agents spread their requests over this time per member, up to
/// [`RENEWAL_DELAY_MAX`].
const SPREAD_PER_MEMBER: Duration = Duration::from_millis(10);

/// Minimum time to keep a certificate that replaces a rejected one. Doubles up to [`RENEWAL_DELAY_MAX`], so that a
/// persistent rejection does not cause a flood of requests.
const RENEWAL_DELAY_MIN: Duration = Duration::from_secs(1);
const RENEWAL_DELAY_MAX: Duration = Duration::from_secs(20);

/// The delays between requests for the roots while there is a reason to expect new ones.
const ROOTS_BACKOFF: Backoff = Backoff::new(RETRY_PAUSE, Duration::from_secs(8));

/// Interval between those requests without such a reason, for a host that gossip does not reach.
const ROOTS_INTERVAL: Duration = Duration::from_secs(3600);

/// Obtains and renews the certificates in this agent's credentials.
pub(crate) struct CertificateRenewal {
    pub(crate) node: NodeName,
    pub(crate) trust: NodeTrust,
    pub(crate) tokens: Arc<AgentTokenStore>,
    pub(crate) credentials: TlsCredentials,
    /// The credentials of the HTTPS port, if it needs an issued certificate.
    pub(crate) https: Option<TlsCredentials>,
    pub(crate) roots: Arc<TrustedRoots>,
    pub(crate) survey: RootSurvey,
    pub(crate) requested_names: Vec<String>,
    /// The requested names that the last HTTPS certificate lacks.
    pub(crate) omitted_names: Arc<Mutex<Vec<String>>>,
    pub(crate) client: CredentialClient,
    pub(crate) refusals: PeerRefusals,
}

impl CertificateRenewal {
    pub(crate) async fn run(self) {
        tokio::join!(self.keep_rpc_certificate(), self.keep_https_certificate(), Box::pin(self.keep_roots()));
    }

    /// Whether this agent has no certificate yet, and a server confirms that a token has `agent:write` on it.
    pub(crate) async fn confirms_agent_write(&self, secret: &TokenSecret) -> bool {
        !self.credentials.has_certificate() && self.request(NodeCall::AgentAccess, secret, &[]).await.unwrap_or(false)
    }

    async fn keep_rpc_certificate(&self) {
        let mut renewal_delay = Duration::ZERO;
        loop {
            self.retry_until_issued("servers", || self.renew()).await;
            self.refusals.forget_refused_certificate();
            let since = Instant::now();
            self.wait_until_due(renewal_delay).await;
            renewal_delay = next_renewal_delay(renewal_delay, since.elapsed());
        }
    }

    async fn keep_https_certificate(&self) {
        let Some(https) = &self.https else { return };
        loop {
            self.retry_until_issued("HTTPS", || self.renew_https(https)).await;

            let schedule = RenewalSchedule::new(https.expiry(), tribune_clock::now());
            while !schedule.is_due(tribune_clock::now()) {
                sleep(DUE_CHECK_INTERVAL).await;
                if self.roots.is_outdated(https) && schedule.since.elapsed() >= RENEWAL_DELAY_MIN {
                    break;
                }
            }
        }
    }

    /// Follows the rotations of the built-in CA. A new root makes both certificates due.
    async fn keep_roots(&self) {
        if !self.trust.is_enrolled() {
            return;
        }
        let mut announced = CaVersion::default();
        let mut backoff = ROOTS_BACKOFF;
        let mut fetched = Instant::now();
        loop {
            sleep(DUE_CHECK_INTERVAL).await;
            self.roots.announce(&self.client.pool, &mut announced).await;
            let may_lag =
                self.roots.lags_behind_servers(&self.client.pool) || self.roots.is_outdated(&self.credentials);
            if !may_lag {
                backoff.reset();
            }
            let interval = if may_lag { backoff.delay() } else { ROOTS_INTERVAL };
            if fetched.elapsed() < interval {
                continue;
            }

            sleep(self.random_delay()).await;
            let outcome = self.fetch_roots().await;
            fetched = Instant::now();
            // The delay has this value once in each series of attempts.
            if backoff.next_delay() == REPORTED_FROM
                && let Err(error) = outcome
            {
                warn!(why = format!("{error:#}"), "failed to update the roots of the datacenter's CA; retrying");
            }
        }
    }

    async fn fetch_roots(&self) -> anyhow::Result<()> {
        let mut histories = self.survey.collect(RESPONSE_TIMEOUT).await;
        if histories.is_empty() {
            // All remembered servers may have been replaced.
            let anonymous = TokenSecret::ANONYMOUS;
            let call = self.client.call(self.client.candidates(), NodeCall::CaHistory, &anonymous, Vec::new());
            let report: CaReport = Box::pin(call).await?;
            histories.push(report.history);
        }
        let disagreement = "the servers report different CAs; stop any server that has left or was expelled";
        let history = CaHistory::prevailing(&histories).context(disagreement)?;
        let roots = Arc::clone(&self.roots);
        spawn_blocking(move || roots.adopt(history)).await?
    }

    /// Returns the delay for a request that all agents make after the same event.
    fn random_delay(&self) -> Duration {
        let spread = SPREAD_PER_MEMBER.mul_f64(self.client.pool.members().len() as f64).min(RENEWAL_DELAY_MAX);
        spread.mul_f64(rand::random())
    }

    /// Retries a certificate request with exponential backoff, or immediately after a token change.
    async fn retry_until_issued<F: Future<Output = anyhow::Result<()>>>(&self, purpose: &str, renew: impl Fn() -> F) {
        let mut backoff = Backoff::new(RETRY_PAUSE, RETRY_PAUSE_MAX);
        let mut reported = String::new();
        let mut token_changes = self.tokens.subscribe();
        while let Err(error) = renew().await {
            // Log each distinct error only once in a row.
            let reason = format!("{error:#}");
            if reason != reported && backoff.delay() >= REPORTED_FROM {
                warn!(purpose, why = %reason, "failed to obtain an auto_encrypt certificate; retrying");
                reported = reason;
            }
            // Agents that have lost their servers together must not return together.
            let pause = backoff.next_delay().mul_f64(0.5 + rand::random::<f64>() / 2.0);
            let _elapsed = timeout(pause, token_changes.changed()).await;
        }
        info!(purpose, "obtained an auto_encrypt certificate");
    }

    async fn renew(&self) -> anyhow::Result<()> {
        let key = AgentKey::generate()?;
        let NodeCertificateResponse { chain, time } =
            self.request(NodeCall::Certificate, &self.agent_token(), &key.public_key()).await?;
        if let Some(time) = time {
            tribune_clock::follow_servers(time);
        }
        Ok(self.credentials.install_certificate(&key, chain)?)
    }

    async fn renew_https(&self, https: &TlsCredentials) -> anyhow::Result<()> {
        let key = AgentKey::generate()?;
        let request = HttpsCertificateRequest { public_key: key.public_key(), names: self.requested_names.clone() };
        let HttpsCertificateResponse { chain, omitted } =
            self.request(NodeCall::HttpsCertificate, &self.agent_token(), &rmp_serde::to_vec_named(&request)?).await?;
        if !omitted.is_empty() {
            warn!(
                ?omitted,
                "the HTTPS certificate omits wildcards and names that may belong to servers, services or other hosts: \
                 remove them from auto_encrypt.dns_san and ip_san, or set tls.https.cert_file"
            );
        }
        *self.omitted_names.lock() = omitted;
        Ok(https.install_certificate(&key, chain)?)
    }

    /// Returns the token for a request. With the built-in CA, the host's key takes its place.
    fn agent_token(&self) -> TokenSecret {
        if self.trust.is_enrolled() {
            return TokenSecret::ANONYMOUS;
        }
        self.tokens.load().for_use(AgentTokenPurpose::Agent)
    }

    async fn request<T: DeserializeOwned>(
        &self,
        call: NodeCall,
        secret: &TokenSecret,
        body: &[u8],
    ) -> anyhow::Result<T> {
        let proof = self.client.pool.seal_proof(body).to_vec();
        let message = CertificateCall { node: self.node.to_string(), body: body.to_vec(), proof };
        let encoded = rmp_serde::to_vec_named(&message)?;
        Box::pin(self.client.call(self.client.candidates(), call, secret, encoded)).await
    }

    /// Waits until half of the certificate's lifetime has passed, all servers reject it, or the server certificate that
    /// issued it has been replaced. The last precedes the removal of an old CA, so that no request fails afterward.
    async fn wait_until_due(&self, renewal_delay: Duration) {
        let schedule = RenewalSchedule::new(self.credentials.expiry(), tribune_clock::now());
        let issuer_end = self.credentials.issuer_expiry().and_then(|end| end.duration_since(UNIX_EPOCH).ok());
        let issuer_end = issuer_end.map(|end| end.as_secs().to_string());
        let mut replaced_due = None;
        while !schedule.is_due(tribune_clock::now()) {
            if replaced_due.is_none() && issuer_end.as_ref().is_some_and(|end| self.is_issuer_replaced(end)) {
                replaced_due = Some(Instant::now() + self.random_delay());
            }
            let is_outdated = replaced_due.is_some_and(|due| Instant::now() >= due)
                || self.roots.is_outdated(&self.credentials)
                || refuse_all(&self.client.gossiped_servers(), |server| self.refusals.is_refused_by(server));
            if is_outdated && schedule.since.elapsed() >= renewal_delay {
                return;
            }
            sleep(DUE_CHECK_INTERVAL).await;
        }
    }

    /// Returns whether every server advertises a certificate with another expiry than `issuer_end`. Failed servers
    /// count, so that a failure does not make agents reconnect to the others.
    fn is_issuer_replaced(&self, issuer_end: &str) -> bool {
        let members = self.client.pool.members();
        let servers = members.servers().iter().filter(|it| it.status != MemberStatus::Left);
        let mut expires_at = servers.map(|server| server.tags.get(membership::CERTIFICATE_END_TAG)).peekable();
        expires_at.peek().is_some() && expires_at.all(|end| end.is_some_and(|end| end != issuer_end))
    }
}

/// The time to renew a certificate. Validity is judged by the wall clock, which can be stepped and which, unlike the
/// monotonic clock, advances while the host is suspended, so both are consulted.
pub(crate) struct RenewalSchedule {
    since: Instant,
    obtained: SystemTime,
    renew_after: Duration,
}

impl RenewalSchedule {
    pub(crate) fn new(expiry: Option<SystemTime>, now: SystemTime) -> Self {
        // A certificate expires no later than that of the issuing server.
        let left = expiry.and_then(|expiry| expiry.duration_since(now).ok()).unwrap_or_default();
        Self { since: Instant::now(), obtained: now, renew_after: RENEW_AFTER.min(left / 2).max(RENEW_AFTER_MIN) }
    }

    pub(crate) fn is_due(&self, now: SystemTime) -> bool {
        self.since.elapsed() >= self.renew_after
            || match now.duration_since(self.obtained) {
                Ok(age) => age >= self.renew_after,
                Err(stepped_back) => stepped_back.duration() > CLOCK_STEP_TOLERATED,
            }
    }
}

/// Returns the minimum time to keep the next certificate, given the previous minimum and how long that one was in use.
fn next_renewal_delay(renewal_delay: Duration, lifetime: Duration) -> Duration {
    if lifetime > 2 * RENEWAL_DELAY_MAX {
        Duration::ZERO
    } else {
        Backoff::new(RENEWAL_DELAY_MIN, RENEWAL_DELAY_MAX).delay_after(renewal_delay)
    }
}

/// Returns whether there is at least one server and all of them reject the certificate. A single server that rejects
/// it, for example because it lacks `allow_tls`, would reject the next one too, and renewing would needlessly reconnect
/// to the others.
fn refuse_all(servers: &[SocketAddr], refuses: impl Fn(SocketAddr) -> bool) -> bool {
    !servers.is_empty() && servers.iter().all(|server| refuses(*server))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renewal_after_rejection_is_immediate_then_backs_off() {
        let mut delays = vec![Duration::ZERO];
        for _ in 0..8 {
            let last = delays[delays.len() - 1];
            delays.push(next_renewal_delay(last, last));
        }
        assert_eq!(delays.iter().map(Duration::as_secs).collect::<Vec<_>>(), [0, 1, 2, 4, 8, 16, 20, 20, 20]);
        assert_eq!(next_renewal_delay(RENEWAL_DELAY_MAX, Duration::from_secs(3600)), Duration::ZERO);
    }

    #[test]
    fn a_step_of_the_clock_makes_the_renewal_due() {
        let now = SystemTime::now();
        let day = Duration::from_secs(24 * 3600);
        let schedule = RenewalSchedule::new(Some(now + 3 * day), now);
        let clocks = [now, now + day, now - Duration::from_secs(5), now + 2 * day, now + 5 * day, now - day];
        assert_eq!(clocks.map(|clock| schedule.is_due(clock)), [false, false, false, true, true, true]);
    }

    #[test]
    fn certificate_counts_as_rejected_only_if_all_servers_reject_it() {
        let [first, second] = [1, 2].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        assert!(!refuse_all(&[first, second], |server| server == first));
        assert!(refuse_all(&[first, second], |_| true));
        assert!(!refuse_all(&[], |_| true));
    }
}
