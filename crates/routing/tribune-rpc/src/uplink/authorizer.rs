//! Token resolution on a client agent: queries the servers and caches their responses.
//!
//! ```text
//!   checked within CHECK_AGE_MAX ─▶ use it, and check again in the background
//!   else query server ─▶ timely response ─▶ use and cache it
//!                     ─▶ no response     ─▶ the cached one within token_ttl, and then down_policy
//!                     ─▶ undecodable     ─▶ forget it, and fail
//! ```
//!
//! Servers do not announce revocations. A token in steady use costs one call per `CHECK_INTERVAL`, for which no request
//! waits, and an idle one costs nothing. Without a cached authority to fall back on, the request is held while the
//! servers may be paused or electing a leader.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use futures::future::BoxFuture;
use metrics::{Counter, Histogram};
use moka::ops::compute::Op;
use moka::sync::Cache;
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tracing::{debug, field, warn};
use tribune_core::acl::{AclId, DefaultPolicy, Rights, TokenSecret};
use tribune_core::{
    Authority, AuthorizeError, Authorizer, CallError, LogThrottle, Timestamp, TokenAuthority, TokenSource,
};

use crate::calls::{
    AuthorizeResponse, CallErrorMessage, NodeCall, decode_message, encode_message, fetch_reply, leaderless_error,
};
use crate::forward::request::{ForwardedRequest, HoldPolicy};
use crate::uplink::server_transport::{RETRY_PAUSE, ServerTransport};

/// Maximum number of cached tokens. An agent has few clients, and invalid tokens, which anyone can present, are not
/// cached.
const TOKENS_MAX: u64 = 4096;

/// Maximum number of concurrent background token refreshes.
const REFRESHES_MAX: usize = 64;

/// Time for which one check of a token counts. It leaves half a second of the promised two for a revocation to reach
/// the server that is asked.
const CHECK_AGE_MAX: Duration = Duration::from_millis(1500);

/// Interval between background checks of a token in use, so that the next has ended before the last runs out.
const CHECK_INTERVAL: Duration = Duration::from_millis(750);

/// Interval at which a waiting request looks at its token.
const RECHECK_PAUSE: Duration = Duration::from_millis(500);

/// Maximum number of outage log lines per minute.
const OUTAGE_LINES_MAX: u32 = 2;

/// Time after the start in which an agent is still looking for its servers, so that their absence is no outage.
const STARTUP_GRACE: Duration = Duration::from_secs(5);

/// The authorization policy while no server is reachable (`acl.down_policy`).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum DownPolicy {
    /// Use the cached permissions, or the default policy for an uncached token.
    #[default]
    ExtendCache,
    /// Consul's name for refreshing tokens in the background, which every policy does. The same as `ExtendCache`.
    AsyncCache,
    /// Deny everything.
    Deny,
    /// Allow everything.
    Allow,
}

impl DownPolicy {
    /// All policies.
    pub const ALL: [Self; 4] = [Self::ExtendCache, Self::AsyncCache, Self::Deny, Self::Allow];

    /// Returns the name used in the configuration.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::ExtendCache => "extend-cache",
            Self::AsyncCache => "async-cache",
            Self::Deny => "deny",
            Self::Allow => "allow",
        }
    }
}

/// Authorization settings of a client agent.
#[derive(Debug, Clone, Copy)]
pub struct UplinkAuthorizerConfig {
    /// The default policy, used until a server reports its own.
    pub default_policy: DefaultPolicy,
    /// The policy while no server is reachable.
    pub down_policy: DownPolicy,
    /// Time for which a resolved token is used without a server, before `down_policy` applies.
    pub token_ttl: Duration,
}

/// Authorizes the clients of a client agent.
pub(crate) struct UplinkAuthorizer {
    servers: Arc<ServerTokens>,
    config: UplinkAuthorizerConfig,
    refreshes: Mutex<JoinSet<()>>,
    outage_log: Mutex<LogThrottle<Instant>>,
    created: Instant,
    resolve_time: Histogram,
    cache_hits: Counter,
    cache_misses: Counter,
}

/// The cache of tokens resolved by servers.
struct ServerTokens {
    transport: Arc<ServerTransport>,
    known: Cache<TokenSecret, KnownAuthority>,
    /// The time since which every response has reported no leader.
    leaderless_since: Mutex<Option<Instant>>,
    next_version: AtomicU64,
}

