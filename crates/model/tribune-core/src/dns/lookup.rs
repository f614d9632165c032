//! Catalog lookups that produce answer drafts.

mod address;
mod instances;

use std::cell::Cell;
use std::collections::BTreeSet;
use std::net::IpAddr;

use smol_str::SmolStr;

use self::address::{RegisteredAddress, parse_ip};
use self::instances::RankingTerms;
use super::answer_draft::{AnswerDraft, DraftDependencies, MessageSection, RecordBundle};
use super::domain_name::DomainName;
use super::node_metadata::{txt_records, unrequested_txt_records};
use super::record::{DnsRecord, RecordData, RecordOwner, RecordType, ResponseCode};
use super::subject::DnsSubject;
use super::zone::Zone;
use super::{DnsQuestion, DnsResolution};
use crate::authority::Authority;
use crate::config_entry::SERVER_SERVICE;
use crate::ids::FoldedName;
use crate::model::{HealthStatus, Node};
use crate::prepared_query::{NEAR_CLIENT, NearNode, PreparedQueryDefinition, QueryOrigin, select_instances};
use crate::state::{InstanceView, Topic, View};

/// Maximum number of aliases followed inside the zone.
pub const ALIAS_DEPTH_MAX: usize = 3;
/// Maximum total number of instances and nodes read through the aliases of one question. Aliases can refer to each
/// other in thousands of ways, while an answer holds only a few addresses.
const ALIAS_RECORDS_MAX: usize = 1024;
/// The budget that a prepared query behind an alias consumes.
const ALIAS_QUERY_RECORDS: usize = 256;
/// Minimum length of a node ID prefix. A single digit would match by accident.
const NODE_ID_PREFIX_BYTES_MIN: usize = 2;
/// Maximum number of name servers in an answer.
const NAME_SERVERS_MAX: usize = 3;

/// One lookup: the question, and the zone and state that it is answered from.
#[derive(Clone, Copy)]
pub(super) struct DnsLookup<'a> {
    pub(super) question: &'a DnsQuestion,
    /// The queried domain, which answers also use.
    pub(super) domain: &'a DomainName,
    pub(super) zone: &'a Zone,
    pub(super) view: View<'a>,
    /// Number of aliases followed so far.
    pub(super) depth: usize,
    /// `None` if the view is of a slice, which lacks the targets of aliases.
    pub(super) budget: Option<&'a AliasBudget>,
}

/// The number of records that may still be read through aliases.
pub(super) struct AliasBudget(Cell<usize>);

impl Default for AliasBudget {
    fn default() -> Self {
        Self(Cell::new(ALIAS_RECORDS_MAX))
    }
}

impl AliasBudget {
    /// Deducts `records` from the budget and returns whether enough remained.
    fn try_spend(&self, records: usize) -> bool {
        let left = self.0.get().checked_sub(records);
        self.0.set(left.unwrap_or_default());
        left.is_some()
    }
}

impl<'a> DnsLookup<'a> {
    pub(super) fn answer_subject(self, subject: &DnsSubject) -> AnswerDraft {
        match subject {
            DnsSubject::Apex | DnsSubject::Unsupported => self.not_found(DraftDependencies::Topics(Vec::new())),
            DnsSubject::Service { name, tag, connect, port } => {
                self.answer_service(name, tag.as_ref(), *connect, port.as_deref())
            }
            DnsSubject::Query(name) => self.answer_prepared_query(name),
            DnsSubject::Node(name) => self.answer_node(name),
            DnsSubject::Address(ip) => self.answer_literal_address(*ip),
        }
    }

    /// Whether `records` more records may be read. Only lookups through an alias are limited.
    fn may_read(self, records: usize) -> bool {
        self.depth == 0 || self.budget.is_some_and(|budget| budget.try_spend(records))
    }

    /// Answers for a name without records: NXDOMAIN, unless its form allows names below it.
    pub(super) fn not_found(self, depends: DraftDependencies) -> AnswerDraft {
        if self.zone.has_names_below(&self.question.name) {
            self.empty_non_terminal(depends)
        } else {
            self.negative_answer(ResponseCode::NxDomain, depends)
        }
    }

    /// Answers for a name that only has names below it. NXDOMAIN would deny those too (RFC 8020).
    pub(super) fn empty_non_terminal(self, depends: DraftDependencies) -> AnswerDraft {
        AnswerDraft { is_empty_non_terminal: true, ..self.no_data(depends) }
    }

