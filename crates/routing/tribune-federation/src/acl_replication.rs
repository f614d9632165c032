//! ACL replication from the primary datacenter to admitted secondaries. Secrets are always sent as hashes, regardless
//! of what the caller claims. Only the inter-datacenter gateway serves this call: see [`NodeCall::AclCopy`].

mod acl_version;
mod admission;
mod root_report;

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use http::{Response, StatusCode};
use serde::{Deserialize, Serialize};
use tribune_core::acl::GLOBAL_MANAGEMENT;
use tribune_core::federation::ClusterId;
use tribune_core::state::{AclDelta, AclDeltaQuery, AclStamp};
use tribune_core::{Authority, Authorizer, CallError, Catalog, DatacenterName, ReadConsistency, State, Topic};
use tribune_rpc::NodeCall;
use tribune_rpc::calls::{CallErrorMessage, CallRequest, WAIT_MAX, call_server, decode_message};
use tribune_rpc::forward::error::ForwardError;
use tribune_rpc::forward::request::ForwardedRequest;
use tribune_rpc::forward::response_body::RemoteBody;
use tribune_rpc_server::result_response;

pub use self::admission::AdmissionWriter;
use self::admission::forbidden;
pub use self::root_report::root_replacement;
use self::root_report::{ReplacementThrottle, replacement_throttle};
use crate::forwarder::Forwarder;

/// Size after which no further object is added to a response. The caller requests the rest immediately.
const OBJECT_BYTES_MAX: usize = 4 << 20;

/// A request of a secondary datacenter to the primary.
#[derive(Debug, Serialize, Deserialize)]
pub enum AclCopyRequest {
    /// Waits for a change to a global object, and returns no objects.
    Wait {
        /// The stamp at which the replica last matched the primary.
        known: AclStamp,
        /// Maximum time to wait, in milliseconds.
        wait_ms: u64,
    },
    /// Fetches objects without waiting.
    Fetch(AclDeltaQuery),
}

impl CallRequest for AclCopyRequest {
    const CALL: NodeCall = NodeCall::AclCopy;
    type Reply = Result<AclUpdate, CallErrorMessage>;

    fn wait(&self) -> Option<Duration> {
        match self {
            Self::Wait { wait_ms, .. } => Some(Duration::from_millis(*wait_ms).min(WAIT_MAX)),
            Self::Fetch(_) => None,
        }
    }
}

/// The differences between the primary datacenter and a replica.
#[derive(Debug, Serialize, Deserialize)]
pub struct AclUpdate {
    /// The stamp of the primary datacenter.
    pub stamp: AclStamp,
    /// The cluster that first created the objects.
    pub origin: ClusterId,
    /// The objects, in response to [`AclCopyRequest::Fetch`].
    pub delta: Option<AclDelta>,
}

impl Forwarder {
    /// Requests an update from the primary datacenter, using the replication token if there is one.
    pub fn fetch_acl_update<'a>(
        &'a self,
        primary: &'a DatacenterName,
        request: &'a AclCopyRequest,
        authority: &'a Authority,
    ) -> BoxFuture<'a, Result<AclUpdate, CallError>> {
        Box::pin(async move {
            let transport = self.datacenter_transport();
            let (response, _) = call_server(&*transport, primary, request, authority).await?;
            response.map_err(CallError::from)
        })
    }
}

/// What a server tells other datacenters about its ACLs: the objects, their version and their stamp.
pub(crate) struct AclSource {
    pub(crate) own: DatacenterName,
    /// The primary datacenter, until a promotion overrides it.
    pub(crate) configured_primary: DatacenterName,
    /// Records the admission of datacenters that present a replication token.
    pub(crate) admission_writer: Option<Arc<dyn AdmissionWriter>>,
    replacement_throttle: ReplacementThrottle,
    authorizer: Arc<dyn Authorizer>,
    catalog: Arc<dyn Catalog>,
}

impl AclSource {
    /// Creates the source of a datacenter that is its own primary.
    pub(crate) fn new(own: DatacenterName, authorizer: Arc<dyn Authorizer>, catalog: Arc<dyn Catalog>) -> Self {
        let configured_primary = own.clone();
        Self {
            own,
            configured_primary,
            admission_writer: None,
            replacement_throttle: replacement_throttle(),
            authorizer,
            catalog,
        }
    }

