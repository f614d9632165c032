//! Counts ACL denials per token, including requests allowed only by the default policy. This shows what `default_policy
//! = "deny"` would reject before it is enabled.
//!
//! ```text
//!   Authority::allows ─▶ TokenObserver ─ would "deny" reject it? ─▶ TokenRefusals ─▶ one row per kind of permission
//! ```
//!
//! Every read passes through here while the default policy is `allow`, so counting is lock-free except for the first
//! denial of each kind.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use arc_swap::ArcSwap;
use metrics::Counter;
use moka::sync::Cache;
use parking_lot::Mutex;
use smol_str::SmolStr;
use tracing::info;
use tribune_core::acl::{ANONYMOUS_TOKEN, Access, AclId, DefaultPolicy, Permission, RefusalCount, Resource, Rights};
use tribune_core::state::AccessScope;
use tribune_core::{AccessObserver, State, Timestamp};

/// Maximum number of tokens tracked. A token is tracked from its first denial.
const TOKENS_MAX: u64 = 65_536;

/// Maximum number of sample names stored per kind of permission.
const NAMES_MAX: usize = 8;

/// Denials expire after this long without a recurrence, because the client has obtained a token or is gone.
const KEPT: Duration = Duration::from_secs(3600);

/// Denial counts for all tokens. Clones share them.
#[derive(Debug, Clone)]
pub(crate) struct DenialCounter {
    tokens: Cache<Option<AclId>, Arc<TokenRefusals>>,
}

/// The denials of one token, with at most one row per kind of permission.
#[derive(Debug, Default)]
struct TokenRefusals {
    rows: ArcSwap<Vec<Arc<RefusalRow>>>,
    /// Held while a row is added or removed.
    changing: Mutex<()>,
}

#[derive(Debug)]
struct RefusalRow {
    resource: Resource,
    access: Access,
    is_dry_run: bool,
    metric: Counter,
    names: ArcSwap<Vec<SmolStr>>,
    count: AtomicU64,
    /// Time of the last denial, in milliseconds since the Unix epoch.
    last: AtomicU64,
}

/// Observes the access checks of one token for as long as its permissions are unchanged.
#[derive(Debug)]
struct TokenObserver {
    /// The token's permissions under `deny`. `None` if that is already the default policy.
    strict: Option<Arc<Rights>>,
    /// The token's name in log lines.
    label: String,
    accessor: Option<AclId>,
    counter: DenialCounter,
    /// The token's entry in `counter`, once this observer has seen a denial.
    refusals: OnceLock<Arc<TokenRefusals>>,
}

impl DenialCounter {
    pub(crate) fn new() -> Self {
        Self { tokens: Cache::new(TOKENS_MAX) }
    }

    /// Returns an observer for a token. `strict` is its permissions under `deny`, unless that is already the default
    /// policy.
    pub(crate) fn observe(
        &self,
        state: &State,
        accessor: Option<&AclId>,
        strict: Option<Arc<Rights>>,
    ) -> Arc<dyn AccessObserver> {
        let label = match accessor {
            Some(accessor) => {
                let description = state.acl().token(accessor).map(|token| token.description.as_str());
                format!("{accessor} {}", description.unwrap_or_default()).trim_end().to_owned()
            }
            None => "none".to_owned(),
        };
        let accessor = accessor.cloned();
        Arc::new(TokenObserver { strict, label, accessor, counter: self.clone(), refusals: OnceLock::new() })
    }

    /// Returns the counts of requests that would still be denied under the rules in `state`.
    pub(crate) fn counts(&self, state: &State, scope: &AccessScope) -> Vec<RefusalCount> {
        let now = Timestamp::from(SystemTime::now());
        let mut counts = Vec::new();
        for (accessor, refusals) in &self.tokens {
            let token = state.acl().token(accessor.as_ref().as_ref().unwrap_or(&ANONYMOUS_TOKEN));
            if token.is_none() && accessor.is_some() {
                self.tokens.invalidate(&*accessor);
                continue;
            }
            if refusals.rows.load().is_empty() {
                continue;
            }

            let granted = token.map(|token| state.acl().rules_of(token, scope.datacenter.as_str())).unwrap_or_default();
            let rights = |default| Rights::new(default, granted.iter().flat_map(|granted| granted.rules.iter()));
            let strict = rights(DefaultPolicy::Deny);
            let actual = rights(scope.default);
            refusals.forget(|row| {
                let rights = if row.is_dry_run { &strict } else { &actual };
                let is_old = now.duration_since(Timestamp(row.last.load(Ordering::Relaxed))) > KEPT;
                is_old || !row.keep_names(|name| !covers(rights, row.resource, name, row.access))
            });
            counts.extend(refusals.rows.load().iter().map(|row| row.to_count(accessor.as_ref().clone())));
        }
        counts
    }
}