#[derive(Clone)]
struct KnownAuthority {
    authority: Authority,
    /// The time of the last successful resolution.
    resolved_at: Instant,
    /// The time of the last resolution attempt.
    attempted: Instant,
    /// When the last attempt ended, if no server has decided it.
    unanswered_at: Option<Instant>,
    /// A version that changes whenever the token's permissions change.
    version: u64,
}

impl KnownAuthority {
    fn is_valid(&self) -> bool {
        let Authority::Token(token) = &self.authority else { return true };
        token.expires.is_none_or(|expires| Timestamp::from(SystemTime::now()) < expires)
    }
}

impl ServerTokens {
    /// Returns a cached token, however long ago it was resolved, unless it has expired.
    fn unexpired(&self, secret: &TokenSecret) -> Option<KnownAuthority> {
        let known = self.known.get(secret)?;
        if known.is_valid() { Some(known) } else { None }
    }

    /// Resolves a token, retrying during an election, because a server needs a leader to decide on a token that it does
    /// not have. Retries last at most the hold timeout, and stop altogether once there has been no leader for that
    /// long.
    async fn resolve(&self, secret: &TokenSecret, hold: HoldPolicy) -> Result<Authority, AuthorizeError> {
        let started = Instant::now();
        loop {
            if let Some(result) = self.resolve_on_server(secret, hold).await.transpose() {
                *self.leaderless_since.lock() = None;
                return result;
            }
            // All requests share one hold timeout, so that a long outage does not delay each of them.
            let leaderless_since = *self.leaderless_since.lock().get_or_insert(started);
            let since = started.min(leaderless_since);
            if hold == HoldPolicy::Never || since.elapsed() >= self.transport.hold_timeout {
                return Err(leaderless_error().into());
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Returns `None` if the server needs a leader to resolve the token, and has none.
    async fn resolve_on_server(
        &self,
        secret: &TokenSecret,
        hold: HoldPolicy,
    ) -> Result<Option<Authority>, AuthorizeError> {
        let resolved = self.call_server(secret, hold).await;
        if !matches!(resolved, Ok(Some(_))) {
            self.update(secret, |known| known.unanswered_at = Some(Instant::now()));
        }
        resolved
    }

    /// Changes a cached token. It does not bring back one that has just been rejected.
    fn update(&self, secret: &TokenSecret, change: impl FnOnce(&mut KnownAuthority)) {
        self.known.entry_by_ref(secret).and_compute_with(|current| {
            let Some(current) = current else { return Op::Nop };
            let mut known = current.into_value();
            change(&mut known);
            Op::Put(known)
        });
    }

    async fn call_server(&self, secret: &TokenSecret, hold: HoldPolicy) -> Result<Option<Authority>, AuthorizeError> {
        let bearer = Authority::Bearer(secret.clone());
        // The response may be delayed, so its age counts from the request.
        let resolved_at = Instant::now();
        let body = encode_message(&()).map_err(CallError::from)?;
        let call = ForwardedRequest::node_call(NodeCall::Authorize, body, NodeCall::Authorize.kind(None))
            .on_authority_of(&bearer);
        let response = fetch_reply(&*self.transport, &self.transport.own, ForwardedRequest { hold, ..call }).await;
        let reply = response.map_err(|error| CallError::NotSent(error.to_string()))?;
        let response: Result<AuthorizeResponse, CallErrorMessage> = match decode_message(&reply) {
            Ok(response) => response,
            Err(error) => {
                // A later version may have rejected the token in a new way, so this must not count as an outage.
                debug!(%error, "rejecting the token because the response of a server cannot be decoded");
                self.known.invalidate(secret);
                return Err(CallError::Denied(format!("cannot resolve the token: {error}")).into());
            }
        };
        if matches!(response, Err(CallErrorMessage::NoLeader)) {
            return Ok(None);
        }

        match response.map_err(CallError::from)?.into_authority(secret) {
            Ok(authority) => {
                debug!(accessor = accessor_of(&authority).map(field::display), "resolved the token on a server");
                self.store(secret, &authority, resolved_at);
                Ok(Some(authority))
            }
            Err(error) => {
                debug!(%error, "a server rejected the token");
                self.known.invalidate(secret);
                Err(error)
            }
        }
    }

    fn store(&self, secret: &TokenSecret, authority: &Authority, resolved_at: Instant) {
        self.known.entry_by_ref(secret).and_upsert_with(|old| {
            let version = match old {
                // The permissions are unchanged, so the responses that are cached for the token stay valid.
                Some(old) if old.value().authority == *authority => old.value().version,
                _ => self.next_version.fetch_add(1, Ordering::Relaxed),
            };
            KnownAuthority {
                authority: authority.clone(),
                resolved_at,
                attempted: resolved_at,
                unanswered_at: None,
                version,
            }
        });
    }
}

impl UplinkAuthorizer {
    /// Empties the cache of tokens.
    pub(crate) fn forget_tokens(&self) {
        self.servers.known.invalidate_all();
    }

    pub(crate) fn new(transport: Arc<ServerTransport>, config: UplinkAuthorizerConfig) -> Self {
        let known = Cache::new(TOKENS_MAX);
        let next_version = AtomicU64::new(1);
        let servers = Arc::new(ServerTokens { transport, known, leaderless_since: Mutex::default(), next_version });
        Self {
            servers,
            config,
            refreshes: Mutex::default(),
            outage_log: Mutex::new(LogThrottle::per_minute(OUTAGE_LINES_MAX)),
            created: Instant::now(),
            resolve_time: metrics::histogram!("acl.ResolveToken"),
            cache_hits: metrics::counter!("acl.token.cache_hit"),
            cache_misses: metrics::counter!("acl.token.cache_miss"),
        }
    }

    /// Returns the version under which responses are cached for a token, or `None` if the cache must not be used: the
    /// token was never resolved, was rejected, has expired, or is older than `token_ttl` under `down_policy = "deny"`.
    pub(crate) fn token_version(&self, secret: &TokenSecret) -> Option<u64> {
        let known = self.servers.unexpired(secret)?;
        if known.resolved_at.elapsed() >= self.config.token_ttl {
            if self.config.down_policy == DownPolicy::Deny {
                return None;
            }
            // The queries that keep those responses current report a revocation, so this need not be more frequent.
            self.refresh(secret, &known, self.config.token_ttl);
        }
        Some(known.version)
    }

    /// Returns a cached token if a server has just confirmed it or failed to respond, and keeps it that way.
    fn recently_checked(&self, secret: &TokenSecret) -> Option<KnownAuthority> {
        let known = self.servers.unexpired(secret)?;
        let is_confirmed = known.resolved_at.elapsed() < CHECK_AGE_MAX.min(self.config.token_ttl);
        let is_outage = known.unanswered_at.is_some_and(|at| at.elapsed() < CHECK_AGE_MAX);
        let is_usable = is_confirmed || (is_outage && self.outlasts_outage(&known));
        if !is_usable {
            return None;
        }
        self.refresh(secret, &known, CHECK_INTERVAL);
        Some(known)
    }

    /// Returns whether a cached token still applies if no server responds.
    fn outlasts_outage(&self, known: &KnownAuthority) -> bool {
        matches!(self.config.down_policy, DownPolicy::ExtendCache | DownPolicy::AsyncCache)
            || known.resolved_at.elapsed() < self.config.token_ttl
    }

    /// Tries once to resolve a token, without holding the request, unless it has just been checked.
    pub(crate) async fn try_resolve(&self, secret: &TokenSecret) {
        if self.recently_checked(secret).is_some() {
            return;
        }
        // After a failure the token has no version, which is all that the caller needs to know.
        let _ = self.servers.resolve_on_server(secret, HoldPolicy::Never).await;
    }

    /// Checks a token after a request with it has failed with "ACL not found", which may also be about another token or
    /// come from another datacenter. The token is forgotten unless a server confirms it.
    pub(crate) async fn confirm_rejection(&self, secret: &TokenSecret) {
        if *secret == TokenSecret::ANONYMOUS || !self.servers.known.contains_key(secret) {
            return;
        }
        let resolved = self.servers.resolve_on_server(secret, HoldPolicy::Never).await;
        if !matches!(resolved, Ok(Some(_))) {
            debug!("forgetting the cached token because a request was rejected and no server confirms the token");
            self.servers.known.invalidate(secret);
        }
    }

    /// Refreshes a token in the background, at most once per `interval`.
    fn refresh(&self, secret: &TokenSecret, known: &KnownAuthority, interval: Duration) {
        if known.attempted.elapsed() < interval {
            return;
        }
        let mut refreshes = self.refreshes.lock();
        // Finished tasks count toward the limit until they are joined.
        while refreshes.try_join_next().is_some() {}
        if refreshes.len() >= REFRESHES_MAX {
            return;
        }

        self.servers.update(secret, |known| known.attempted = Instant::now());
        let servers = Arc::clone(&self.servers);
        let secret = secret.clone();
        refreshes.spawn(async move {
            // If this fails, the first request after another interval retries.
            let _ = servers.resolve_on_server(&secret, HoldPolicy::Never).await;
        });
    }

    /// Applies `down_policy` after no server has resolved a token for this `reason`.
    fn decide_alone(&self, secret: &TokenSecret, reason: &str) -> Result<Authority, AuthorizeError> {
        if let Some(known) = self.servers.known.get(secret)
            && self.outlasts_outage(&known)
        {
            if !known.is_valid() {
                debug!(reason, "rejecting the token because it has expired and no server resolved it");
                return Err(AuthorizeError::UnknownToken);
            }
            debug!(
                accessor = accessor_of(&known.authority).map(field::display),
                age = ?known.resolved_at.elapsed(),
                reason,
                "extending the cached token by the down policy because no server resolved it"
            );
            return Ok(known.authority);
        }

        let policy = match self.config.down_policy {
            DownPolicy::Deny => DefaultPolicy::Deny,
            DownPolicy::Allow => DefaultPolicy::Allow,
            DownPolicy::ExtendCache | DownPolicy::AsyncCache => self.config.default_policy,
        };
        debug!(
            down_policy = self.config.down_policy.as_str(),
            ?policy,
            reason,
            "authorizing by the down policy because no server resolved the token"
        );
        let rights = Arc::new(Rights::new(policy, []));
        let token = TokenAuthority::configured(secret.clone(), rights);
        Ok(Authority::Token(Arc::new(TokenAuthority { source: TokenSource::DownPolicy, ..token })))
    }
}

impl Authorizer for UplinkAuthorizer {
    fn default_policy(&self) -> Option<DefaultPolicy> {
        Some(self.config.default_policy)
    }

    fn cached(&self, secret: &TokenSecret) -> Option<Authority> {
        let started = Instant::now();
        let known = self.recently_checked(secret)?;
        debug!(
            accessor = accessor_of(&known.authority).map(field::display),
            age = ?known.resolved_at.elapsed(),
            "resolved the token from the cache"
        );
        self.cache_hits.increment(1);
        self.resolve_time.record(started.elapsed().as_secs_f64() * 1e3);
        Some(known.authority)
    }

    fn last_known(&self, secret: &TokenSecret) -> Option<Authority> {
        let known = self.servers.unexpired(secret)?;
        if known.resolved_at.elapsed() < self.config.token_ttl { Some(known.authority) } else { self.cached(secret) }
    }

    fn wait_for_change<'a>(&'a self, authority: &'a Authority) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let Authority::Token(token) = authority else { return std::future::pending().await };
            // This keeps the token in use, so all its waiting requests share the background checks.
            loop {
                sleep(RECHECK_PAUSE).await;
                if self.authorize(&token.secret).await.as_ref() != Ok(authority) {
                    return;
                }
            }
        })
    }

