//! Serves `/rpc/clients`: a client agent's report of the service lookups that it has received.
//!
//! The counts are informational, and a server cannot verify them. It accepts them from any node of the datacenter.

use std::net::IpAddr;
use std::sync::Arc;

use http::Response;
use tribune_api::caller_record::{CallerPage, CallerReceipt};
use tribune_core::acl::{Access, Resource};
use tribune_core::{Authority, FoldedName, NodeName};
use tribune_rpc::calls::{ClientReport, REPORTED_CLIENTS_MAX, decode_message, encode_message};
use tribune_rpc::forward::error::ForwardError;
use tribune_rpc::forward::response_body::RemoteBody;

use super::RpcService;
use crate::response::bounded_response;

/// A callback that receives a service, the address and program of a client, and the number of its lookups.
pub type ServiceClientObserver = Arc<dyn Fn(&FoldedName, IpAddr, &str, u32) + Send + Sync>;

/// A callback that merges a page of a node's record of callers. It returns `None` if this server cannot keep it yet.
pub type CallerPageReceiver = Arc<dyn Fn(&NodeName, CallerPage) -> Option<CallerReceipt> + Send + Sync>;

impl RpcService {
    /// Sets the callback for the records of client agents.
    #[must_use]
    pub fn with_caller_receiver(self, receiver: CallerPageReceiver) -> Self {
        Self { caller_receiver: receiver, ..self }
    }

    /// Sets the callback for the lookups that other datacenters and agents of version 0.1 have answered from caches.
    #[must_use]
    pub fn with_client_observer(self, observer: ServiceClientObserver) -> Self {
        Self { client_observer: observer, ..self }
    }

    /// Returns the callback that [`RpcService::with_client_observer`] has set.
    pub fn client_observer(&self) -> &ServiceClientObserver {
        &self.client_observer
    }

    /// Requires `node:write` on the reporting node, which its agent token has.
    pub(super) fn handle_client_report(
        &self,
        body: &[u8],
        caller: &Authority,
    ) -> Result<Response<RemoteBody>, ForwardError> {
        let report: ClientReport = decode_message(body)?;
        let permitted = caller.require(Resource::Node, report.node.as_str(), Access::Write);
        permitted.map_err(|denied| ForwardError::Denied(denied.to_string()))?;
        if let Some(tokens) = report.tokens {
            return self.handle_host_tokens(&report.node, tokens);
        }
        if let Some(page) = report.page {
            return bounded_response(encode_message(&(self.caller_receiver)(&report.node, page))?);
        }
        // Version 0.1 sends no page. This goes when support for it ends.
        for (client, count) in report.counts.iter().take(REPORTED_CLIENTS_MAX) {
            if client.program.bytes().all(|byte| byte.is_ascii_graphic()) {
                let service = FoldedName::new(client.service.as_str());
                (self.client_observer)(&service, client.address, &client.program, *count);
            }
        }
        bounded_response(encode_message(&())?)
    }
}
