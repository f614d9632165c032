//! Resolves tokens to their permissions, using the ACLs in the replicated state.
//!
//! Permissions are computed once per token and ACL index, and shared by all requests until either changes. A token
//! deleted on this server is unknown to the next request.
//!
//! A use is noted only when permissions are computed, and the cache is emptied every hour, so a hit costs nothing more.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::BoxFuture;
use metrics::{Counter, Histogram};
use moka::sync::Cache;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until, timeout};
use tribune_core::acl::{ANONYMOUS_TOKEN, AclId, DefaultPolicy, RefusalCount, Rights, TokenSecret};
use tribune_core::state::AccessScope;
use tribune_core::{
    Authority, AuthorizeError, Authorizer, CallError, Catalog, DatacenterName, Index, ReadConsistency, State,
    Timestamp, TokenAuthority, TokenSource, Topic,
};

use crate::denial_counter::DenialCounter;
use crate::token_watcher::TokenWatcher;

/// Capacity of the token cache. The least used entries are evicted and recomputed on demand.
const TOKENS_MAX: u64 = 65_536;

/// Maximum number of distinct permission sets shared between tokens.
const RIGHTS_MAX: u64 = 4096;

/// Time after which the check of a locally unknown token fails, unless a leader is known and merely slow.
const DECISION_TIMEOUT: Duration = Duration::from_millis(1500);

/// Minimum time between permission checks for a blocked caller. Thousands of waiting requests may share a policy that
/// changes often.
const RIGHTS_CHECK_PAUSE: Duration = Duration::from_millis(500);

/// Maximum time between permission checks for a blocked caller.
const RIGHTS_CHECK_INTERVAL_MAX: Duration = Duration::from_secs(600);

/// A token, and the other datacenter for which it was resolved, if any.
type TokenCacheKey = (TokenSecret, Option<DatacenterName>);

/// Authorizes the clients of a server.
pub struct CatalogAuthorizer {
    catalog: Arc<dyn Catalog>,
    scope: AccessScope,
    /// The configured initial management token, which the leader of a new datacenter creates.
    first_token: Option<TokenSecret>,
    /// Each token's authority, here or in another datacenter, and the ACL index at which it was computed.
    known: Cache<TokenCacheKey, (Index, Arc<TokenAuthority>)>,
    /// The highest ACL index in `known`.
    known_index: AtomicU64,
    /// Permission sets interned by digest, so that responses can be shared without comparing every rule.
    shared: Cache<u64, Arc<Rights>>,
    /// Started by the first wait.
    watcher: OnceLock<TokenWatcher>,
    refusals: DenialCounter,
    /// The hour of each use that has not been taken yet.
    uses: Mutex<BTreeMap<AclId, Timestamp>>,
    /// The start of the hour in which `known` was last emptied for that.
    hour_of_uses: AtomicU64,
    resolve_time: Histogram,
    cache_hits: Counter,
    cache_misses: Counter,
}

impl CatalogAuthorizer {
    /// Creates an authorizer on a catalog that holds the whole state, such as a server's replica.
    pub fn new(catalog: Arc<dyn Catalog>, scope: AccessScope) -> Self {
        let known = Cache::new(TOKENS_MAX);
        let shared = Cache::new(RIGHTS_MAX);
        Self {
            catalog,
            scope,
            first_token: None,
            known,
            known_index: AtomicU64::new(0),
            shared,
            watcher: OnceLock::new(),
            refusals: DenialCounter::new(),
            uses: Mutex::default(),
            hour_of_uses: AtomicU64::new(0),
            resolve_time: metrics::histogram!("acl.ResolveToken"),
            cache_hits: metrics::counter!("acl.token.cache_hit"),
            cache_misses: metrics::counter!("acl.token.cache_miss"),
        }
    }

    /// Makes requests with this token wait until a new datacenter has created it. Clients start together with their
    /// agent, and many treat "ACL not found" as final.
    #[must_use]
    pub fn expect_first_token(self, first_token: Option<TokenSecret>) -> Self {
        Self { first_token, ..self }
    }

    /// Returns the state once the first token has been created. Fails with a retryable error if the deadline passes
    /// first.
    async fn wait_for_first_token(&self, mut state: Arc<State>, deadline: Instant) -> Result<Arc<State>, CallError> {
        while state.awaits_initial_token() {
            let seen = state.index_of(&Topic::Acl);
            state = self.wait_for_acl_change(seen, deadline.saturating_duration_since(Instant::now())).await?;
            if state.index_of(&Topic::Acl) == seen {
                let reason = "the leader has not created the token in acl.tokens.initial_management yet: retry, \
                              and if this persists, set that token on every server";
                return Err(CallError::NotSent(reason.to_owned()));
            }
        }
        Ok(state)
    }