    fn authorize<'a>(&'a self, secret: &'a TokenSecret) -> BoxFuture<'a, Result<Authority, AuthorizeError>> {
        Box::pin(async move {
            if let Some(authority) = self.cached(secret) {
                return Ok(authority);
            }
            // With cached permissions to fall back on, the request does not wait for a server to return.
            let has_fallback = self.servers.known.get(secret).is_some_and(|known| self.outlasts_outage(&known));
            let hold = if has_fallback { HoldPolicy::Never } else { HoldPolicy::WhilePaused };
            self.cache_misses.increment(1);

            let started = Instant::now();
            let resolved = self.servers.resolve(secret, hold).await;
            self.resolve_time.record(started.elapsed().as_secs_f64() * 1e3);
            let reason = match resolved {
                Err(AuthorizeError::Call(error)) if !error.is_denied() => error.reason().to_owned(),
                decided => return decided,
            };

            if self.created.elapsed() >= STARTUP_GRACE && self.outage_log.lock().admit((), Instant::now()).is_some() {
                let policy = self.config.down_policy.as_str();
                warn!(%reason, down_policy = policy, "failed to resolve token on any server, applying down policy");
            }
            self.decide_alone(secret, &reason)
        })
    }
}

/// Returns the ID that identifies a token in the log.
fn accessor_of(authority: &Authority) -> Option<&AclId> {
    let Authority::Token(token) = authority else { return None };
    token.accessor.as_ref()
}