/// Returns whether `rights` allow the access. A list request, which has no name, only needs access to some of the
/// results: the rest are filtered out and counted by name.
fn covers(rights: &Rights, resource: Resource, name: &str, access: Access) -> bool {
    let reads_some = || rights.rules().any(|rule| rule.resource == resource && rule.level.includes(Access::Read));
    rights.allows(resource, name, access) || (name.is_empty() && access == Access::Read && reads_some())
}

impl TokenObserver {
    fn refusals(&self) -> &TokenRefusals {
        self.refusals.get_or_init(|| self.counter.tokens.get_with_by_ref(&self.accessor, Arc::default))
    }
}

impl AccessObserver for TokenObserver {
    fn note_allowed(&self, resource: Resource, name: &str, access: Access) {
        if let Some(strict) = &self.strict
            && !covers(strict, resource, name, access)
            && self.refusals().count(resource, name, access, true)
        {
            let token = &self.label;
            let permission = Permission::new(resource, name, access);
            info!(token, %permission, "default_policy = \"deny\" would deny this request: see tribune acl status");
        }
    }

    fn note_refused(&self, permission: &Permission) {
        if self.refusals().count(permission.resource, &permission.name, permission.access, false) {
            info!(token = self.label, %permission, "request denied by ACLs: see tribune acl status");
        }
    }
}

impl TokenRefusals {
    /// Counts a denial. Returns `true` for the first one of its kind.
    fn count(&self, resource: Resource, name: &str, access: Access, is_dry_run: bool) -> bool {
        let is_same =
            |row: &&Arc<RefusalRow>| (row.resource, row.access, row.is_dry_run) == (resource, access, is_dry_run);
        if let Some(row) = self.rows.load().iter().find(is_same) {
            row.count(name);
            return false;
        }

        let _changing = self.changing.lock();
        let rows = self.rows.load_full();
        if let Some(row) = rows.iter().find(is_same) {
            row.count(name);
            return false;
        }

        let row = Arc::new(RefusalRow::new(resource, access, is_dry_run));
        row.count(name);
        self.rows.store(Arc::new(rows.iter().cloned().chain([row]).collect()));
        true
    }

    /// Removes matching rows. A denial that recurs later is logged again.
    fn forget(&self, is_over: impl Fn(&RefusalRow) -> bool) {
        let _changing = self.changing.lock();
        let rows = self.rows.load_full();
        let left: Vec<_> = rows.iter().filter(|row| !is_over(row)).cloned().collect();
        if left.len() < rows.len() {
            self.rows.store(Arc::new(left));
        }
    }
}

impl RefusalRow {
    fn new(resource: Resource, access: Access, is_dry_run: bool) -> Self {
        let labels = [
            ("resource", resource.as_str()),
            ("access", access.as_str()),
            ("by", if is_dry_run { "dry-run" } else { "policy" }),
        ];
        let metric = metrics::counter!("tribune.acl.refusals", &labels);
        let names = ArcSwap::default();
        let count = AtomicU64::new(0);
        let last = AtomicU64::new(0);
        Self { resource, access, is_dry_run, metric, names, count, last }
    }

    fn count(&self, name: &str) {
        self.metric.increment(1);
        self.count.fetch_add(1, Ordering::Relaxed);
        self.last.store(Timestamp::from(SystemTime::now()).0, Ordering::Relaxed);
        let is_new = |names: &[SmolStr]| names.len() < NAMES_MAX && !names.iter().any(|known| known == name);
        if is_new(&self.names.load()) {
            self.names.rcu(|names| {
                let mut names = Vec::clone(names);
                if is_new(&names) {
                    names.push(name.into());
                }
                names
            });
        }
    }

    /// Retains only the matching names. Returns `false` if none remain.
    fn keep_names(&self, is_kept: impl Fn(&str) -> bool) -> bool {
        self.names.rcu(|names| names.iter().filter(|name| is_kept(name)).cloned().collect::<Vec<_>>());
        !self.names.load().is_empty()
    }

    fn to_count(&self, accessor: Option<AclId>) -> RefusalCount {
        RefusalCount {
            accessor,
            resource: self.resource,
            access: self.access,
            is_dry_run: self.is_dry_run,
            names: Vec::clone(&self.names.load()),
            count: self.count.load(Ordering::Relaxed),
            last: Timestamp(self.last.load(Ordering::Relaxed)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_tracked_from_its_first_denial() {
        let counter = DenialCounter::new();
        let observers = [(); 2].map(|()| counter.observe(&State::default(), None, None));
        observers[0].note_allowed(Resource::Key, "public", Access::Read);
        assert!(!counter.tokens.contains_key(&None));

        for observer in observers {
            observer.note_refused(&Permission::new(Resource::Key, "secret", Access::Read));
        }
        let rows = counter.tokens.get(&None).unwrap().rows.load_full();
        assert_eq!(rows[0].to_count(None).count, 2);
    }
}