    fn local_state(&self) -> Option<Arc<State>> {
        self.catalog.cached(&Topic::Acl, &Authority::Unrestricted)
    }

    async fn wait_for_acl_change(&self, seen: Index, wait: Duration) -> Result<Arc<State>, CallError> {
        self.catalog.wait_for_change(&Topic::Acl, seen, wait, &Authority::Unrestricted).await
    }

    /// Returns once the rights of a token may have changed. Never returns for a token that is not from the state.
    async fn wait_for_token_change(&self, token: &TokenAuthority) {
        let TokenSource::State { acl_index, .. } = token.source else { return std::future::pending().await };
        let watcher = self.watcher.get_or_init(|| TokenWatcher::start(Arc::clone(&self.catalog)));
        watcher.wait_for_change(token.accessor.clone().unwrap_or(ANONYMOUS_TOKEN), acl_index).await;
    }

    fn look_up(&self, state: &State, secret: &TokenSecret) -> Option<Authority> {
        let started = Instant::now();
        let authority = self.find_or_compute(state, secret);
        self.resolve_time.record(started.elapsed().as_secs_f64() * 1e3);
        authority
    }

    fn find_or_compute(&self, state: &State, secret: &TokenSecret) -> Option<Authority> {
        let index = state.index_of(&Topic::Acl);
        let key = (secret.clone(), None);
        if let Some((at, token)) = self.known.get(&key)
            && at == index
        {
            self.cache_hits.increment(1);
            return token
                .expires
                .is_none_or(|expires| latest_possible_time() < expires)
                .then_some(Authority::Token(token));
        }

        self.cache_misses.increment(1);
        let found = state.authorize(secret, &self.scope, latest_possible_time())?;
        let strict = (self.scope.default == DefaultPolicy::Allow).then(|| {
            self.share_rights(Arc::new(Rights::new(DefaultPolicy::Deny, &found.rights.rules().collect::<Vec<_>>())))
        });
        let observer = Some(self.refusals.observe(state, found.accessor.as_ref(), strict));
        let token = Arc::new(TokenAuthority { rights: self.share_rights(found.rights), observer, ..found });
        self.cache_token(key, index, &token);
        Some(Authority::Token(token))
    }

    /// Also evicts the entries of earlier indexes, because no request would replace those of deleted tokens.
    fn cache_token(&self, key: TokenCacheKey, index: Index, token: &Arc<TokenAuthority>) {
        self.uses.lock().insert(token.accessor.clone().unwrap_or(ANONYMOUS_TOKEN), current_hour());
        if self.known_index.fetch_max(index.0, Ordering::Relaxed) < index.0 {
            self.known.invalidate_all();
        }
        self.known.insert(key, (index, Arc::clone(token)));
    }

    fn share_rights(&self, rights: Arc<Rights>) -> Arc<Rights> {
        match self.shared.get(&rights.digest()) {
            Some(shared) if shared == rights => shared,
            _ => {
                self.shared.insert(rights.digest(), Arc::clone(&rights));
                rights
            }
        }
    }
}

impl Authorizer for CatalogAuthorizer {
    fn default_policy(&self) -> Option<DefaultPolicy> {
        Some(self.scope.default)
    }

    fn has_tokens(&self) -> bool {
        self.local_state().is_none_or(|state| state.acl().has_tokens())
    }

    fn refusals(&self) -> Vec<RefusalCount> {
        self.local_state().map(|state| self.refusals.counts(&state, &self.scope)).unwrap_or_default()
    }

    fn take_uses(&self) -> Vec<(AclId, Timestamp)> {
        let hour = current_hour().0;
        if self.hour_of_uses.swap(hour, Ordering::Relaxed) != hour {
            self.known.invalidate_all();
        }
        let uses = std::mem::take(&mut *self.uses.lock());
        uses.into_iter().collect()
    }

    fn cached(&self, secret: &TokenSecret) -> Option<Authority> {
        self.look_up(&*self.local_state()?, secret)
    }

