//! Lets the web UI ask this agent's DNS server what it answers.

use std::sync::Arc;

use futures::FutureExt as _;
use tribune_core::dns::{
    DnsQuestion, DomainName, ExtendedDnsError, RecordBundle, RecordData, RecordType, ResponseCode,
};
use tribune_core::lookup::Resolver;
use tribune_dns::{DnsPreview, DnsSources};
use tribune_rpc::InspectingResolver;
use tribune_ui::{AgentDns, SrvAnswer, SrvAnswerRecord, SrvStatus};

use super::{RunningNode, RunningRole};
use crate::runtimes::run_on;

impl RunningNode {
    /// Returns `None` if this agent has no plain DNS port.
    pub(super) fn dns_for_ui(&self) -> Option<AgentDns> {
        let address = *self.parts.served.dns.first()?;
        let role = &self.parts.role;
        // Looking at a service is no use of it, neither here nor in another datacenter.
        let remote: Arc<dyn Resolver> = match role {
            RunningRole::Server(..) => Arc::new(self.server_resolver().for_inspection()),
            RunningRole::Client(uplink) => Arc::new(InspectingResolver(uplink.catalog())),
        };
        let has_whole_catalog = matches!(role, RunningRole::Server(..));
        let sources = DnsSources { catalog: role.dns_catalog(), has_whole_catalog, remote, on_service_query: None };
        let config = self.parts.dns_config.clone();
        let runtime = self.parts.request_runtime.clone();

        let resolve = move |name: &str| {
            let question = DomainName::parse(name).map(|name| DnsQuestion { name, record_type: RecordType::SRV });
            let preview = question.map(|question| DnsPreview::resolve(sources.clone(), config.clone(), question));
            let runtime = runtime.clone();
            // A lookup can start a task that refreshes a cache for clients, which must not run on the thread for pages.
            async move { to_answer(run_on(&runtime, preview?).await?) }.boxed()
        };
        Some(AgentDns { address, resolve: Arc::new(resolve) })
    }
}

fn to_answer(DnsPreview { draft, service, source }: DnsPreview) -> Option<SrvAnswer> {
    let status = match draft.code {
        ResponseCode::NoError => SrvStatus::NoError,
        ResponseCode::NxDomain => SrvStatus::NxDomain,
        ResponseCode::ServFail if draft.extended_error == Some(ExtendedDnsError::Prohibited) => SrvStatus::Prohibited,
        ResponseCode::ServFail => SrvStatus::ServFail,
        // A name in the zone gets no other code.
        _ => return None,
    };
    Some(SrvAnswer {
        status,
        service: service.map(|name| name.as_str().to_owned()),
        source: source.map(|name| name.to_string()),
        is_stale: draft.extended_error == Some(ExtendedDnsError::StaleAnswer),
        records: draft.sets.into_iter().flatten().filter_map(to_record).collect(),
    })
}

fn to_record(RecordBundle { answer, instance, .. }: RecordBundle) -> Option<SrvAnswerRecord> {
    let RecordData::Srv { priority, weight, port, target } = answer.data else { return None };
    let instance = instance?;
    Some(SrvAnswerRecord {
        priority,
        target: target.to_string(),
        port,
        weight,
        ttl: answer.ttl,
        node: instance.node.as_str().to_owned(),
        instance: instance.id.as_str().to_owned(),
    })
}
