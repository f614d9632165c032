//! Identifies the client of a read, so that operators can see whether a service is still being queried.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::SystemTime;

use http::header::USER_AGENT;
use http::{Extensions, HeaderMap, HeaderValue};
use tribune_api::clients::program_of_user_agent;
use tribune_core::FoldedName;
use tribune_net::ClientAddress;

use crate::service_clients::{ServiceClient, ServiceClients};

/// A client's address and `User-Agent`. `None` for this agent's own requests, unless they name a program.
pub(crate) struct ReadingClient(Option<(IpAddr, Option<HeaderValue>)>);

impl ReadingClient {
    /// Identifies the client from a request's extensions and headers.
    pub(crate) fn of(extensions: &Extensions, headers: &HeaderMap) -> Self {
        let user_agent = headers.get(USER_AGENT).cloned();
        let in_process = user_agent.is_some().then_some(Ipv4Addr::LOCALHOST.into());
        let address = extensions.get::<ClientAddress>().map(|client| client.0).or(in_process);
        Self(address.map(|address| (address, user_agent)))
    }

    /// Returns whether the client is the web UI, which inspects services without using them.
    pub(crate) fn is_web_ui(&self) -> bool {
        let user_agent = self.0.as_ref().and_then(|(_, user_agent)| user_agent.as_ref()?.to_str().ok());
        program_of_user_agent(user_agent).is_none()
    }

    /// Counts a request of this client for a service.
    pub(crate) fn note_request(&self, clients: &ServiceClients, service: &FoldedName) -> Option<Arc<ServiceClient>> {
        let (address, user_agent) = self.0.as_ref()?;
        let program = program_of_user_agent(user_agent.as_ref().and_then(|value| value.to_str().ok()))?;
        clients.record(service, *address, program, 1, SystemTime::now().into())
    }
}
