//! What a restore of a snapshot leaves unchanged, so that requests between datacenters go on during it.
//!
//! The records are edited before they are proposed, so all servers restore the same, whatever their version.

use tracing::debug;
use tribune_core::State;
use tribune_core::federation::{DatacenterStatus, LinkState};
use tribune_core::state::SnapshotRecord;

use crate::extract::Authorized;
use crate::server_context::ServerContext;

/// Keeps the archive from replacing the identity that the federation has accepted, and a secondary's replicated ACLs.
pub(super) async fn keep_standing_in_federation(
    context: &Authorized<ServerContext>,
    running: &State,
    records: &mut Vec<SnapshotRecord>,
) {
    let has_acls = context.dc.authorizer.default_policy().is_some();
    // Nobody decides about the name of the primary for all others. Those that it has not met know only the archived one.
    if has_acls && context.is_primary() {
        return;
    }
    if has_acls {
        running.keep_replicated_acls(records);
    }

    // Without ACLs there is no primary, and every datacenter adopts what another has decided.
    let primary = context.primary_datacenter();
    let decides = |other: &DatacenterStatus| !has_acls || other.entry.name == primary;
    let links = context.server.federation_status(false).await.datacenters;
    if links.iter().any(|other| decides(other) && matches!(other.state, LinkState::Direct | LinkState::InboundOnly)) {
        debug!("keeping the cluster ID in a restore because the federation has accepted it");
        records.retain(|record| !matches!(record, SnapshotRecord::Identity(_)));
    }
}
