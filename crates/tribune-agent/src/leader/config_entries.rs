//! Creates the entries of `config_entries.bootstrap` when this server becomes the leader. As in Consul, an existing
//! entry is never changed, and a deleted one is created again after the next election.

use std::time::Duration;

use tokio::time::sleep;
use tracing::{info, warn};
use tribune_core::config_entry::{ConfigChange, ConfigEntry, ConfigRefusal};
use tribune_core::{Command, CommandOutcome, CommandRefusal, Index};
use tribune_raft::LeaderTerm;

/// Interval between attempts.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Creates each entry that does not exist. Retries until all are decided, so cancel it when `term` ends.
pub(super) async fn create_missing_entries(term: &LeaderTerm, entries: &[ConfigEntry]) {
    for entry in entries {
        create_if_missing(term, entry).await;
    }
}

async fn create_if_missing(term: &LeaderTerm, entry: &ConfigEntry) {
    let kind = entry.kind().as_str();
    let name = entry.name.as_str();
    let mut has_warned = false;
    loop {
        // The expected index makes it safe to repeat a write whose outcome is unknown.
        let change = ConfigChange::Put { entry: entry.clone(), expected: Some(Index(0)) };
        match term.propose(Command::Config(Box::new(change))).await {
            Ok(CommandOutcome::Refused(CommandRefusal::Config(ConfigRefusal::Modified))) => {}
            Ok(CommandOutcome::Refused(refusal)) => {
                let error = tribune_api::ApiError::from(refusal);
                warn!(kind, name, %error, "bootstrap configuration entry was rejected");
            }
            Ok(_) => info!(kind, name, "created bootstrap configuration entry"),
            Err(error @ tribune_raft::Error::TooLong(_)) => {
                warn!(kind, name, %error, "bootstrap configuration entry was rejected");
            }
            Err(error) => {
                if !has_warned {
                    warn!(kind, name, %error, "failed to create bootstrap configuration entry, retrying");
                    has_warned = true;
                }
                sleep(RETRY_INTERVAL).await;
                continue;
            }
        }
        return;
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;
    use tribune_core::config_entry::{ConfigContent, ConfigKind, SamenessGroup};

    use super::*;
    use crate::supervisor::fixtures::LoneLeader;

    fn group(name: &str, is_default_for_failover: bool) -> ConfigEntry {
        let group = SamenessGroup { is_default_for_failover, includes_local: true, members: Vec::new() };
        ConfigEntry { name: name.into(), meta: Default::default(), content: ConfigContent::SamenessGroup(group) }
    }

    #[tokio::test(start_paused = true)]
    async fn existing_and_rejected_entries_are_skipped() {
        let leader = LoneLeader::start().await;
        leader.write(Command::Config(Box::new(ConfigChange::Put { entry: group("a", true), expected: None }))).await;

        // Only one group can be the default.
        let entries = [group("a", false), group("b", true), group("c", false)];
        timeout(RETRY_INTERVAL, Box::pin(create_missing_entries(&leader.term, &entries))).await.unwrap();
        let state = leader.replica.state();
        let stored: Vec<_> = state.config_entries(ConfigKind::SamenessGroup).map(|it| it.value.clone()).collect();
        assert_eq!(stored, [group("a", true), group("c", false)]);
        leader.stop().await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_failed_write_is_not_given_up() {
        let leader = LoneLeader::start().await;
        leader.stop().await;
        let entries = [group("a", false)];
        let creating = Box::pin(create_missing_entries(&leader.term, &entries));
        assert!(timeout(RETRY_INTERVAL * 10, creating).await.is_err());
    }
}
