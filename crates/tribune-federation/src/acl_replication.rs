//! ACL replication from the primary datacenter to admitted secondaries. Secrets are always sent as hashes, regardless
//! of what the caller claims. Only the inter-datacenter gateway serves this call: see [`NodeCall::AclCopy`].

pub(crate) mod acl_digests;
pub(crate) mod acl_stamp;
mod acl_version;
mod admission;

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use http::{Response, StatusCode};
use serde::{Deserialize, Serialize};
use tribune_core::acl::{AclChange, GLOBAL_MANAGEMENT};
use tribune_core::federation::{AclVersion, ClusterId};
use tribune_core::state::AclTable;
use tribune_core::{
    Authority, Authorizer, CallError, Catalog, DatacenterName, Index, ReadConsistency, State, Timestamp, Topic,
};
use tribune_rpc::NodeCall;
use tribune_rpc::calls::{CallErrorMessage, CallRequest, WAIT_MAX, call_server, decode_message};
use tribune_rpc::forward::error::ForwardError;
use tribune_rpc::forward::request::ForwardedRequest;
use tribune_rpc::forward::response_body::RemoteBody;
use tribune_rpc_server::result_response;

use self::acl_digests::{AclBucket, AclDigests};
use self::acl_stamp::{AclStamp, AclStampCache};
pub use self::admission::AdmissionWriter;
use self::admission::forbidden;
use crate::forwarder::Forwarder;

/// Encoded size after which no further bucket is added to a response. The caller requests the rest immediately.
const OBJECT_BYTES_MAX: usize = 4 << 20;

/// A first bucket beyond the last one. The primary then compares nothing, and reports only its index.
const NO_BUCKET: u16 = u16::MAX;

/// A request to the primary datacenter for the objects that differ from a replica.
#[derive(Debug, Serialize, Deserialize)]
pub struct AclCopyRequest {
    /// The primary's index at which the replica last matched. The call blocks until there is a newer one; zero compares
    /// everything immediately.
    pub known: Index,
    /// The first bucket to compare: zero, or the previous response's `next`.
    pub first: u16,
    /// The replica's bucket digests.
    pub digests: AclDigests,
    /// Maximum time to wait for a change, in milliseconds.
    pub wait_ms: u64,
}

impl AclCopyRequest {
    /// Creates a request that waits for an index other than `known`. It carries no digests and returns no objects.
    pub fn index_only(known: Index, wait: Duration) -> Self {
        let wait_ms = u64::try_from(wait.as_millis()).unwrap_or(u64::MAX);
        Self { known, first: NO_BUCKET, digests: AclDigests::default(), wait_ms }
    }

    fn may_wait(&self) -> bool {
        self.known > Index(0) && self.wait_ms > 0
    }
}

impl CallRequest for AclCopyRequest {
    const CALL: NodeCall = NodeCall::AclCopy;
    type Reply = Result<AclUpdate, CallErrorMessage>;

    fn wait(&self) -> Option<Duration> {
        self.may_wait().then(|| Duration::from_millis(self.wait_ms).min(WAIT_MAX))
    }
}

/// The differences between the primary datacenter and a replica.
#[derive(Debug, Serialize, Deserialize)]
pub struct AclUpdate {
    /// The version of the primary datacenter's objects.
    pub version: AclVersion,
    /// The bucket to continue from, if the update is incomplete.
    pub next: Option<u16>,
    /// The cluster that first created the objects.
    pub origin: ClusterId,
    differing: Vec<AclBucket>,
}

impl AclUpdate {
    /// Returns the changes to apply locally, one proposal each, in order.
    pub fn changes(&self, local: &AclTable, now: Timestamp) -> Vec<AclChange> {
        acl_digests::changes_to_copy(&self.differing, local, now)
    }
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
    own: DatacenterName,
    /// The primary datacenter, until a promotion overrides it.
    pub(crate) configured_primary: DatacenterName,
    /// Records the admission of datacenters that present a replication token.
    pub(crate) admission_writer: Option<Arc<dyn AdmissionWriter>>,
    authorizer: Arc<dyn Authorizer>,
    catalog: Arc<dyn Catalog>,
    acl_stamps: AclStampCache,
}

impl AclSource {
    /// Creates the source of a datacenter that is its own primary.
    pub(crate) fn new(own: DatacenterName, authorizer: Arc<dyn Authorizer>, catalog: Arc<dyn Catalog>) -> Self {
        let configured_primary = own.clone();
        Self {
            own,
            configured_primary,
            admission_writer: None,
            authorizer,
            catalog,
            acl_stamps: AclStampCache::default(),
        }
    }

    fn has_access_control(&self) -> bool {
        self.authorizer.default_policy().is_some()
    }

    /// Returns the stamp of the current ACLs, or `None` if they are disabled or have not been replicated yet.
    pub(crate) async fn acl_stamp(&self) -> Result<Option<AclStamp>, ForwardError> {
        let log = self.catalog.cached(&Topic::Acl, &Authority::Unrestricted).ok_or(ForwardError::Unreachable)?;
        let version = match *log.federation().primary(&self.configured_primary) == self.own {
            true => Some(log.acl_version_as_primary(&self.own)),
            false => log.federation().acl_version().cloned(),
        };
        let Some(version) = version.filter(|_| self.has_access_control()) else { return Ok(None) };
        self.acl_stamps.stamp(log, version).await.map(Some).ok_or(ForwardError::Unreachable)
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
                let version = state.acl_version_as_primary(own);
                let comparing = tokio::task::spawn_blocking(move || compare(&request, state.acl(), origin, version));
                result_response(Ok(comparing.await.map_err(|_| ForwardError::Unreachable)?))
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
        let topic = Topic::Acl;
        let everything = Authority::unrestricted();
        let mut read = self.catalog.read(&topic, ReadConsistency::Default, &everything).await;
        let mut may_wait = request.may_wait();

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

            if !std::mem::take(&mut may_wait) || state.index_of(&topic) > request.known {
                return Ok(Ok((state, origin)));
            }
            drop(state);
            let wait = Duration::from_millis(request.wait_ms).min(WAIT_MAX);
            read = self.catalog.wait_for_current(&topic, request.known, wait, &everything).await;
        }
    }

    /// Returns the origin of the ACLs, or the reason why this datacenter does not serve them.
    fn check_serves_replication(&self, state: &State) -> Result<ClusterId, ForwardError> {
        let own = &self.own;
        let primary = state.federation().primary(&self.configured_primary);
        if primary != own {
            let text =
                format!("datacenter {own} replicates ACLs from {primary}: set primary_datacenter to that datacenter");
            return Err(forbidden(text));
        }
        // An empty replica would lock out all clients, and one without an origin could be erased by a rebuilt primary.
        let origin = state.federation().acl_origin().filter(|_| state.acl().policy(&GLOBAL_MANAGEMENT).is_some());
        origin.cloned().ok_or_else(|| {
            let text = format!("datacenter {own} is still initializing its ACLs");
            ForwardError::refused(StatusCode::SERVICE_UNAVAILABLE, text)
        })
    }
}

fn compare(request: &AclCopyRequest, acl: &AclTable, origin: ClusterId, version: AclVersion) -> AclUpdate {
    if version.index == request.known || request.first == NO_BUCKET {
        return AclUpdate { version, next: None, origin, differing: Vec::new() };
    }
    let (differing, next) =
        AclDigests::new(acl).differing_buckets(&request.digests, request.first, acl, OBJECT_BYTES_MAX);
    AclUpdate { version, next, origin, differing }
}
