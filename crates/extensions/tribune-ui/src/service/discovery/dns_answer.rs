//! The answer of the agent's DNS server for a service, and the reason for it.
//!
//! DNS answers with a token of its own. A record is therefore shown only if the API shows its instance to the reader.

use std::collections::HashMap;
use std::time::Duration;

use futures::future::BoxFuture;
use http::StatusCode;
use maud::{Html, html};
use tokio::time::timeout;
use tribune_api::health::HealthEntry;
use tribune_api::traffic::TrafficRuleBody;

use super::DiscoveryPart;
use crate::agent_dns::{SrvAnswer, SrvAnswerRecord, SrvStatus};
use crate::api::{ApiFailure, ApiTarget};
use crate::components::{Condition, grouped};
use crate::freshness::DataFreshness;
use crate::health::HealthEntryExt;
use crate::page_request::PageRequest;

/// Maximum number of records shown.
const RECORDS_MAX: usize = 8;
/// The time that the page waits for DNS, and then for the instances of a failover. Either may need another datacenter.
const ANSWER_WAIT: Duration = Duration::from_secs(1);
/// The wait for DNS on an agent that has lost its servers, where a failure takes up to five seconds.
const OUTAGE_ANSWER_WAIT: Duration = Duration::from_secs(6);

/// An answer, reduced to what the reader may see.
struct VisibleAnswer<'a> {
    request: &'a PageRequest,
    answer: SrvAnswer,
    /// The instances of the page's service in the page's datacenter.
    instances: &'a [HealthEntry],
    /// The other datacenter that the records are from.
    failover: Option<String>,
    /// Whether DNS takes the name for that of another service.
    is_misread: bool,
    has_hidden_records: bool,
    /// Whether a record is of an instance that has just gone out of service.
    has_failed_record: bool,
}

/// Renders the result of `lookup`.
pub(super) async fn render(
    request: &PageRequest,
    lookup: BoxFuture<'static, Option<SrvAnswer>>,
    instances: &[HealthEntry],
    freshness: DataFreshness,
    rule: Option<&TrafficRuleBody>,
) -> DiscoveryPart {
    let wait = if freshness == DataFreshness::NoServers { OUTAGE_ANSWER_WAIT } else { ANSWER_WAIT };
    let answer = match timeout(wait, lookup).await {
        Ok(Some(answer)) => answer,
        Ok(None) => {
            let text = "The answer is unknown: another DNS server gives it.";
            return DiscoveryPart::settled(html! { p.remark { (text) } });
        }
        Err(_) => {
            return DiscoveryPart { markup: html! { p.remark { "DNS has not answered yet." } }, is_pending: true };
        }
    };
    let visible = match VisibleAnswer::load(request, answer, instances).await {
        Ok(visible) => visible,
        Err(failure) => {
            let text = "The answer is not shown, because it is unknown whether your token may read it: ";
            let markup = html! { p.remark { (text) (failure.text) } };
            return DiscoveryPart { markup, is_pending: failure.status.is_server_error() };
        }
    };

    if !visible.may_show_status(freshness).await {
        let text = "The answer is not shown, because your token sees none of the instances that it may be about.";
        return DiscoveryPart::settled(html! { p.remark { (text) } (visible.misreading()) });
    }
    let markup = html! { (visible.render(freshness)) @if let Some(rule) = rule { (visible.steering(rule)) } };
    DiscoveryPart { markup, is_pending: visible.lags_behind() }
}

impl<'a> VisibleAnswer<'a> {
    async fn load(
        request: &'a PageRequest,
        mut answer: SrvAnswer,
        instances: &'a [HealthEntry],
    ) -> Result<Self, ApiFailure> {
        let failover = answer.source.clone().filter(|source| *source != request.api.datacenter);
        let is_misread =
            answer.service.as_ref().is_none_or(|name| name.to_lowercase() != request.name().to_lowercase());
        let others = match &answer.service {
            Some(service) if !answer.records.is_empty() && (is_misread || failover.is_some()) => {
                Some(read_instances(request, failover.as_ref().unwrap_or(&request.api.datacenter), service).await?)
            }
            _ => None,
        };

        let mut conditions = HashMap::new();
        for instance in others.as_deref().unwrap_or(instances) {
            conditions.insert((instance.node.node.as_str(), instance.service.id.as_str()), instance.condition());
        }
        let condition_of = |it: &SrvAnswerRecord| conditions.get(&(it.node.as_str(), it.instance.as_str())).copied();
        let all = answer.records.len();
        answer.records.retain(|record| condition_of(record).is_some());
        answer.records.sort();
        let has_failed_record = answer.records.iter().filter_map(condition_of).any(|it| !is_served(request, it));
        let has_hidden_records = answer.records.len() < all;
        Ok(Self { request, answer, instances, failover, is_misread, has_hidden_records, has_failed_record })
    }

    /// Returns whether the reader may learn the response code, which tells whether the service has a healthy instance.
    async fn may_show_status(&self, freshness: DataFreshness) -> bool {
        let sees_instances = !self.answer.records.is_empty() || (!self.is_misread && !self.instances.is_empty());
        if sees_instances || self.answer.status == SrvStatus::Prohibited {
            return true;
        }
        // In an outage, nobody could say that a permission is missing.
        if !freshness.is_current() {
            return false;
        }
        let api = self.request.own_api();
        let service = self.answer.service.as_deref().unwrap_or(self.request.name());
        !api.is_denied_reading("service", service).await && !api.is_denied_reading("node", "").await
    }