    /// NODATA: the name exists, but has no records of this type.
    fn no_data(self, depends: DraftDependencies) -> AnswerDraft {
        self.negative_answer(ResponseCode::NoError, depends)
    }

    pub(super) fn negative_answer(self, code: ResponseCode, depends: DraftDependencies) -> AnswerDraft {
        let authority = vec![self.zone.soa_record(self.domain)];
        AnswerDraft { authority, ..AnswerDraft::empty(code, depends) }
    }

    fn answer_service(self, name: &str, tag: Option<&SmolStr>, connect: bool, port: Option<&str>) -> AnswerDraft {
        let depends = DraftDependencies::on_topics(self.view.state(), [Topic::Service(FoldedName::new(name))]);
        // A name with a tag has chosen its instances itself.
        let rule = if tag.is_none() { self.view.state().traffic_rule(name) } else { None };
        let tag = tag.map(|tag| tag.to_lowercase());
        let healthy: Vec<InstanceView<'a>> = self
            .healthy_instances(name)
            .filter(|instance| !connect || instance.service.value.connect_native)
            .filter(|instance| tag.as_ref().is_none_or(|tag| has_tag(instance, tag)))
            .filter(|instance| port.is_none_or(|port| instance.service.value.named_port(port).is_some()))
            .collect();
        if healthy.is_empty() {
            let has_names_below =
                tag.is_some_and(|tag| self.healthy_instances(name).any(|it| has_tag_below(&it, &tag)));
            return if has_names_below { self.empty_non_terminal(depends) } else { self.not_found(depends) };
        }
        self.answer_instances(
            &healthy,
            RankingTerms { ignored: &[], rule },
            port,
            self.zone.service_ttl.ttl_of(name),
            depends,
        )
    }

    /// Answers a prepared query from the local state.
    fn answer_prepared_query(self, name: &str) -> AnswerDraft {
        let state = self.view.state();
        if !self.may_read(ALIAS_QUERY_RECORDS) {
            return self.not_found(DraftDependencies::on_topics(state, [Topic::Queries]));
        }
        match state.find_prepared_query(name) {
            Ok(Some(found)) if !self.is_always_executed(&found.value) => self.answer_selected(&found.value, None),
            Ok(Some(_)) => self.not_found(DraftDependencies::on_topics(state, [Topic::Queries])),
            // A template whose rendered strings are too long also matches no service.
            Ok(None) | Err(_) => self.not_found(DraftDependencies::on_topics(state, [Topic::Queries])),
        }
    }

    /// Returns whether the subject is a prepared query that must be executed if it has no local result, because it
    /// fails over or is never answered from this view.
    pub(super) fn needs_execution(self, subject: &DnsSubject) -> bool {
        let DnsSubject::Query(name) = subject else { return false };
        let found = self.view.state().find_prepared_query(name).ok().flatten();
        found.is_some_and(|found| found.value.service.fails_over() || self.is_always_executed(&found.value))
    }

    /// Returns whether a query cannot be answered by a shared draft of this view, because it uses its own token,
    /// sorts by the client's address, or may prefer another datacenter: a peer, a group member, or one of a better rank.
    fn is_always_executed(self, query: &PreparedQueryDefinition) -> bool {
        let has_own_token = !query.token.is_empty() && matches!(self.view.authority(), Authority::Token(_));
        let may_prefer_others = !query.service.sameness_group.is_empty()
            || !query.service.peer.is_empty()
            || (query.service.fails_over() && self.may_be_outranked(&query.service.service));
        has_own_token || query.service.near == NEAR_CLIENT || may_prefer_others
    }

