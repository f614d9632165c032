//! Recognizes a snapshot of another datacenter or cluster, which an operator may have picked by mistake.
//!
//! No single ID lasts as long as a datacenter's data, so any of these makes a snapshot this cluster's own:
//!
//! | ID | Outlives | Changed by |
//! |---|---|---|
//! | Of the Raft log | The replacement of all servers | A quorum recovery or a rebuild |
//! | Of the built-in CA | Those too, and a rotation | A rehearsal, or a rebuild without a backup |
//! | Of one of the servers | A quorum recovery. It is the only one that Consul and earlier releases record. | Its replacement |

use std::collections::BTreeSet;

use tribune_core::acl::{ANONYMOUS_TOKEN, AclObject};
use tribune_core::reconcile::SERVER_INSTANCE;
use tribune_core::state::SnapshotRecord;
use tribune_core::{Authority, State};
use tribune_snapshot::ArchiveMeta;

use crate::server_context::ServerContext;

/// Returns the IDs that this cluster records in its snapshots.
pub(super) fn cluster_ids(context: &ServerContext) -> Vec<String> {
    let log = context.dc.replica.cluster_id().map(str::to_owned);
    let ca = context.server.agent_ca().and_then(|watch| watch.borrow().as_ref().map(|ca| ca.id.clone()));
    log.into_iter().chain(ca).collect()
}

/// Describes the mismatch if the archive is of another datacenter, or of another cluster while this one has data.
pub(super) fn origin_mismatch(
    context: &ServerContext,
    state: &State,
    meta: &ArchiveMeta,
    records: &[SnapshotRecord],
) -> Option<String> {
    let own = context.dc.name();
    if let Some(other) = meta.datacenter.as_ref().filter(|name| !name.eq_ignore_ascii_case(own)) {
        return Some(format!(
            "the snapshot is of datacenter {other:?}, but this is {own:?} (select another with -datacenter)"
        ));
    }
    if !is_of_other_cluster(context, meta) {
        return None;
    }
    let data = describe_data(state, context.is_primary(), records)?;
    let servers: Vec<&str> = meta.configuration.servers.iter().map(|server| server.address.as_str()).collect();
    Some(format!("the snapshot is of another cluster, with the servers {servers:?}, and this one already has {data}"))
}

/// A file that lists no servers, such as one that was converted for Consul, says nothing about its origin.
fn is_of_other_cluster(context: &ServerContext, meta: &ArchiveMeta) -> bool {
    let saved_servers = &meta.configuration.servers;
    let own_servers = context.dc.replica.cluster().servers;
    let shares_server = own_servers.iter().any(|own| saved_servers.iter().any(|saved| saved.id == own.server.id));
    let shares_id = cluster_ids(context).iter().any(|id| meta.cluster_ids.contains(id));
    !saved_servers.is_empty() && !shares_server && !shares_id
}

/// Names a kind of data that users have stored, or returns `None` if `state` has only what a new cluster gets by itself.
fn describe_data(state: &State, is_primary: bool, restored: &[SnapshotRecord]) -> Option<&'static str> {
    if state.view(&Authority::unrestricted()).keys_under("").next().is_some() {
        return Some("keys");
    }
    if state.prepared_queries().next().is_some() {
        return Some("prepared queries");
    }
    if has_tokens_of_users(state, is_primary) {
        return Some("tokens");
    }

    // The agents of a lost cluster register their instances with the new one before it is restored.
    let restored_instances = instances_of(restored);
    let mut node = None;
    for record in state.records() {
        match record {
            SnapshotRecord::Node(next) => node = Some(next.value.name),
            SnapshotRecord::Instance(instance) if instance.value.name.as_str() != SERVER_INSTANCE => {
                let node = node.as_ref().map_or("", |name| name.as_str());
                if !restored_instances.contains(&(node, instance.value.id.as_str())) {
                    return Some("services");
                }
            }
            SnapshotRecord::ConfigEntry(_) if is_primary => return Some("configuration entries"),
            _ => {}
        }
    }
    None
}

/// Leaves out the tokens of a cluster's setup, and those that a secondary replicates.
fn has_tokens_of_users(state: &State, is_primary: bool) -> bool {
    let acl = state.acl();
    let managers: BTreeSet<_> = acl.management_tokens(tribune_clock::now().into()).map(|it| it.value.key()).collect();
    acl.objects().any(|object| {
        let AclObject::Token(token) = &object.value else { return false };
        let is_of_setup = token.accessor == ANONYMOUS_TOKEN
            || managers.contains(&object.value.key())
            || acl.host(&token.accessor).is_some()
            || acl.is_host_operator(&token.accessor);
        !is_of_setup && (is_primary || token.is_local)
    })
}

/// Returns the node and the ID of each instance.
fn instances_of(records: &[SnapshotRecord]) -> BTreeSet<(&str, &str)> {
    let mut instances = BTreeSet::new();
    let mut node = "";
    for record in records {
        match record {
            SnapshotRecord::Node(next) => node = next.value.name.as_str(),
            SnapshotRecord::Instance(instance) => drop(instances.insert((node, instance.value.id.as_str()))),
            _ => {}
        }
    }
    instances
}