    fn resolve_remote(
        &self,
        state: &State,
        secret: &TokenSecret,
        scope: &AccessScope,
        now: Timestamp,
    ) -> Option<Authority> {
        let index = state.index_of(&Topic::Acl);
        let key = (secret.clone(), Some(scope.datacenter.clone()));
        if let Some((at, token)) = self.known.get(&key)
            && (at, token.rights.default_policy()) == (index, scope.default)
        {
            return token.expires.is_none_or(|expires| now < expires).then_some(Authority::Token(token));
        }

        let found = state.authorize(secret, scope, now)?;
        let token = Arc::new(TokenAuthority { rights: self.share_rights(found.rights), ..found });
        self.cache_token(key, index, &token);
        Some(Authority::Token(token))
    }

    fn wait_for_change<'a>(&'a self, authority: &'a Authority) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let (Authority::Token(token), Some(TokenSource::State { .. })) = (authority, authority.source()) else {
                return std::future::pending().await;
            };

            let mut token = Arc::clone(token);
            let mut next_check = Instant::now();
            loop {
                let now = Timestamp::from(tribune_clock::now());
                let valid_for =
                    token.expires.map_or(Duration::MAX, |at| Duration::from_millis(at.0.saturating_sub(now.0)));
                // Either way a check is due.
                let _ = timeout(valid_for.min(RIGHTS_CHECK_INTERVAL_MAX), self.wait_for_token_change(&token)).await;
                sleep_until(next_check).await;
                next_check = Instant::now() + RIGHTS_CHECK_PAUSE;
                // The secret may now belong to another token, or expire at another time.
                match self.cached(&token.secret).filter(|renewed| renewed == authority) {
                    Some(Authority::Token(renewed)) => token = renewed,
                    _ => return,
                }
            }
        })
    }

    /// A locally unknown token may have just been created on another server, so this checks with the leader. Fails
    /// quickly if there is no leader.
    fn authorize<'a>(&'a self, secret: &'a TokenSecret) -> BoxFuture<'a, Result<Authority, AuthorizeError>> {
        Box::pin(async move {
            if let Some(authority) = self.cached(secret) {
                return Ok(authority);
            }
            // A server that has just started may lack only the time, for which it needs no leader.
            if self.local_state().is_some_and(|state| has_expiry(&state, secret)) {
                wait_for_time().await?;
                if let Some(authority) = self.cached(secret) {
                    return Ok(authority);
                }
            }
            let deadline = Instant::now() + DECISION_TIMEOUT;
            let mut read = self.catalog.read(&Topic::Acl, ReadConsistency::Consistent, &Authority::Unrestricted);
            let mut state = loop {
                match timeout(DECISION_TIMEOUT, &mut read).await {
                    Ok(state) => break state?,
                    // The read ends at the hold timeout.
                    Err(_) if self.catalog.is_current(&Topic::Acl, &Authority::Unrestricted) => {}
                    Err(_) => return Err(CallError::NotSent("No cluster leader".to_owned()).into()),
                }
            };
            if self.first_token.as_ref() == Some(secret) {
                state = self.wait_for_first_token(state, deadline).await?;
            }
            if has_expiry(&state, secret) {
                wait_for_time().await?;
            }
            self.look_up(&state, secret).ok_or(AuthorizeError::UnknownToken)
        })
    }
}

/// Without an agreed time, any expiry may have passed. A lookup then misses, and `authorize` reports the reason.
fn latest_possible_time() -> Timestamp {
    tribune_clock::agreed_time().unwrap_or(Timestamp(u64::MAX))
}

fn current_hour() -> Timestamp {
    Timestamp::from(tribune_clock::now()).start_of_hour()
}

fn has_expiry(state: &State, secret: &TokenSecret) -> bool {
    state.acl().token_by_secret(secret).is_some_and(|token| token.expires.is_some())
}

