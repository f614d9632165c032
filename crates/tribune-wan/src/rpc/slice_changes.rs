//! When a slice changes: with its topic, and with the rights of the token that it was filtered for.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;
use tribune_core::{Authority, CallError, Index, State, Topic};

use super::RpcService;

/// Shortest time between two checks of one waiting caller's rights. Every login changes the ACLs, and a server may have
/// a waiting request for each name that each agent has resolved.
const RIGHTS_CHECK_PAUSE: Duration = Duration::from_secs(1);

/// Returns the index from which `caller` waits for the next change of a slice.
pub(super) fn slice_index(state: &State, watched: &Topic, caller: &Authority) -> Index {
    match caller {
        Authority::Token(_) => state.index_of(watched).max(state.index_of(&Topic::Acl)),
        _ => state.index_of(watched),
    }
}

impl RpcService {
    /// Returns the state once `watched` has an index above `after`, the caller's rights have changed, or `wait` is over.
    /// If the slice must be `fresh`, fails when this server loses its leader.
    pub(super) async fn wait_for_slice_change(
        &self,
        watched: &Topic,
        after: Index,
        wait: Duration,
        fresh: bool,
        caller: &Authority,
    ) -> Result<Arc<State>, CallError> {
        let has_rights = matches!(caller, Authority::Token(_));
        let changed = match fresh {
            true => self.catalog.wait_for_current(watched, after, wait, caller),
            false => self.catalog.wait_for_change(watched, after, wait, caller),
        };
        tokio::select! {
            biased;
            changed = changed => changed,
            changed = self.wait_for_other_rights(after, wait, caller), if has_rights => changed,
        }
    }

    async fn wait_for_other_rights(
        &self,
        mut after: Index,
        wait: Duration,
        caller: &Authority,
    ) -> Result<Arc<State>, CallError> {
        loop {
            let state = self.catalog.wait_for_change(&Topic::Acl, after, wait, caller).await?;
            if self.authorizer.renew(caller).await.as_ref() != Ok(caller) {
                return Ok(state);
            }
            after = after.max(state.index_of(&Topic::Acl));
            sleep(RIGHTS_CHECK_PAUSE).await;
        }
    }
}
