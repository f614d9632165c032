//! Lets the web UI ask this agent's DNS server what it answers.

use std::net::SocketAddr;
use std::sync::Arc;

use futures::FutureExt as _;
use tokio::runtime::Handle;
use tribune_core::dns::{
    DnsQuestion, DomainName, ExtendedDnsError, RecordBundle, RecordData, RecordType, ResponseCode,
};
use tribune_dns::{DnsPreview, DnsSources, LiveDnsConfig};
use tribune_ui::{AgentDns, SrvAnswer, SrvAnswerRecord, SrvStatus};

use crate::runtimes::run_on;

/// Returns the DNS server at `address` as the web UI sees it. `runtime` is the one that serves clients.
pub(crate) fn dns_for_ui(address: SocketAddr, sources: DnsSources, config: LiveDnsConfig, runtime: Handle) -> AgentDns {
    let resolve = move |name: &str| {
        let question = DomainName::parse(name).map(|name| DnsQuestion { name, record_type: RecordType::SRV });
        let preview = question.map(|question| DnsPreview::resolve(sources.clone(), config.clone(), question));
        let runtime = runtime.clone();
        // A lookup can start a task that refreshes a cache for clients, which must not run on the thread for pages.
        async move { to_answer(run_on(&runtime, preview?).await?) }.boxed()
    };
    AgentDns { address, resolve: Arc::new(resolve) }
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