/// Boxed, because every request would otherwise reserve the space for this rare wait.
async fn wait_for_time() -> Result<Timestamp, CallError> {
    Box::pin(tribune_clock::wait_for_agreed_time()).await.map_err(|error| CallError::NotSent(error.to_string()))
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;
    use tribune_core::acl::{AclChange, AclId, AclKey, AclObject, AclToken, Grants};
    use tribune_core::{AgentCommand, Command, CommandOutcome};

    use super::*;

    type Pending<'a, T> = BoxFuture<'a, Result<T, CallError>>;

    struct SlowCatalog {
        has_leader: bool,
    }

    impl Catalog for SlowCatalog {
        fn cached(&self, _: &Topic, _: &Authority) -> Option<Arc<State>> {
            None
        }

        fn is_current(&self, _: &Topic, _: &Authority) -> bool {
            self.has_leader
        }

        fn read<'a>(&'a self, _: &'a Topic, _: ReadConsistency, _: &'a Authority) -> Pending<'a, Arc<State>> {
            Box::pin(async {
                sleep(3 * DECISION_TIMEOUT).await;
                Ok(Arc::default())
            })
        }

        fn wait_for_change<'a>(
            &'a self,
            _: &'a Topic,
            _: Index,
            _: Duration,
            _: &'a Authority,
        ) -> Pending<'a, Arc<State>> {
            unreachable!()
        }

        fn propose<'a>(&'a self, _: AgentCommand, _: &'a Authority) -> Pending<'a, CommandOutcome> {
            unreachable!()
        }
    }

    fn scope(name: &str, default: DefaultPolicy) -> AccessScope {
        AccessScope { datacenter: DatacenterName::new(name).unwrap(), default }
    }

    fn authorizer(has_leader: bool) -> CatalogAuthorizer {
        CatalogAuthorizer::new(Arc::new(SlowCatalog { has_leader }), scope("dc1", DefaultPolicy::Deny))
    }

    fn accessor(number: u64) -> AclId {
        AclId::new(&format!("{number:08}-0000-4000-8000-000000000000")).unwrap()
    }

    fn token(number: u64, secret: &TokenSecret, expires: Option<Timestamp>) -> AclObject {
        AclObject::Token(AclToken {
            accessor: accessor(number),
            secret: secret.clone().into(),
            description: String::new(),
            roles: Vec::new(),
            grants: Grants::default(),
            is_local: false,
            auth_method: None,
            created: Timestamp(0),
            expires,
            origin: Default::default(),
        })
    }

    fn change(put: Vec<AclObject>, removed: Vec<AclKey>) -> Command {
        Command::Acl(Box::new(AclChange::Copy { put, removed }))
    }

    #[test]
    fn deleted_tokens_are_evicted() {
        let authorizer = authorizer(true);
        let mut state = State::default();
        for number in 1..=100 {
            let secret = TokenSecret::new(format!("secret-{number}"));
            let previous = AclKey::Token(accessor(number - 1));
            state.apply(Index(number), &change(vec![token(number, &secret, None)], vec![previous]));
            authorizer.look_up(&state, &secret).unwrap();
            authorizer.resolve_remote(&state, &secret, &scope("dc2", DefaultPolicy::Deny), Timestamp(0)).unwrap();
        }

        authorizer.known.run_pending_tasks();
        assert_eq!(authorizer.known.entry_count(), 2);
    }

    #[test]
    fn a_remote_authority_is_cached_per_scope_until_its_token_expires_or_changes() {
        let authorizer = authorizer(true);
        let secret = TokenSecret::new("secret");
        let mut state = State::default();
        state.apply(Index(1), &change(vec![token(1, &secret, Some(Timestamp(10)))], Vec::new()));
        let resolve = |state: &State, name: &str, default, now| match authorizer.resolve_remote(
            state,
            &secret,
            &scope(name, default),
            Timestamp(now),
        )? {
            Authority::Token(token) => Some(token),
            _ => unreachable!(),
        };

        let first = resolve(&state, "dc2", DefaultPolicy::Deny, 0).unwrap();
        assert!(!Arc::ptr_eq(&first, &resolve(&state, "dc3", DefaultPolicy::Deny, 0).unwrap()));
        assert!(Arc::ptr_eq(&first, &resolve(&state, "dc2", DefaultPolicy::Deny, 0).unwrap()));
        assert!(resolve(&state, "dc2", DefaultPolicy::Deny, 10).is_none());
        let allowed = resolve(&state, "dc2", DefaultPolicy::Allow, 0).unwrap();
        assert_eq!(allowed.rights.default_policy(), DefaultPolicy::Allow);

        state.apply(Index(2), &change(Vec::new(), vec![AclKey::Token(accessor(1))]));
        assert!(resolve(&state, "dc3", DefaultPolicy::Deny, 0).is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_leader_decides_on_an_unknown_token() {
        for has_leader in [true, false] {
            let result = authorizer(has_leader).authorize(&TokenSecret::new("new")).await;
            assert_eq!(result == Err(AuthorizeError::UnknownToken), has_leader);
        }
    }
}
