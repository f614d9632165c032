//! Adopts the maintenance requests that servers have recorded in the catalog. See [`MaintenanceRequest`].
//!
//! Only the sync with the log adopts them. A provisional catalog may still have a request that was since withdrawn.

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt, TryStreamExt, stream};
use tracing::{info, warn};
use tribune_core::check::MaintenanceRequest;
use tribune_core::state::NodeView;
use tribune_core::{Authority, CallError, CheckKind, CheckSpec, FoldedName, ServiceName, SyncTarget};

use super::PROPOSALS_MAX;
use crate::agent_state::AgentState;
use crate::error::Error;
use crate::registry::{PutResult, RegistryKey, is_drain};
use crate::snapshot::Registrar;
use crate::sync_authorizer::SyncToken;

/// A request, with the name that its instance's service has in the catalog.
type RecordedRequest = (MaintenanceRequest, Option<ServiceName>);

impl AgentState {
    /// Adopts the requests for this node, which `reader` sees as `known`. Returns the checks to sync, which replaces
    /// the requests.
    pub(super) async fn adopt_maintenance(
        &self,
        known: Option<NodeView<'_>>,
        reader: &Authority,
    ) -> Result<BTreeSet<RegistryKey>, CallError> {
        let mut requests = recorded_requests(known);
        if !matches!(reader, Authority::Unrestricted) {
            requests.extend(self.read_hidden_requests(known).await?);
        }

        let mut keys = BTreeSet::new();
        for (id, request) in requests {
            match self.adopt_request(request).await {
                Ok(true) => drop(keys.insert(RegistryKey::Check(id))),
                Ok(false) => {}
                Err(error) => {
                    warn!(check = %id, %error, "failed to save a maintenance request");
                    self.update_registry(|registry, _| registry.unsaved.insert(RegistryKey::Check(id)));
                }
            }
        }
        Ok(keys)
    }

    /// Reads the requests for the services that the agent token does not see, with the tokens of those services.
    async fn read_hidden_requests(
        &self,
        known: Option<NodeView<'_>>,
    ) -> Result<BTreeMap<FoldedName, RecordedRequest>, CallError> {
        let snapshot = self.snapshot();
        let name = &self.node.load().name.folded();
        let hidden =
            snapshot.services().filter(|it| known.and_then(|on| on.instance(it.instance.id.as_str())).is_none());
        let tokens: BTreeSet<SyncToken> = hidden.map(|service| service.sync_token()).collect();
        let reads = stream::iter(tokens).map(|token| async move {
            let read = async {
                let authority = self.authorizer.writer(&token).await?;
                let state = self.catalog.read_node(name, &authority).await?;
                Ok::<_, CallError>(recorded_requests(state.view(&authority).node(name.as_str())))
            };
            // The sync reports the denial when it writes the service.
            read.await.or_else(|error| if error.is_denied() { Ok(BTreeMap::new()) } else { Err(error) })
        });
        reads.buffer_unordered(PROPOSALS_MAX).try_concat().await
    }

    /// Applies a request and saves the result. Returns `false` if its instance is not registered here, which leaves the
    /// request for an ephemeral instance that may still return.
    async fn adopt_request(&self, (request, service): RecordedRequest) -> Result<bool, Error> {
        let MaintenanceRequest { spec, enable } = request;
        let id = spec.id.clone();
        let permit = self.store.reserve().await?;
        let applied = self.update_registry(|registry, now| {
            let owner = match &spec.service_id {
                Some(instance) => Some(&registry.view().service(instance.as_str())?.instance.name),
                None => None,
            };
            let mut put = PutResult::default();
            let mut outdated = BTreeSet::new();
            // With another owner, the requester had permission for another service.
            if owner == service.as_ref() {
                if !enable || !is_drain(&spec.notes) {
                    outdated = registry.end_drain(&id.folded(), &mut put.ops, now);
                }
                if enable {
                    let spec = CheckSpec { is_adopted: true, ..spec };
                    registry.put_check(spec, CheckKind::Maintenance, &Registrar::client(None), now, &mut put);
                } else {
                    put.changed = registry.remove_check(&id.folded(), &mut put.ops, now);
                }
            }
            Some((put.changed, outdated, permit.submit(put.ops)))
        });

        let Some((has_changed, outdated, saving)) = applied else { return Ok(false) };
        // The server lets the instances return once the request is confirmed, so their checks must arrive first.
        if let Err(error) = self.push_changes(outdated).await {
            warn!(check = %id, %error, "failed to sync the checks after a drain");
        }
        saving.wait().await?;
        if has_changed {
            metrics::counter!("tribune.maintenance.adopted").increment(1);
            info!(check = %id, enable, "adopted a maintenance request from the catalog");
        }
        Ok(true)
    }
}

/// Returns the requests on a node by the IDs of their checks.
fn recorded_requests(node: Option<NodeView<'_>>) -> BTreeMap<FoldedName, RecordedRequest> {
    let requests = node.iter().flat_map(NodeView::checks).filter_map(|it| {
        let request = MaintenanceRequest::recorded_in(&it.check.value)?;
        Some((request.spec.id.folded(), (request, it.service.map(|service| service.name.clone()))))
    });
    requests.collect()
}
