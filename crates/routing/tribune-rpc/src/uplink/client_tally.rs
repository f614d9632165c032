//! Counts the service lookups that a client agent answers from its caches, which no server sees, and reports them.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr};

use foldhash::fast::RandomState;
use futures::future::BoxFuture;
use http::header::USER_AGENT;
use parking_lot::Mutex;
use tribune_api::clients::program_of_user_agent;
use tribune_core::{Authority, FoldedName, NAME_BYTES_MAX};

use super::Uplink;
use crate::calls::{ClientReport, NodeCall, REPORTED_CLIENTS_MAX, ReportedClient, encode_message, send_call};
use crate::forward::error::ForwardError;
use crate::forward::request::{ForwardedRequest, HoldPolicy, RequestKind};
use crate::forward::target::RequestTarget;

/// The lookups since the last report.
#[derive(Default)]
pub(super) struct ClientTally(Mutex<HashMap<ReportedClient, u32, RandomState>>);

impl ClientTally {
    /// Adds lookups. Drops those of a new client once a report is full.
    pub(super) fn add(&self, client: ReportedClient, count: u32) {
        let mut counts = self.0.lock();
        if let Some(known) = counts.get_mut(&client) {
            *known = known.saturating_add(count);
        } else if counts.len() < REPORTED_CLIENTS_MAX && client.service.as_str().len() <= NAME_BYTES_MAX {
            counts.insert(client, count);
        }
    }

    /// Takes the counts. Loopback addresses, which identify nobody on a server, become `own_address`.
    fn take(&self, own_address: IpAddr) -> Vec<(ReportedClient, u32)> {
        let mut counts = Vec::from_iter(std::mem::take(&mut *self.0.lock()));
        for (client, _) in &mut counts {
            if client.address.to_canonical().is_loopback() {
                client.address = own_address;
            }
        }
        counts
    }
}

impl Uplink {
    /// Counts lookups of a local service for the next report.
    pub fn count_lookups(&self, service: &FoldedName, address: IpAddr, program: &str, count: u32) {
        self.tally.add(ReportedClient { service: service.clone(), address, program: program.into() }, count);
    }

    /// Sends the lookups since the last call to a server, if there are any. They are dropped if that fails.
    pub fn report_lookups<'a>(
        &'a self,
        own_address: IpAddr,
        authority: &'a Authority,
    ) -> BoxFuture<'a, Result<(), ForwardError>> {
        Box::pin(async move {
            let report = ClientReport { node: self.node.clone(), counts: self.tally.take(own_address) };
            if report.counts.is_empty() {
                return Ok(());
            }
            // A write is never hedged, so nothing is counted twice.
            let call =
                ForwardedRequest::node_call(NodeCall::ReportClients, encode_message(&report)?, RequestKind::Write);
            let call = ForwardedRequest { hold: HoldPolicy::Never, ..call.on_authority_of(authority) };
            send_call::<()>(&*self.transport, &self.transport.own, call).await.map(drop)
        })
    }
}

/// Returns the client of a `?cached` read of a service. It has this host's address, as it has on a server when the
/// request is forwarded.
pub(super) fn client_of_cached_read(request: &ForwardedRequest) -> Option<ReportedClient> {
    let RequestTarget::Api(path) = &request.target else { return None };
    if !path.route().lists_instances() || !request.query.has_flag("cached") {
        return None;
    }
    let program = program_of_user_agent(request.headers.get(USER_AGENT).and_then(|value| value.to_str().ok()))?;
    let service = FoldedName::new(&path.rest());
    Some(ReportedClient { service, address: Ipv4Addr::LOCALHOST.into(), program: program.into() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_tally_keeps_counting_known_clients() {
        let tally = ClientTally::default();
        let own = IpAddr::from([10, 0, 0, 1]);
        let client = |number: usize, address: &str| ReportedClient {
            service: FoldedName::new(&number.to_string()),
            address: address.parse().unwrap(),
            program: "DNS".into(),
        };
        tally.add(client(0, "::ffff:127.0.0.1"), 1);
        (1..2 * REPORTED_CLIENTS_MAX).for_each(|number| tally.add(client(number, "10.0.0.2"), 1));
        tally.add(client(0, "::ffff:127.0.0.1"), 2);
        let counts = tally.take(own);
        assert_eq!(counts.len(), REPORTED_CLIENTS_MAX);
        assert!(counts.contains(&(client(0, "10.0.0.1"), 3)) && counts.contains(&(client(1, "10.0.0.2"), 1)));
        assert!(tally.take(own).is_empty());
    }
}
