//! What a switch means for the policies, roles and global tokens that the datacenters of a federation share.
//!
//! Tribune follows a primary that runs either product. Consul follows only Consul, even if that is idle.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;
use tokio::time::timeout;
use tracing::debug;
use tribune_api::takeover::FindingSeverity::Warning;
use tribune_api::takeover::TakeoverRisk::AclReplication;
use tribune_core::acl::{AclChange, AclObject, AclToken, TokenSecret};
use tribune_core::{Command, DatacenterName, State};

use super::attempt::TakeoverAttempt;
use super::findings::{about, finding};
use crate::datacenters::ConsulAclReader;
use crate::marker::{RemoteMarkers, TakeoverMarker, datacenters_without};

/// Timeout for reading the primary's tokens, which may happen while requests are held.
const SECRETS_TIMEOUT: Duration = Duration::from_secs(2);

impl TakeoverAttempt<'_> {
    /// Warns if this datacenter, or one of the `others`, would miss ACL changes after `run`.
    pub(super) async fn examine_acl_replication(&self, others: &RemoteMarkers) {
        if !self.config.consul.has_acls().await {
            return;
        }
        if let Some(primary) = self.remote_primary() {
            if others.get(primary.as_str()) != Some(&Ok(TakeoverMarker::Switched))
                && !self.switches_with(&primary)
                && let Err(reason) = self.try_replication(&primary).await
            {
                let text = format!("ACL changes in {primary}, including revocations, would not arrive here: {reason}.");
                self.note([finding(Warning(AclReplication), text)]);
            }
        } else if self.config.authorizer.default_policy().is_some() {
            let on_consul = datacenters_without(TakeoverMarker::Switched, &self.staying(others));
            let advice = "Global ACL changes made there, including revocations, would fail. Migrate the primary last.";
            self.note(about(Warning(AclReplication), "Secondary datacenters that run Consul", &on_consul, advice));
        }
    }

    /// Returns the primary that Consul will follow after `undo`, or warns if Consul may not be in charge there.
    pub(super) async fn find_primary_on_consul(&self) -> Option<DatacenterName> {
        let primary = self.remote_primary()?;
        // The command releases this job only after that of the primary has succeeded.
        if self.switches_with(&primary) {
            return Some(primary);
        }
        let text = match self.config.consul.read_marker_of(primary.as_str()).await {
            Ok(TakeoverMarker::Absent) => return Some(primary),
            Ok(_) => format!(
                "Consul would replicate ACLs from the idle Consul in {primary}, and global ACL changes made here, \
                 including revocations, would fail. Local tokens would lose the policies and roles that were created \
                 since {primary} switched, even those that deny. Run undo in {primary} first."
            ),
            Err(reason) => format!("Consul may be unable to replicate current ACLs from {primary}: {reason}."),
        };
        self.note([finding(Warning(AclReplication), text)]);
        None
    }

    /// Returns `state` with the secrets that `primary` has now, for an export. Consul's snapshot, which supplies them
    /// otherwise, lacks those of the latest tokens.
    pub(super) async fn with_secrets_of(&self, primary: Option<&DatacenterName>, state: &Arc<State>) -> Arc<State> {
        let Some(primary) = primary else { return state.clone() };
        let token = &self.request.token;
        let target = format!("/v1/acl/tokens?consistent&dc={primary}");
        let listed: Vec<Value> = match timeout(SECRETS_TIMEOUT, self.config.consul.get(&target, token)).await {
            Ok(Ok(response)) => serde_json::from_slice(response.body()).unwrap_or_default(),
            _ => Vec::new(),
        };
        if !listed.iter().any(|entry| entry["SecretID"] == token.expose_secret()) {
            debug!(%primary, "exporting only the secrets in the snapshot because the primary did not list its tokens");
            return state.clone();
        }
        Arc::new(with_listed_secrets(state, &listed))
    }

    fn switches_with(&self, datacenter: &DatacenterName) -> bool {
        self.request.plan.together.iter().any(|name| name == datacenter.as_str())
    }

    /// Returns the primary, if ACLs are enabled and it is another datacenter.
    fn remote_primary(&self) -> Option<DatacenterName> {
        self.config.authorizer.default_policy()?;
        let primary = self.coordinator.replica.state().federation().primary(&self.config.primary).clone();
        (primary != self.config.datacenter).then_some(primary)
    }

    /// Reads the primary's ACLs as replication would, and discards them.
    async fn try_replication(&self, primary: &DatacenterName) -> Result<(), String> {
        let source = self.config.wan.as_ref().map(|_| self.config.datacenters.clone()).ok_or("the servers need TLS")?;
        source.learn().await;
        let token = (self.config.replication_token)().ok_or("set acl.tokens.replication on the servers")?;
        ConsulAclReader::new(source, primary.clone()).read_update(&token, Arc::default()).await.map(drop)
    }
}

/// Replaces the hashes of global tokens with the secrets in a newer list of the primary. A token that the list lacks
/// has been revoked or has expired.
fn with_listed_secrets(state: &State, listed: &[Value]) -> State {
    let secrets = listed.iter().filter_map(|entry| entry["AccessorID"].as_str().zip(entry["SecretID"].as_str()));
    let secrets: BTreeMap<&str, &str> = secrets.collect();
    let mut put = Vec::new();
    let mut removed = Vec::new();
    for object in state.acl().objects() {
        let AclObject::Token(token) = &object.value else { continue };
        if token.is_local || token.secret.plaintext().is_some() {
            continue;
        }
        let secret = secrets.get(token.accessor.as_str()).map(|secret| TokenSecret::new(*secret));
        match secret.filter(|secret| token.secret.matches(secret)) {
            Some(secret) => put.push(AclObject::Token(AclToken { secret: secret.into(), ..token.clone() })),
            None => removed.push(object.value.key()),
        }
    }
    let mut exported = state.clone();
    exported.apply(state.index(), &Command::Acl(Box::new(AclChange::Copy { put, removed })));
    exported
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tribune_core::Index;
    use tribune_snapshot::consul::ConsulAclLists;

    use super::*;

    #[test]
    fn an_export_has_the_secrets_of_valid_tokens_and_no_revoked_token() {
        let tokens = vec![
            json!({"AccessorID": "00000001-0000-4000-8000-000000000000", "SecretID": "valid"}),
            json!({"AccessorID": "00000002-0000-4000-8000-000000000000", "SecretID": "revoked"}),
        ];
        let converted = ConsulAclLists { tokens: tokens.clone(), ..ConsulAclLists::default() }.convert().unwrap();
        let put = converted.objects.iter().map(|object| object.value.with_hashed_secret().into_owned()).collect();
        let mut state = State::default();
        state.apply(Index(1), &Command::Acl(Box::new(AclChange::Copy { put, removed: Vec::new() })));

        let exported = with_listed_secrets(&state, &tokens[..1]);
        let valid = TokenSecret::new("valid");
        assert_eq!(exported.acl().token_by_secret(&valid).unwrap().secret.plaintext(), Some(&valid));
        assert_eq!(exported.acl().objects().count(), 1);
    }
}
