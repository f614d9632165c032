//! Answers questions about tokens from the record and the state, and asks the other datacenters.

use std::time::Duration;

use futures::future::join_all;
use tokio::time::timeout;
use tribune_api::acl::{SiteUsage, StrandedInstance, TokenDependent, UsageQuery};
use tribune_core::acl::{AclToken, DefaultPolicy, HeldToken, TokenSecret, UNKNOWN_TOKENS_POLICY};
use tribune_core::federation::{DatacenterTrust, FederationStatus, LinkState};
use tribune_core::state::NodeView;
use tribune_core::{Authority, DatacenterName, State, Timestamp};
use tribune_gossip::MemberStatus;
use tribune_rpc::calls::{TokenUsageRequest, call_server};
use tribune_rpc::forward::fetcher::DatacenterTransport;

use super::record::{UsageRecord, UsageSubject};
use super::{TokenUsage, now};

/// Time that another datacenter gets. It first waits for its own servers.
const DATACENTER_TIMEOUT: Duration = Duration::from_secs(5);

impl TokenUsage {
    /// Answers a query for this datacenter, about the tokens that are `shown`.
    pub(crate) async fn list(&self, query: &UsageQuery, shown: fn(&AclToken) -> bool) -> SiteUsage {
        let silent = self.read_other_servers().await;
        self.sweep();
        let own = &self.server.datacenter;
        let state = self.server.replica.state();
        let members = self.server.pool.members();
        let record = self.record.lock();

        // A restore can bring back tokens whose rows have been removed.
        let restored = Timestamp(state.restored().seconds.saturating_mul(1000));
        let mut usage = SiteUsage { counted_since: record.counted_since().max(restored), ..SiteUsage::default() };
        usage.gaps = silent.iter().map(|server| format!("server {server} of {own} did not respond")).collect();
        for row in record.rows() {
            if let UsageSubject::Token(accessor) = &row.subject
                && query.wants_time(accessor)
                && state.acl().token(accessor).is_some_and(shown)
            {
                usage.last_used.insert(accessor.clone(), row.time);
            }
        }
        if *query != UsageQuery::Times {
            let is_wanted = |token: &&AclToken| shown(token) && query.wants_dependents(&token.accessor);
            usage.dependents = find_dependents(&record, &state, own, is_wanted);
            let unreported = members.iter().filter(|it| it.status != MemberStatus::Left && !record.has_host(&it.name));
            usage.unreported = unreported.map(|member| format!("{} in {own}", member.name)).collect();
        }
        usage
    }

    /// Returns the instances whose token is gone, sorted.
    pub(crate) async fn list_stranded(&self) -> Vec<StrandedInstance> {
        if self.find_stranded().is_empty() {
            return Vec::new();
        }
        // Their hosts may have reported new tokens to another server.
        self.read_other_servers().await;
        self.find_stranded()
    }

    fn find_stranded(&self) -> Vec<StrandedInstance> {
        let state = self.server.replica.state();
        let now = now();
        let ignores_unknown = self.authorizer.default_policy() == Some(DefaultPolicy::Allow)
            && state.acl().policy(&UNKNOWN_TOKENS_POLICY).is_some();
        let mut stranded = Vec::new();
        let record = self.record.lock();
        for (node, held) in held_tokens(&record, &state) {
            if state.acl().token_by_hash(&held.secret).map_or(ignores_unknown, |token| token.is_valid(now)) {
                continue;
            }
            for instance in held.instances.iter().filter_map(|id| node.instance(id)) {
                stranded.push(StrandedInstance {
                    service: instance.service.value.name.to_string(),
                    node: node.name().to_string(),
                    service_id: instance.service.value.id.to_string(),
                });
            }
        }
        stranded.sort();
        stranded.dedup();
        stranded
    }
}

/// Returns each token that a host has reported, with that host's node.
fn held_tokens<'a>(record: &'a UsageRecord, state: &'a State) -> Vec<(NodeView<'a>, &'a HeldToken)> {
    let mut found = Vec::new();
    for row in record.rows() {
        if let (UsageSubject::Host(name), Some(held)) = (&row.subject, &row.held)
            && let Some(node) = state.view(&Authority::Unrestricted).node(name.as_str())
        {
            found.extend(held.tokens.iter().map(|token| (node, token)));
        }
    }
    found
}

fn find_dependents(
    record: &UsageRecord,
    state: &State,
    own: &DatacenterName,
    is_wanted: impl Fn(&&AclToken) -> bool,
) -> Vec<TokenDependent> {
    let acl = state.acl();
    let mut dependents = Vec::new();
    let mut add = |token: &AclToken, kind: &str, name: &str, node: &str| {
        dependents.push(TokenDependent {
            datacenter: own.to_string(),
            kind: kind.to_owned(),
            name: name.to_owned(),
            node: node.to_owned(),
            accessor_id: token.accessor.to_string(),
        });
    };
    for (node, held) in held_tokens(record, state) {
        let Some(token) = acl.token_by_hash(&held.secret).filter(&is_wanted) else { continue };
        for instance in &held.instances {
            add(token, "instance", instance, node.name().as_str());
        }
        for setting in &held.settings {
            add(token, "agent", setting, node.name().as_str());
        }
    }
    for query in state.prepared_queries().map(|stored| &stored.value) {
        if let Some(token) = acl.token_by_secret(&TokenSecret::new(query.token.clone())).filter(&is_wanted) {
            add(token, "query", if query.name.is_empty() { &query.id } else { &query.name }, "");
        }
    }
    // Every datacenter has all admissions, and each names only its own.
    let replication_token = acl.admission(own).and_then(|admission| acl.token(admission.token.as_ref()?));
    if let Some(token) = replication_token.filter(&is_wanted) {
        add(token, "replication", own.as_str(), "");
    }
    dependents
}

/// Returns what each other datacenter in `status` knows about global tokens, or why it has not told.
pub(crate) async fn ask_other_datacenters(
    transport: Option<&dyn DatacenterTransport>,
    status: &FederationStatus,
    query: &UsageQuery,
) -> Vec<SiteUsage> {
    let mut asked = Vec::new();
    let mut parts = Vec::new();
    // A removed datacenter has no servers.
    for other in status.datacenters.iter().filter(|it| it.state != LinkState::Local && !it.entry.servers.is_empty()) {
        let name = &other.entry.name;
        if other.trust != DatacenterTrust::Trusted {
            parts.push(SiteUsage::unanswered(format!("{name} is {}, so it was not asked", other.trust)));
        } else if let Some(transport) = transport
            && other.state.is_reachable()
        {
            asked.push(ask_datacenter(transport, name, query));
        } else {
            parts.push(SiteUsage::unanswered(format!("{name} is unreachable")));
        }
    }
    parts.extend(status.consul_datacenters.iter().map(|name| SiteUsage::unanswered(format!("{name} runs Consul"))));
    parts.extend(join_all(asked).await);
    parts
}

async fn ask_datacenter(transport: &dyn DatacenterTransport, name: &DatacenterName, query: &UsageQuery) -> SiteUsage {
    let request = TokenUsageRequest { query: query.clone() };
    match timeout(DATACENTER_TIMEOUT, call_server(transport, name, &request, &Authority::Unrestricted)).await {
        Ok(Ok((usage, _))) => usage,
        Ok(Err(error)) => SiteUsage::unanswered(format!("{name} could not be asked ({error})")),
        Err(_) => SiteUsage::unanswered(format!("{name} did not respond")),
    }
}
