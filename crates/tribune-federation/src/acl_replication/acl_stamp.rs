//! Identifies the global ACLs of a datacenter, so that its data travels no farther than the revocations it knows of.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;
use tribune_core::State;
use tribune_core::federation::AclVersion;

use super::acl_digests::AclDigests;

/// The policies, roles and global tokens that a datacenter had when it sent something.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct AclStamp {
    version: AclVersion,
    /// The version also rises with the primary's local tokens, so different versions can have the same content.
    digest: u64,
}

/// The latest stamp of the local ACLs. Computing one reads all of them.
#[derive(Debug, Default)]
pub(crate) struct AclStampCache(Mutex<Option<AclStamp>>);

impl AclStampCache {
    /// Returns the stamp of a state whose ACLs have this version, or `None` during a shutdown.
    pub(crate) async fn stamp(&self, state: Arc<State>, version: AclVersion) -> Option<AclStamp> {
        let mut latest = self.0.lock().await;
        if latest.as_ref().is_none_or(|stamp| stamp.version != version) {
            let digest = tokio::task::spawn_blocking(move || AclDigests::new(state.acl()).total()).await.ok()?;
            *latest = Some(AclStamp { version, digest });
        }
        latest.clone()
    }

    /// Returns whether the state of a secondary datacenter has all changes that `other` stands for.
    pub(crate) async fn covers(&self, state: Arc<State>, other: &AclStamp) -> bool {
        let Some(version) = state.federation().acl_version().cloned() else { return false };
        version.covers(&other.version) || self.stamp(state, version).await.is_some_and(|own| own.digest == other.digest)
    }
}