    /// Answers with the instances that a prepared query selects. The query's TTL overrides the service's.
    pub(super) fn answer_selected(self, query: &PreparedQueryDefinition, client: Option<IpAddr>) -> AnswerDraft {
        let state = self.view.state();
        let mut topics = vec![Topic::Queries, Topic::Service(FoldedName::new(&query.service.service))];
        let origin = QueryOrigin { node: self.zone.node.clone(), client };
        let near = NearNode::resolve(self.view, &query.service.near, &origin);
        topics.extend(near.as_ref().map(|_| Topic::Coordinates));
        if query.service.fails_over() {
            // A drain must invalidate the answer.
            topics.push(Topic::Config);
        }
        let depends = DraftDependencies::on_topics(state, topics);

        // Without a reference node, the order is shuffled per client when the answer is rendered.
        let instances = select_instances(self.view, &query.service, near.as_ref(), 0);
        if instances.is_empty() {
            return self.not_found(depends);
        }

        let ttl = match query.dns_ttl.as_str() {
            "" => self.zone.service_ttl.ttl_of(&query.service.service),
            _ => u32::try_from(query.dns_ttl_span.as_secs()).unwrap_or(u32::MAX),
        };
        let is_ordered = near.zip(instances.first()).is_some_and(|(near, first)| near.has_distance(self.view, first));
        let terms = RankingTerms { ignored: &query.service.ignore_check_ids, rule: query.service.traffic_rule(state) };
        let draft = self.answer_instances(&instances, terms, None, ttl, depends);
        let is_client_specific = query.service.near == NEAR_CLIENT;
        AnswerDraft { shuffled: draft.shuffled && !is_ordered, is_client_specific, ..draft }
    }