    fn has_access_control(&self) -> bool {
        self.authorizer.default_policy().is_some()
    }

    /// Serves a server of another datacenter, if that datacenter is admitted or presents a replication token.
    pub(crate) async fn handle_acl_copy(
        &self,
        forwarded: &ForwardedRequest,
        via: &[DatacenterName],
    ) -> Result<Response<RemoteBody>, ForwardError> {
        let own = &self.own;
        if !self.has_access_control() {
            return Err(forbidden(format!("datacenter {own} has ACLs disabled: set acl.enabled on its servers")));
        }

        // Only the last hop is verified against a certificate.
        let [from] = via else {
            return Err(forbidden(format!(
                "ACLs are not replicated through a relay: restore the direct link to {own}"
            )));
        };

        let request: AclCopyRequest = decode_message(&forwarded.body)?;
        let read = self.read_acl(from, forwarded, &request).await.inspect_err(|refusal| {
            metrics::counter!("tribune.acl.replication_refused", "datacenter" => from.to_string()).increment(1);
            tracing::debug!(datacenter = %from, %refusal, "rejected ACL replication request");
        });
        match read? {
            Ok((state, origin)) => {
                let mut update =
                    AclUpdate { stamp: state.acl_stamp(own, &self.configured_primary), origin, delta: None };
                if let AclCopyRequest::Fetch(query) = request {
                    let own = own.clone();
                    let reading = tokio::task::spawn_blocking(move || state.acl_delta(&own, &query, OBJECT_BYTES_MAX));
                    update.delta = Some(reading.await.map_err(|_| ForwardError::Unreachable)?);
                }
                result_response(Ok(update))
            }
            Err(error) => result_response(Err::<(), _>(error)),
        }
    }

    /// Returns a state as recent as the leader's, because a lagging server would restore deleted objects, and its ACL
    /// origin. The outer error is a rejection; the inner one is transient.
    async fn read_acl(
        &self,
        from: &DatacenterName,
        forwarded: &ForwardedRequest,
        request: &AclCopyRequest,
    ) -> Result<Result<(Arc<State>, ClusterId), CallError>, ForwardError> {
        let topic = Topic::GlobalAcl;
        let everything = Authority::unrestricted();
        let mut read = self.catalog.read(&topic, ReadConsistency::Default, &everything).await;
        let mut remaining_wait = request.wait();

        // Runs twice if the call waits, so that the caller is authorized again afterwards.
        loop {
            let state = match read {
                Ok(state) => state,
                Err(error) => return Ok(Err(error)),
            };
            let origin = self.check_serves_replication(&state)?;
            match self.authorize_replication(from, forwarded, state.acl()).await? {
                Ok(admission) => self.record_admission(admission, state.acl()).await,
                Err(error) => return Ok(Err(error)),
            }

            let stamp = state.acl_stamp(&self.own, &self.configured_primary);
            let is_known = matches!(request, AclCopyRequest::Wait { known, .. } if *known == stamp);
            let wait = match remaining_wait.take() {
                Some(wait) if is_known => wait,
                _ => return Ok(Ok((state, origin))),
            };
            drop(state);
            read = self.catalog.wait_for_current(&topic, stamp.index(), wait, &everything).await;
        }
    }

    /// Returns the origin of the ACLs, or the reason why this datacenter does not serve them.
    fn check_serves_replication(&self, state: &State) -> Result<ClusterId, ForwardError> {
        let own = &self.own;
        let primary = state.federation().primary(&self.configured_primary);
        if primary != own {
            let text =
                format!("datacenter {own} replicates ACLs from {primary}: run `tribune federation primary {primary}`");
            return Err(forbidden(text));
        }
        // An empty replica would lock out all clients, and one without an origin could be erased by a rebuilt primary.
        match state.federation().acl_origin() {
            Some(origin) if state.acl().policy(&GLOBAL_MANAGEMENT).is_some() => Ok(origin.clone()),
            _ => {
                let text = format!("datacenter {own} is still initializing its ACLs");
                Err(ForwardError::refused(StatusCode::SERVICE_UNAVAILABLE, text))
            }
        }
    }
}