    /// Returns whether the page has instances of a change that the cache of DNS may have yet to receive.
    fn lags_behind(&self) -> bool {
        let has_own_records = self.failover.is_none() && !self.answer.records.is_empty();
        self.has_failed_record || (!self.is_misread && !has_own_records && self.has_usable_instance())
    }

    fn has_usable_instance(&self) -> bool {
        self.instances.iter().any(|instance| is_served(self.request, instance.condition()))
    }

    fn render(&self, freshness: DataFreshness) -> Html {
        let records = &self.answer.records;
        let status = match self.answer.status {
            SrvStatus::NoError => "NOERROR",
            SrvStatus::NxDomain => "NXDOMAIN",
            SrvStatus::ServFail | SrvStatus::Prohibited => "SERVFAIL",
        };

        html! {
            pre.answer {
                (status)
                @if let Some(ttl) = records.iter().map(|record| record.ttl).min() { ", TTL " (ttl) " s" }
                @for record in records.iter().take(RECORDS_MAX) {
                    "\n" (record.priority) " " (record.weight) " " (record.port) " " (record.target)
                }
                @if records.len() > RECORDS_MAX { "\n… and " (grouped(records.len() - RECORDS_MAX)) " more, as far as they fit" }
            }
            @if self.has_hidden_records { p.remark { "Records of instances that are not visible to your token are left out." } }
            (self.misreading())
            @if !records.is_empty() {
                (self.origin(freshness))
            } @else if !self.has_hidden_records && let Some(reason) = self.reason_for_no_records() {
                p.remark { (reason) }
            }
        }
    }

    /// Gives the traffic rule of the page's service as the reason for the records, if they are of its instances.
    fn steering(&self, rule: &TrafficRuleBody) -> Html {
        let records = &self.answer.records;
        html! {
            @if !records.is_empty() && !self.is_misread && self.failover.is_none() {
                p.remark {
                    "The traffic rule " code { (rule.describe_shares()) } " sets these weights. "
                    @if records.iter().any(|record| record.weight == 0) { "Records with weight 0 get no traffic. " }
                    "An address lookup returns the instances of one tag, drawn by its share."
                }
            }
        }
    }

    fn misreading(&self) -> Html {
        html! {
            @if self.is_misread {
                p.notice {
                    "DNS cannot look this service up, because a dot separates a tag from the name of a service."
                    @if let Some(service) = &self.answer.service { " This query is for service " strong { (service) } "." }
                    " Use HTTP or a prepared query, or register it without dots."
                }
            }
        }
    }

    /// Says which datacenter the records are from, and whether they are cached.
    fn origin(&self, freshness: DataFreshness) -> Html {
        let request = self.request;
        let source = self.failover.as_ref().unwrap_or(&request.api.datacenter);
        html! {
            @if let Some(target) = &self.failover {
                p.notice { "DNS fails over to " a href=(request.link_elsewhere(target)) { strong { (target) } } "." }
            }
            @if freshness == DataFreshness::NoServers {
                p.remark { strong { "Cached answer. " } "No server has confirmed these instances, so they may be down." }
            } @else if self.answer.is_stale {
                p.remark { strong { "Cached answer. " } (source) " has not confirmed these instances, so they may be down." }
            } @else if !freshness.is_current() && self.failover.is_none() {
                p.remark { "These are the last known instances, which may be down." }
            }
        }
    }

    fn reason_for_no_records(&self) -> Option<Html> {
        let has_warning = self.instances.iter().any(|instance| instance.condition() == Condition::Warning);
        Some(match self.answer.status {
            SrvStatus::Prohibited => html! {
                "This agent's DNS token may read no services. Give it one that may, with "
                code { "tribune acl set-agent-token dns" } "."
            },
            SrvStatus::ServFail => {
                html! { "DNS cannot get the records from the servers or datacenters that have them." }
            }
            _ if self.is_misread => return None,
            SrvStatus::NoError => html! { "No healthy instance has a valid IP address or host name." },
            SrvStatus::NxDomain if self.has_usable_instance() => html! {
                "DNS sees none of the healthy instances. Check that this agent's DNS token may read this service and "
                "its nodes."
            },
            SrvStatus::NxDomain if has_warning => html! {
                "DNS sees no passing instance, and " code { "dns_config.only_passing" } " excludes those with a warning."
            },
            SrvStatus::NxDomain => html! { "DNS sees no healthy instance." },
        })
    }
}

/// Returns whether DNS serves an instance in this condition.
fn is_served(request: &PageRequest, condition: Condition) -> bool {
    match condition {
        Condition::Passing => true,
        Condition::Warning => !request.site.config.dns_only_passing,
        Condition::Maintenance | Condition::Critical => false,
    }
}

/// Returns the instances of a service that the reader may see in a datacenter.
async fn read_instances(
    request: &PageRequest,
    datacenter: &str,
    service: &str,
) -> Result<Vec<HealthEntry>, ApiFailure> {
    let api = request.api_in(datacenter);
    match api.within(ANSWER_WAIT, api.get(ApiTarget::new("/v1/health/service").segment(service))).await {
        Ok(response) => Ok(response.value),
        Err(failure) if failure.status == StatusCode::FORBIDDEN => Ok(Vec::new()),
        Err(failure) => Err(failure),
    }
}
