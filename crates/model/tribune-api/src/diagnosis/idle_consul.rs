//! What the agents announce about the idle Consul during a migration.

use serde::Serialize;

use super::responses::is_alive;
use crate::agent::MemberBody;
use crate::takeover::{
    CLEAN_UP_TAG, CONSUL_IN_USE_TAG, HANDBACK_FAILING_TAG, LOST_WRITES_TAG, REFRESH_FAILING_TAG, UNCOVERED_HOSTS_TAG,
};

/// The servers whose logs explain what is wrong with the idle Consul.
#[derive(Debug, Clone, Default, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct IdleConsulStatus {
    /// The server that cannot copy changes to it.
    pub refresh_fails_on: Option<String>,
    /// The server that has found writes in it.
    pub lost_writes_found_by: Option<String>,
    /// The first few hosts whose clients still reach it, as a phrase.
    pub uncovered_hosts: Option<String>,
}

impl IdleConsulStatus {
    /// Returns `None` if none of the `servers` announces anything.
    pub(super) fn of<'a>(servers: impl Iterator<Item = &'a MemberBody>) -> Option<Self> {
        let mut status: Option<Self> = None;
        for server in servers {
            if server.tags.contains_key(REFRESH_FAILING_TAG) {
                status.get_or_insert_default().refresh_fails_on = Some(server.name.clone());
            }
            if let Some(hosts) = server.tags.get(UNCOVERED_HOSTS_TAG) {
                status.get_or_insert_default().uncovered_hosts = Some(hosts.clone());
            }
            if server.tags.contains_key(LOST_WRITES_TAG) {
                status.get_or_insert_default().lost_writes_found_by = Some(server.name.clone());
            }
        }
        status
    }
}

/// Names the `members` whose hand-back fails, if another site reads what they hand back.
pub(super) fn failing_handbacks<'a>(members: impl Iterator<Item = &'a MemberBody> + Clone) -> Vec<String> {
    if !members.clone().any(|member| member.tags.contains_key(CONSUL_IN_USE_TAG)) {
        return Vec::new();
    }
    members.filter(|member| member.tags.contains_key(HANDBACK_FAILING_TAG)).map(|member| member.name.clone()).collect()
}

/// Names the `members` that still have the scaffolding of a finished migration.
pub(super) fn awaiting_clean_up(members: &[MemberBody]) -> Vec<String> {
    let awaiting = members.iter().filter(|member| is_alive(member) && member.tags.contains_key(CLEAN_UP_TAG));
    awaiting.map(|member| member.name.clone()).collect()
}
