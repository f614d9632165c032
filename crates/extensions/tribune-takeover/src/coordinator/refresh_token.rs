//! The token with which the leader writes to the idle Consul.
//!
//! `run` creates it in Consul before the final snapshot, so every later leader finds it in its own state. It is local,
//! so a secondary datacenter stores its secret, and cannot change the primary with it.

use http::{Method, StatusCode};
use serde_json::{Value, json};
use tribune_api::takeover::FindingSeverity::Note;
use tribune_core::acl::{AclChange, AclId, AclKey, GLOBAL_MANAGEMENT, TokenSecret};
use tribune_core::{Command, State};
use tribune_raft::LeaderTerm;

use super::TakeoverCoordinator;
use super::attempt::TakeoverAttempt;
use super::findings::finding;
use super::refresh::in_time;
use crate::consul_api::ConsulApi;

/// The accessor of the token. Consul chooses its secret.
const ACCESSOR: &str = "74726962-756e-4500-8000-000000000001";

pub(super) fn refresh_secret(state: &State) -> Option<&TokenSecret> {
    state.acl().token(&AclId::new(ACCESSOR).ok()?)?.secret.plaintext()
}

/// Returns whether Consul knows another datacenter or a peer.
pub(super) async fn has_other_sites(consul: &ConsulApi, token: &TokenSecret) -> Result<bool, String> {
    for (target, own_entries) in [("/v1/catalog/datacenters", 1), ("/v1/peerings", 0)] {
        let response = match consul.get(target, token).await {
            Err(failure) if failure.status == Some(StatusCode::NOT_FOUND) => continue,
            Err(failure) if failure.text.contains("peering must be enabled") => continue,
            response => response?,
        };
        let sites: Vec<Value> = serde_json::from_slice(response.body()).map_err(|error| error.to_string())?;
        if sites.len() > own_entries {
            return Ok(true);
        }
    }
    Ok(false)
}

impl TakeoverCoordinator {
    /// Deletes a token in Tribune.
    pub(super) async fn remove_token(&self, term: &LeaderTerm, accessor: &str) -> Result<(), String> {
        let keys = AclId::new(accessor).into_iter().map(AclKey::Token).collect();
        let command = Command::Acl(Box::new(AclChange::Remove(keys)));
        term.propose(command).await.map(drop).map_err(|error| error.to_string())
    }
}

impl TakeoverAttempt<'_> {
    /// Creates the token in Consul, if that has ACLs and other sites.
    pub(super) async fn create_refresh_token(&self) -> Result<(), String> {
        if !has_other_sites(&self.config.consul, &self.request.token).await? {
            return Ok(());
        }
        self.delete_refresh_token_in_consul().await?;
        let body = json!({
            "AccessorID": ACCESSOR,
            "Description": "Keeps Consul current until tribune takeover finish",
            "Policies": [{"ID": GLOBAL_MANAGEMENT.as_str()}],
            "Local": true,
        });
        match self.config.consul.call(Method::PUT, "/v1/acl/token", Some(&self.request.token), body.to_string()).await {
            // 401 means that ACLs are disabled.
            Err(failure) if failure.status != Some(StatusCode::UNAUTHORIZED) => Err(failure.text),
            _ => Ok(()),
        }
    }

    /// Deletes the token, if Consul is in charge or the migration is over.
    pub(super) async fn retire_refresh_token(&self) {
        if let Err(reason) = in_time(Box::pin(self.try_retire_refresh_token())).await {
            self.note([finding(Note, format!("Delete the token {ACCESSOR}, if it still exists: {reason}"))]);
        }
    }

    async fn try_retire_refresh_token(&self) -> Result<(), String> {
        let state = self.confirmed_state().await?;
        if state.takeover().is_finished && refresh_secret(&state).is_some() {
            self.coordinator.remove_token(self.term, ACCESSOR).await?;
        } else if !state.takeover().is_consul_in_charge() {
            return Ok(());
        }
        self.delete_refresh_token_in_consul().await
    }

    async fn delete_refresh_token_in_consul(&self) -> Result<(), String> {
        let target = format!("/v1/acl/token/{ACCESSOR}");
        let token = &self.request.token;
        // A secondary passes the deletion of a token that it lacks to the primary, whose own has the same accessor.
        match self.config.consul.get(&target, token).await {
            Err(failure) if failure.status == Some(StatusCode::UNAUTHORIZED) => return Ok(()),
            Err(failure) if failure.text.contains("ACL not found") => return Ok(()),
            Err(failure) => return Err(failure.text),
            Ok(_) => {}
        }
        self.config.consul.call(Method::DELETE, &target, Some(token), "").await?;
        Ok(())
    }
}
