//! Serves a request other than discovery whose token was withheld. It can do what the anonymous token can. Where that
//! falls short, the client is told why its token did not count, instead of getting an empty result.
//!
//! The decision depends only on the anonymous token's rules and on what it sees, so it reveals nothing that is hidden.

use axum::body::{Body, HttpBody, to_bytes};
use axum::response::Response;
use http::{Method, StatusCode};
use tribune_api::convert::decode_transaction;
use tribune_api::routes::{BodyClass, ResponseFilter};
use tribune_core::acl::{Access, PermissionDenied, Resource, Rights};
use tribune_core::{CatalogOp, DatacenterName, KvRead, TxnOp};
use tribune_rpc::ForwardError;
use tribune_rpc::forward::request::ForwardedRequest;
use tribune_rpc::forward::target::RequestTarget;

use crate::withheld_token::WithheldToken;

/// Maximum size of a body that is examined. Denials and empty lists are shorter.
const EXAMINED_BYTES_MAX: usize = 64 << 10;

/// One request that is served as anonymous although its client has a token.
pub(super) struct AnonymousFallback<'a> {
    /// The rights of the anonymous token.
    pub(super) rights: &'a Rights,
    pub(super) withheld: &'a WithheldToken,
    /// Whether the client has asked for that.
    pub(super) is_requested: bool,
    pub(super) origin: &'a DatacenterName,
    pub(super) own: &'a DatacenterName,
}

/// How much of what a request lists the anonymous token may read.
#[derive(Clone, Copy, PartialEq, Eq)]
enum VisibleShare {
    Nothing,
    Part,
    All,
}

impl AnonymousFallback<'_> {
    pub(super) async fn handle<F: Future<Output = Result<Response, ForwardError>>>(
        &self,
        forwarded: ForwardedRequest,
        serve: impl FnOnce(ForwardedRequest) -> F,
    ) -> Result<Response, ForwardError> {
        let share = self.visible_share(&forwarded);
        if share == VisibleShare::Nothing {
            return Err(self.denial());
        }
        let is_partial_list = share == VisibleShare::Part && forwarded.method == Method::GET;
        let response = serve(forwarded).await?;
        let status = response.status();
        // A transaction reports a denial as a conflict.
        let may_be_denial = matches!(status, StatusCode::FORBIDDEN | StatusCode::CONFLICT);
        let is_short = response.body().size_hint().exact().is_some_and(|bytes| bytes <= EXAMINED_BYTES_MAX as u64);
        if !(is_short && (may_be_denial || is_partial_list)) {
            return Ok(response);
        }

        let (head, body) = response.into_parts();
        // A body of known length is already in memory, so this cannot fail.
        let body = to_bytes(body, EXAMINED_BYTES_MAX).await.unwrap_or_default();
        let is_misleading = if may_be_denial {
            // The denial may come from the leader or the primary, so only its text identifies it.
            String::from_utf8_lossy(&body).contains(PermissionDenied::OF_ANONYMOUS)
        } else {
            status == StatusCode::NOT_FOUND || matches!(body.trim_ascii(), b"[]" | b"null")
        };
        if is_misleading {
            return Err(self.denial());
        }
        Ok(Response::from_parts(head, Body::from(body)))
    }

    fn visible_share(&self, forwarded: &ForwardedRequest) -> VisibleShare {
        let RequestTarget::Api(path) = &forwarded.target else { return VisibleShare::All };
        if path.route().body == BodyClass::Transaction {
            // Its handler rejects one that is invalid or too large.
            let Ok(Ok(transaction)) = decode_transaction(&forwarded.body, usize::MAX) else { return VisibleShare::All };
            // A transaction is all or nothing, and cannot be refused once its writes have been applied.
            let is_complete = transaction.0.iter().all(|operation| self.sees_result_of(operation));
            return if is_complete { VisibleShare::All } else { VisibleShare::Nothing };
        }
        if forwarded.method != Method::GET {
            return VisibleShare::All;
        }
        match path.route().filter {
            ResponseFilter::ByResource(resource) => self.share_below(resource, ""),
            ResponseFilter::KeyPrefix if forwarded.query.has_flag("keys") || forwarded.query.has_flag("recurse") => {
                self.share_below(Resource::Key, &path.rest())
            }
            ResponseFilter::ConfigKind
                if path.rest().starts_with("exported-services")
                    && !self.rights.allows(Resource::Mesh, "", Access::Read) =>
            {
                VisibleShare::Nothing
            }
            // The read of one rule reports its denial.
            ResponseFilter::ConfigKind if path.rest().trim_end_matches('/') == "service-traffic" => {
                self.share_below(Resource::Service, "")
            }
            _ => VisibleShare::All,
        }
    }

    /// Returns `false` for a read whose result ACLs may silently omit. Other operations report their denial.
    fn sees_result_of(&self, operation: &TxnOp) -> bool {
        let reads = |resource: Resource, name: &str| self.rights.allows(resource, name, Access::Read);
        match operation {
            TxnOp::KvRead(KvRead::Get(key) | KvRead::GetOrEmpty(key)) => reads(Resource::Key, key.as_str()),
            TxnOp::KvRead(KvRead::GetTree(prefix)) => self.rights.reads_all_below(Resource::Key, prefix),
            TxnOp::Node(CatalogOp::Get(node)) if node.id.is_empty() => reads(Resource::Node, node.name.as_str()),
            // An ID does not tell the name of its node or service.
            TxnOp::Node(CatalogOp::Get(_)) => self.rights.reads_all_below(Resource::Node, ""),
            TxnOp::Service(node, CatalogOp::Get(_)) | TxnOp::Check(node, CatalogOp::Get(_)) => {
                reads(Resource::Node, node.as_str()) && self.rights.reads_all_below(Resource::Service, "")
            }
            TxnOp::Kv(_) | TxnOp::KvRead(_) | TxnOp::Node(_) | TxnOp::Service(..) | TxnOp::Check(..) => true,
        }
    }

    fn share_below(&self, resource: Resource, prefix: &str) -> VisibleShare {
        if self.rights.reads_all_below(resource, prefix) {
            VisibleShare::All
        } else if self.rights.reads_any_below(resource, prefix) {
            VisibleShare::Part
        } else {
            VisibleShare::Nothing
        }
    }

    fn denial(&self) -> ForwardError {
        let Self { origin, own, .. } = self;
        let reason = if self.withheld.is_distrusted {
            format!("the token was not sent to {own}, which {origin} does not trust; use one of the agents of {own}")
        } else if self.is_requested {
            format!("this needs a token in {own}, and the request has kept it in {origin}")
        } else {
            format!(
                "the token is local to {origin}, and can only discover services in {own}; use a global token for this \
                 request, or run it on a server of {own}"
            )
        };
        ForwardError::Denied(format!("Permission denied: {reason}"))
    }
}
