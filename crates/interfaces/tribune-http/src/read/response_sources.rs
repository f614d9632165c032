//! Tells a client agent where the instances of a response are from, or which datacenters this server knows nothing of.
//! The agent then keeps its own response in place of an empty one that only shows that ignorance.

use std::time::Duration;

use http::{HeaderMap, HeaderValue};
use tribune_api::headers;
use tribune_core::federation::FederatedRecords;
use tribune_core::{DatacenterName, HealthStatus, Topic};

use crate::read::parsed_read::ParsedRead;

/// The values of [`headers::SOURCES`] and [`headers::COPY_GAP`]. Empty for any other caller than a client agent.
#[derive(Default)]
pub(crate) struct ResponseSources {
    datacenters: Vec<DatacenterName>,
    gap: Option<Duration>,
}

impl ResponseSources {
    pub(crate) fn of(read: &ParsedRead, records: &FederatedRecords, topic: &Topic) -> Self {
        let mut sources = Self::default();
        let (Some(_), Topic::Service(service)) = (read.options.delta_base, topic) else { return sources };
        for part in &records.parts {
            let mut instances = part.state.view(&part.authority).instances(service.as_str());
            if instances.any(|instance| instance.status() != HealthStatus::Critical) {
                sources.datacenters.push(part.datacenter.clone());
            }
        }
        // The agent's instances would have the lowest rank, so any other beats them.
        if sources.datacenters.is_empty()
            && let Some(remote) = read.remote_instances()
        {
            for datacenter in &records.unreachable {
                let gap = remote.gap(datacenter, topic, &read.options.authority);
                if !gap.is_zero() {
                    sources.datacenters.push(datacenter.clone());
                    sources.gap = Some(sources.gap.map_or(gap, |other| other.min(gap)));
                }
            }
        }
        sources
    }

    pub(crate) fn insert_headers(&self, headers: &mut HeaderMap) {
        let names: Vec<&str> = self.datacenters.iter().map(DatacenterName::as_str).collect();
        if !names.is_empty()
            && let Ok(names) = HeaderValue::from_str(&names.join(","))
        {
            headers.insert(headers::SOURCES, names);
        }
        if let Some(gap) = self.gap {
            headers.insert(headers::COPY_GAP, HeaderValue::from(gap.as_secs()));
        }
    }
}