    /// The instances that may be returned: never critical ones, those with warnings unless `only_passing` is set.
    fn healthy_instances(self, service: &str) -> impl Iterator<Item = InstanceView<'a>> {
        let worst = if self.zone.only_passing { HealthStatus::Passing } else { HealthStatus::Warning };
        let instances = self.view.instances(service);
        let examined = instances.take_while(move |_| self.may_read(1));
        examined.filter(move |instance| instance.status() <= worst)
    }

    fn answer_node(self, name: &str) -> AnswerDraft {
        let by_id = || (name.len() >= NODE_ID_PREFIX_BYTES_MIN).then(|| self.view.node_by_id_prefix(name)).flatten();
        let Some(node) = self.view.node(name).or_else(by_id) else {
            let topics = [Topic::Node(FoldedName::new(name)), Topic::Nodes];
            let depends = DraftDependencies::on_topics(self.view.state(), topics);
            let has_names_below = self.depth == 0 && self.view.node_below(name).is_some();
            return if has_names_below { self.empty_non_terminal(depends) } else { self.not_found(depends) };
        };

        let topics = [Topic::Node(node.name().folded()), Topic::Node(FoldedName::new(name)), Topic::Nodes];
        let depends = DraftDependencies::on_topics(self.view.state(), topics);
        let node = &node.node().value;
        let ttl = self.zone.node_ttl;
        let meta = || txt_records(node, ttl);
        let mut draft = AnswerDraft::empty(ResponseCode::NoError, depends);
        match self.question.record_type {
            RecordType::TXT => draft.sets.push(meta().map(RecordBundle::from_record).collect()),
            RecordType::A | RecordType::AAAA | RecordType::ANY => draft = self.answer_node_address(node, draft),
            _ => {}
        }

        if draft.sets.iter().all(Vec::is_empty) {
            draft.authority.push(self.zone.soa_record(self.domain));
        }

        let is_alias = draft.sets.iter().flatten().any(|unit| unit.answer.data.record_type() == RecordType::CNAME);
        match self.question.record_type {
            // A name with an alias has no other records.
            RecordType::ANY if !is_alias => {
                draft.sets.resize_with(1, Vec::new);
                draft.sets[0].extend(meta().map(RecordBundle::from_record));
            }
            RecordType::A | RecordType::AAAA if self.zone.additional_node_meta_txt => {
                draft.additional.extend(unrequested_txt_records(node, RecordOwner::Question, ttl));
            }
            _ => {}
        }
        draft
    }

    fn answer_node_address(self, node: &Node, draft: AnswerDraft) -> AnswerDraft {
        let ttl = self.zone.node_ttl;
        let text = self.preferred_address(&node.address, |tag| node.tagged_addresses.get(tag).map(SmolStr::as_str));
        match self.parse_address(text) {
            Some(RegisteredAddress::Ip(ip)) if self.wants_family(ip) => {
                let unit = RecordBundle::from_record(address_record(RecordOwner::Question, ttl, ip));
                AnswerDraft { sets: vec![vec![unit]], ..draft }
            }
            Some(RegisteredAddress::Host(host)) => {
                let (set, more) = self.alias_set(host, ttl);
                let depends = draft.dependencies.clone().merge(more);
                AnswerDraft { sets: vec![set], keeps_external_ttls: true, dependencies: depends, ..draft }
            }
            Some(RegisteredAddress::Invalid(text)) => {
                AnswerDraft { unusable: vec![self.unusable_node(node, Some(text))], ..draft }
            }
            Some(RegisteredAddress::Ip(_)) | None => draft,
        }
    }

    /// Answers for an address encoded in the name. A question for the other address family gets it as an additional
    /// record.
    fn answer_literal_address(self, ip: IpAddr) -> AnswerDraft {
        let record = address_record(RecordOwner::Question, self.zone.node_ttl, ip);
        let draft = AnswerDraft::empty(ResponseCode::NoError, DraftDependencies::Topics(Vec::new()));
        if self.wants_family(ip) {
            return AnswerDraft { answer: vec![record], ..draft };
        }
        let authority = vec![self.zone.soa_record(self.domain)];
        AnswerDraft { authority, additional: vec![record], ..draft }
    }

    /// The CNAME record for `host` with the records of its target.
    fn alias_set(self, host: DomainName, ttl: u32) -> (Vec<RecordBundle>, DraftDependencies) {
        let (records, external_name, depends) = self.resolve_alias(&host, ttl);
        let answer = DnsRecord { owner: RecordOwner::Question, ttl, data: RecordData::Cname(host) };
        let mut set = vec![RecordBundle { external_name, ..RecordBundle::from_record(answer) }];
        set.extend(records.into_iter().map(RecordBundle::from_record));
        (set, depends)
    }

    /// Address and alias records of a host name, and the name at which this view can no longer follow them.
    fn resolve_alias(self, host: &DomainName, ttl: u32) -> (Vec<DnsRecord>, Option<DomainName>, DraftDependencies) {
        let no_more = DraftDependencies::Topics(Vec::new());
        let budget = match self.budget {
            Some(budget) if self.zone.contains(host) => budget,
            _ => return (Vec::new(), Some(host.clone()), no_more),
        };
        if self.depth >= ALIAS_DEPTH_MAX || !budget.try_spend(1) {
            return (Vec::new(), None, no_more);
        }

        let question = DnsQuestion { name: host.clone(), record_type: RecordType::ANY };
        // The tag of a steered service is drawn for each client, so a shared draft cannot have its addresses.
        let is_complete = |draft: &AnswerDraft| {
            !draft.is_steered() && !draft.external_names().iter().any(|name| self.zone.contains(name))
        };
        match super::resolve_at_depth(&question, self.view, self.zone, self.depth + 1, self.budget) {
            DnsResolution::Answer(draft) if is_complete(&draft) => {
                let outside = draft.unresolved_alias_target();
                let depends = draft.dependencies.clone();
                (draft.into_alias_records(host, ttl), outside, depends)
            }
            DnsResolution::Answer(_) | DnsResolution::AskRemote { .. } => (Vec::new(), Some(host.clone()), no_more),
            DnsResolution::OutsideZone | DnsResolution::UnknownAddress(_) | DnsResolution::NotImplemented => {
                (Vec::new(), None, no_more)
            }
        }
    }

    fn wants_family(self, ip: IpAddr) -> bool {
        match self.question.record_type {
            RecordType::A => ip.is_ipv4(),
            RecordType::AAAA => ip.is_ipv6(),
            kind => kind == RecordType::ANY,
        }
    }

    fn additional_txt_records(self, node: &Node, ttl: u32) -> Vec<DnsRecord> {
        if !self.zone.additional_node_meta_txt || node.meta.is_empty() {
            return Vec::new();
        }
        let Some(name) = self.node_name(node) else { return Vec::new() };
        unrequested_txt_records(node, RecordOwner::Name(name), ttl).collect()
    }

    pub(super) fn answer_soa(self) -> AnswerDraft {
        let answer = vec![self.zone.soa_record(self.domain)];
        AnswerDraft { answer, set_section: MessageSection::Authority, ..self.answer_ns() }
    }

    /// The servers of the datacenter whose names are valid host names.
    pub(super) fn answer_ns(self) -> AnswerDraft {
        let depends =
            DraftDependencies::on_topics(self.view.state(), [Topic::Service(FoldedName::new(SERVER_SERVICE))]);
        let ttl = self.zone.node_ttl;
        let mut units = Vec::new();
        let mut seen = BTreeSet::new();
        for instance in self.healthy_instances(SERVER_SERVICE) {
            let node = &instance.node.value;
            let plain = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-';
            let Some(ip) = parse_ip(instance.address()) else { continue };
            if !node.name.as_str().bytes().all(plain) || !seen.insert(&node.name) {
                continue;
            }
            let Some(name) = self.node_name(node).map(|name| name.to_lowercase()) else { continue };
            let extras = vec![address_record(RecordOwner::Name(name.clone()), ttl, ip)];
            let answer = DnsRecord { owner: RecordOwner::Name(self.domain.clone()), ttl, data: RecordData::Ns(name) };
            units.push(RecordBundle { additional: extras, ..RecordBundle::from_record(answer) });
        }
        AnswerDraft { records_max: NAME_SERVERS_MAX, ..AnswerDraft::shuffled(units, depends) }
    }

    /// Answers a reverse lookup with the first node that has the address, or else the first service.
    pub(super) fn answer_ptr(self, ip: IpAddr) -> Option<AnswerDraft> {
        let name = match self.view.node_at(ip) {
            Some(node) => self.node_name(&node.node().value),
            None => self.host_name([self.view.service_at(ip)?.name().as_str(), "service"]),
        };
        let name = name.or_else(|| self.address_name(ip))?;
        let answer = vec![DnsRecord { owner: RecordOwner::Question, ttl: 0, data: RecordData::Ptr(name) }];
        Some(AnswerDraft { answer, ..AnswerDraft::empty(ResponseCode::NoError, DraftDependencies::Everything) })
    }
}

