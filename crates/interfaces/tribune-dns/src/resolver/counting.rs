//! Reports the services that queries look up, for the record of callers. A query counts whether or not it gets an
//! answer, because its client depends on the name either way.

use std::net::IpAddr;

use smol_str::SmolStr;
use tribune_core::Topic;
use tribune_core::config_entry::SERVER_SERVICE;
use tribune_core::dns::{DnsQuestion, DnsSubject, DraftDependencies, RemoteDnsTarget, Zone, service_use};
use tribune_core::federation::FederatedRecords;
use tribune_core::lookup::{ServiceUse, UseRoute};

use super::{DnsQueryScope, DnsResolver};
use crate::cache::DnsCacheEntry;

impl DnsResolver {
    pub(super) fn count_use(&self, used: ServiceUse<&str>, client: IpAddr, count: u32) {
        if let Some(observe) = &self.sources.on_service_query {
            observe(used, client, count);
        }
    }

    /// Counts a query from its name alone.
    pub(super) fn count_question(&self, question: &DnsQuestion, zone: &Zone, client: IpAddr) {
        if let Some(used) = service_use(question, zone) {
            self.count_use(used.as_ref(), client, 1);
        }
    }

    /// Counts a query that a cached answer serves. Such queries are reported in batches.
    pub(super) fn count_cache_hit(&self, cached: &mut DnsCacheEntry, scope: &DnsQueryScope<'_>) {
        let client = scope.query.client();
        let Some(count) = cached.count_question(client, scope.context.now) else { return };
        for used in &cached.uses {
            self.count_use(used.as_ref(), client, count);
        }
    }

    /// Counts a query for a service that the local state cannot answer alone.
    pub(super) fn count_remote_service(&self, target: &RemoteDnsTarget, client: IpAddr) {
        let (name, scope) = match target {
            RemoteDnsTarget::Search(search) => (search.service.as_str(), search.scope.label()),
            // A question for the servers also finds out whether a name is that of a datacenter.
            RemoteDnsTarget::Datacenter { datacenter, subject: DnsSubject::Service { name, .. } }
                if name != SERVER_SERVICE =>
            {
                (name.as_str(), datacenter.as_str())
            }
            RemoteDnsTarget::Datacenter { .. } => return,
        };
        self.count_use(ServiceUse { name, route: UseRoute::Name, scope }, client, 1);
    }

    /// Counts a query that executes a prepared query, for the service in its result if it has one.
    pub(super) fn count_executed_query(
        &self,
        target: &RemoteDnsTarget,
        records: Option<&FederatedRecords>,
        zone: &Zone,
        client: IpAddr,
    ) {
        let RemoteDnsTarget::Datacenter { datacenter, subject: DnsSubject::Query(name) } = target else { return };
        let scope = if *datacenter == zone.datacenter { "" } else { datacenter.as_str() };
        let used = match records.and_then(|records| records.parts.first()?.query.as_ref()) {
            Some(query) => ServiceUse { name: query.service.service.as_str(), route: UseRoute::Query, scope },
            None => ServiceUse { name: name.as_str(), route: UseRoute::UnresolvedQuery, scope },
        };
        self.count_use(used, client, 1);
    }
}

/// Returns the services that a local answer looks up: that of the question, and those behind its aliases.
pub(super) fn uses_of_answer(
    question: &DnsQuestion,
    zone: &Zone,
    dependencies: &DraftDependencies,
) -> Vec<ServiceUse<SmolStr>> {
    let mut uses = Vec::from_iter(service_use(question, zone));
    let DraftDependencies::Topics(topics) = dependencies else { return uses };
    for (topic, _) in topics {
        let Topic::Service(service) = topic else { continue };
        let name = SmolStr::new(service.as_str());
        if let Some(query) = uses.first_mut().filter(|it| it.route == UseRoute::UnresolvedQuery) {
            query.name = name;
            query.route = UseRoute::Query;
        } else if name != SERVER_SERVICE && uses.iter().all(|known| !known.name.eq_ignore_ascii_case(&name)) {
            uses.push(ServiceUse { name, route: UseRoute::Name, scope: SmolStr::default() });
        }
    }
    uses
}
