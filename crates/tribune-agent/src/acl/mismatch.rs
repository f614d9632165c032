//! Warns about servers whose `acl.enabled` differs from this one's, because a client's permissions would then depend
//! on which server it reaches.

use std::collections::BTreeSet;

use tracing::warn;
use tribune_gossip::GossipPool;

use crate::membership::ACCESS_CONTROL_TAG;

/// Warns once for each such server, until the pool ends.
pub(crate) async fn warn_of_acl_mismatches(pool: GossipPool, enabled: bool) {
    let own = u8::from(enabled).to_string();
    let mut changes = pool.changes();
    let mut reported = BTreeSet::new();
    loop {
        changes.mark_unchanged();
        let members = pool.members();
        let others = members.servers().iter();
        let differing = others.filter(|member| member.tags.get(ACCESS_CONTROL_TAG).is_some_and(|tag| *tag != own));
        let differing: BTreeSet<String> = differing.map(|member| member.name.clone()).collect();
        for server in differing.difference(&reported) {
            warn!(server, enabled, "another server has a different acl.enabled: set the same value on all agents");
        }
        reported = differing;
        if changes.changed().await.is_err() {
            return;
        }
    }
}
