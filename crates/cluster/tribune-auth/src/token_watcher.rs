//! Wakes the requests whose token is affected by a change of the ACLs, and no others.
//!
//! One task compares the ACL table with the previous one that it has seen. It wakes the requests of a token if the
//! token or one of its roles or policies differs. They then resolve the token again, and decide if its rights differ.
//!
//! The task skips tables, so it cannot see an object that was created and deleted between two comparisons. A token
//! that was resolved in between is therefore also woken if one of its objects is missing.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tribune_core::acl::{AclId, AclKey, Grants};
use tribune_core::state::AclTable;
use tribune_core::{Authority, Catalog, Index, State, Topic};

/// Minimum time between two comparisons. After a change to a policy or role, one visits every waiting token.
const COMPARISON_PAUSE: Duration = Duration::from_millis(100);

/// Maximum time between two comparisons.
const COMPARISON_INTERVAL_MAX: Duration = Duration::from_secs(600);

/// Watches the ACLs for all waiting requests. Dropping it aborts its task.
pub(crate) struct TokenWatcher {
    tokens: Arc<Mutex<WatchedTokens>>,
    _task: JoinSet<()>,
}

/// The tokens of the waiting requests, by accessor.
#[derive(Default)]
struct WatchedTokens {
    /// The index of the table that the next comparison starts from.
    compared: Index,
    /// Each request holds a receiver, and the last one removes the channel.
    channels: HashMap<AclId, watch::Sender<()>>,
    /// The tokens that were resolved from a newer table than `compared`.
    ahead: HashSet<AclId>,
}

/// The registration of one waiting request.
struct TokenSubscription<'a> {
    tokens: &'a Mutex<WatchedTokens>,
    accessor: AclId,
    /// `None` only while it is dropped.
    receiver: Option<watch::Receiver<()>>,
}

impl TokenWatcher {
    /// Starts watching a catalog that holds the whole state.
    pub(crate) fn start(catalog: Arc<dyn Catalog>) -> Self {
        let state = catalog.cached(&Topic::Acl, &Authority::Unrestricted).unwrap_or_default();
        let compared = state.index_of(&Topic::Acl);
        let tokens = Arc::new(Mutex::new(WatchedTokens { compared, ..WatchedTokens::default() }));
        let mut task = JoinSet::new();
        task.spawn(compare_tables(catalog, state.acl().clone(), Arc::clone(&tokens)));
        Self { tokens, _task: task }
    }

    /// Returns once a token or one of its roles or policies may differ from the table at index `resolved`.
    pub(crate) async fn wait_for_change(&self, accessor: AclId, resolved: Index) {
        let Some(mut subscription) = self.subscribe(accessor, resolved) else { return };
        if let Some(receiver) = &mut subscription.receiver {
            // The channel stays open while it has a receiver.
            let _ = receiver.changed().await;
        }
    }

    /// Returns `None` if changes after `resolved` have already been reported.
    fn subscribe(&self, accessor: AclId, resolved: Index) -> Option<TokenSubscription<'_>> {
        let mut tokens = self.tokens.lock();
        if resolved < tokens.compared {
            return None;
        }
        if resolved > tokens.compared {
            tokens.ahead.insert(accessor.clone());
        }
        let receiver = Some(tokens.channels.entry(accessor.clone()).or_default().subscribe());
        Some(TokenSubscription { tokens: &self.tokens, accessor, receiver })
    }
}

impl WatchedTokens {
    /// Moves on to the table at `index`, and returns the channels of the tokens that may be affected.
    fn advance(&mut self, index: Index, changed: &HashSet<AclKey>) -> Vec<(AclId, watch::Sender<()>)> {
        self.compared = index;
        let channel = |accessor: &AclId| Some((accessor.clone(), self.channels.get(accessor)?.clone()));
        if changed.iter().any(|key| matches!(key, AclKey::Policy(_) | AclKey::Role(_))) {
            return self.channels.keys().filter_map(channel).collect();
        }
        let tokens = changed.iter().filter_map(|key| if let AclKey::Token(id) = key { Some(id) } else { None });
        tokens.chain(&self.ahead).filter_map(channel).collect()
    }
}

impl Drop for TokenSubscription<'_> {
    fn drop(&mut self) {
        self.receiver = None;
        let mut tokens = self.tokens.lock();
        if tokens.channels.get(&self.accessor).is_some_and(watch::Sender::is_closed) {
            tokens.channels.remove(&self.accessor);
            tokens.ahead.remove(&self.accessor);
        }
    }
}

/// Compares the tables that follow `table`. Never returns.
async fn compare_tables(catalog: Arc<dyn Catalog>, mut table: AclTable, tokens: Arc<Mutex<WatchedTokens>>) {
    loop {
        let compared = tokens.lock().compared;
        let change = catalog.wait_for_change(&Topic::Acl, compared, COMPARISON_INTERVAL_MAX, &Authority::Unrestricted);
        if let Ok(state) = change.await {
            wake_affected(&tokens, &table, compared, &state);
            table = state.acl().clone();
        }
        sleep(COMPARISON_PAUSE).await;
    }
}

/// Wakes the requests whose token is affected by the step from `old`, which has the index `compared`, to `state`.
fn wake_affected(tokens: &Mutex<WatchedTokens>, old: &AclTable, compared: Index, state: &State) {
    let new = state.acl();
    let index = state.index_of(&Topic::Acl);
    let changed: HashSet<AclKey> = new.keys_changed_since(old).into_iter().collect();
    // A restore can undo a skipped change without leaving a trace in the object.
    let is_restored = state.restored().at > compared;
    let (candidates, ahead) = {
        let mut tokens = tokens.lock();
        (tokens.advance(index, &changed), std::mem::take(&mut tokens.ahead))
    };
    for (accessor, channel) in candidates {
        let is_ahead = ahead.contains(&accessor);
        let may_differ =
            |key: &AclKey| changed.contains(key) || (is_ahead && (is_restored || new.object(key).is_none()));
        if sources_of(new, accessor).iter().any(may_differ) {
            channel.send_replace(());
        }
    }
}

/// Returns the keys of a token and of the roles and policies that it links to, whether or not they exist.
fn sources_of(table: &AclTable, accessor: AclId) -> Vec<AclKey> {
    let policies = |grants: &Grants| grants.policies.clone().into_iter().map(AclKey::Policy);
    let token = table.token(&accessor);
    let mut keys = vec![AclKey::Token(accessor)];
    let Some(token) = token else { return keys };
    keys.extend(policies(&token.grants));
    keys.extend(token.roles.iter().cloned().map(AclKey::Role));
    keys.extend(token.roles.iter().filter_map(|id| table.role(id)).flat_map(|role| policies(&role.grants)));
    keys
}

#[cfg(test)]
mod tests;
