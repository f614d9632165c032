//! The mark on a datacenter whose servers refuse links with 410 Gone, because it has gone back to Consul.
//!
//! Unlike in a partition, the cached data is then no longer that of its registry. The mark is a tag on each of its
//! servers, so the log keeps it and hubs pass it on. A server refutes it, like any wrong description, once it links again.
//!
//! The code calls such a datacenter *withdrawn*. Messages and the manual do not use this term.

use tribune_core::federation::DatacenterEntry;

const WITHDRAWN_TAG: &str = "withdrawn";

pub(super) fn mark_withdrawn(entry: &mut DatacenterEntry) {
    for (name, mut server) in entry.servers.clone() {
        // A server without tags was pruned, and would be listed again.
        if !server.tags.is_empty() {
            server.tags.insert(WITHDRAWN_TAG.to_owned(), "1".to_owned());
            entry.update_server(&name, server);
        }
    }
}

/// Returns whether the datacenter is marked, and none of its servers has returned.
pub(super) fn is_marked_withdrawn(entry: &DatacenterEntry) -> bool {
    let mut listed = entry.servers.values().filter(|server| !server.tags.is_empty()).peekable();
    listed.peek().is_some() && listed.all(|server| server.tags.contains_key(WITHDRAWN_TAG))
}
