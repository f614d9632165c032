//! Who sends a read, for people who want to know whether anybody still asks for a service.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::SystemTime;

use http::header::USER_AGENT;
use http::{Extensions, HeaderMap, HeaderValue};
use tribune_core::Timestamp;
use tribune_net::ClientAddress;
use tribune_raft::{AskedService, ServiceClient};

/// The address of a client and what it calls itself; nothing for the requests of this agent.
pub(crate) struct ReadingClient(Option<(IpAddr, Option<HeaderValue>)>);

impl ReadingClient {
    /// The client of a request with these parts.
    pub(crate) fn of(extensions: &Extensions, headers: &HeaderMap) -> Self {
        let address = extensions.get::<ClientAddress>();
        Self(address.map(|client| (client.0, headers.get(USER_AGENT).cloned())))
    }

    /// Has it counted that it asks for a service, which `find` gives for the time of the request.
    pub(crate) fn note_request(
        &self,
        find: impl FnOnce(Timestamp) -> Option<Arc<AskedService>>,
    ) -> Option<Arc<ServiceClient>> {
        let (address, program) = self.0.as_ref()?;
        let program = program.as_ref().and_then(|program| program.to_str().ok()?.split(' ').next()).unwrap_or_default();
        let now = SystemTime::now().into();
        find(now)?.note_requests((*address, program), 1, now)
    }
}