fn address_record(owner: RecordOwner, ttl: u32, ip: IpAddr) -> DnsRecord {
    let data = match ip {
        IpAddr::V4(ip) => RecordData::A(ip),
        IpAddr::V6(ip) => RecordData::Aaaa(ip),
    };
    DnsRecord { owner, ttl, data }
}

fn has_tag(instance: &InstanceView<'_>, folded: &str) -> bool {
    instance.service.value.tags.iter().any(|tag| tag.to_lowercase() == folded)
}

/// Returns whether an instance has a tag such as `v1.2`, whose name is below that of the tag `2`.
fn has_tag_below(instance: &InstanceView<'_>, folded: &str) -> bool {
    let mut dotted = instance.service.value.tags.iter().filter(|tag| tag.contains('.'));
    dotted.any(|tag| tag.to_lowercase().strip_suffix(folded).is_some_and(|start| start.ends_with('.')))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::acl::{DefaultPolicy, Rights, TokenSecret};
    use crate::authority::TokenAuthority;
    use crate::command::Command;
    use crate::ids::{DatacenterName, Index};
    use crate::state::State;

    #[test]
    fn query_with_stored_token_does_not_use_the_callers_rights() {
        let mut state = State::default();
        let query = |name: &str, token: &str| {
            let query =
                PreparedQueryDefinition { id: name.into(), name: name.into(), ..PreparedQueryDefinition::default() };
            Command::PutQuery {
                query: Box::new(PreparedQueryDefinition { token: token.into(), ..query }),
                is_new: true,
            }
        };
        state.apply(Index(1), &query("plain", ""));
        state.apply(Index(2), &query("own", "secret"));

        let rights = Arc::new(Rights::new(DefaultPolicy::Allow, []));
        let secret = TokenSecret::new("caller");
        let token = TokenAuthority::configured(secret, rights);
        let zone = Zone::new(DomainName::parse("consul.").unwrap(), DatacenterName::new("dc1").unwrap());
        let is_executed = |name: &str, caller: &Authority| {
            let name = DomainName::parse(&format!("{name}.query.consul.")).unwrap();
            let question = DnsQuestion { name, record_type: RecordType::SRV };
            let resolution = crate::dns::resolve_question(&question, state.view(caller), &zone);
            matches!(resolution, DnsResolution::AskRemote { .. })
        };

        let caller = Authority::Token(Arc::new(token));
        assert_eq!(["plain", "own"].map(|name| is_executed(name, &caller)), [false, true]);
        assert!(!is_executed("own", &Authority::Anonymous), "tokens are ignored when ACLs are disabled");
    }
}
