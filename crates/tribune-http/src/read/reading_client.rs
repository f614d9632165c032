//! Identifies the client of a read, so that operators can see whether a service is still being queried.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::SystemTime;

use http::header::USER_AGENT;
use http::{Extensions, HeaderMap, HeaderValue};
use tribune_core::FoldedName;
use tribune_net::ClientAddress;

use crate::service_clients::{ServiceClient, ServiceClients};

/// A client's address and `User-Agent`; `None` for this agent's own requests.
pub(crate) struct ReadingClient(Option<(IpAddr, Option<HeaderValue>)>);

impl ReadingClient {
    /// Identifies the client from a request's extensions and headers.
    pub(crate) fn of(extensions: &Extensions, headers: &HeaderMap) -> Self {
        let address = extensions.get::<ClientAddress>();
        Self(address.map(|client| (client.0, headers.get(USER_AGENT).cloned())))
    }

    /// Counts a request of this client for a service.
    pub(crate) fn note_request(&self, clients: &ServiceClients, service: &FoldedName) -> Option<Arc<ServiceClient>> {
        let (address, program) = self.0.as_ref()?;
        let program = program.as_ref().and_then(|program| program.to_str().ok()?.split(' ').next()).unwrap_or_default();
        clients.record(service, *address, program, 1, SystemTime::now().into())
    }
}
