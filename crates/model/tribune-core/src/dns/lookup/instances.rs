//! The address, alias and SRV records of the instances that a lookup has selected.

use std::collections::{BTreeMap, BTreeSet};

use smol_str::SmolStr;

use super::address::RegisteredAddress;
use super::{DnsLookup, address_record};
use crate::dns::answer_draft::{AnswerDraft, DraftDependencies, RecordBundle};
use crate::dns::domain_name::DomainName;
use crate::dns::record::{DnsRecord, RecordData, RecordOwner, RecordType, ResponseCode};
use crate::dns::steering::{steer_srv_records, take_aliases_of_other_tags};
use crate::instance_rank::{
    InstanceRank, RankCandidate, RankedInstance, has_preference, instance_weight, rank_instances,
};
use crate::state::InstanceView;
use crate::traffic::{InstanceShare, TrafficRule};
use crate::weight_scale::WeightScale;

/// What decides the ranks in one lookup, besides the instances and the agent's zone.
#[derive(Clone, Copy)]
pub(super) struct RankingTerms<'a> {
    /// The IDs of the checks that do not count.
    pub(super) ignored: &'a [String],
    pub(super) rule: Option<&'a TrafficRule>,
}

/// A selected instance, with what its records need.
struct SelectedInstance<'a> {
    view: InstanceView<'a>,
    address: Option<RegisteredAddress>,
    weight: u16,
    rank: InstanceRank,
    share: Option<InstanceShare>,
}

/// The selected instances in the order of their records.
struct SortedInstances<'a> {
    instances: Vec<SelectedInstance<'a>>,
    /// Whether they were ranked at all. Otherwise each has the neutral rank.
    is_ranked: bool,
}

/// The target of an SRV record, with its address records.
struct SrvTarget {
    name: DomainName,
    records: Vec<DnsRecord>,
    /// The name at which this view can no longer follow aliases.
    external_name: Option<DomainName>,
    depends: DraftDependencies,
    /// Whether the name replaces that of a node, which is not a valid host name.
    is_renamed: bool,
}

impl<'a> DnsLookup<'a> {
    /// The records of these instances. SRV records have the port with the name `port`, or else the default one.
    pub(super) fn answer_instances(
        self,
        instances: &[InstanceView<'a>],
        terms: RankingTerms<'_>,
        port: Option<&str>,
        ttl: u32,
        depends: DraftDependencies,
    ) -> AnswerDraft {
        let weight_scale = WeightScale::of(instances.iter().map(|instance| &instance.service.value));
        let SortedInstances { instances, is_ranked } = self.sort_by_rank(instances, terms, weight_scale);
        let draft = match self.question.record_type {
            RecordType::SRV => AnswerDraft { weight_scale, ..self.answer_srv(&instances, port, ttl, depends) },
            // An alias answers a question of any type (RFC 1034).
            _ => self.answer_addresses(&instances, ttl, depends),
        };
        if draft.sets.iter().all(Vec::is_empty) {
            return AnswerDraft { unusable: draft.unusable, is_ranked, ..self.no_data(draft.dependencies) };
        }
        AnswerDraft { is_ranked, ..draft }
    }

    /// Returns the instances with the best rank first. Those of one rank keep their order, which may be by distance.
    fn sort_by_rank(
        self,
        instances: &[InstanceView<'a>],
        RankingTerms { ignored, rule }: RankingTerms<'_>,
        weight_scale: WeightScale,
    ) -> SortedInstances<'a> {
        let mut candidates = Vec::with_capacity(instances.len());
        let mut selected = Vec::with_capacity(instances.len());
        for &instance in instances {
            let address = self.instance_address(&instance);
            let weight = instance_weight(&instance, weight_scale);
            let is_usable = match &address {
                Some(RegisteredAddress::Ip(ip)) => {
                    self.question.record_type == RecordType::SRV || self.wants_family(*ip)
                }
                Some(RegisteredAddress::Host(_)) => true,
                Some(RegisteredAddress::Invalid(_)) | None => false,
            };
            candidates.push(RankCandidate { instance, weight, is_usable });
            selected.push(SelectedInstance {
                view: instance,
                address,
                weight,
                rank: InstanceRank::NEUTRAL,
                share: None,
            });
        }

        let preference = self.zone.preference.as_ref();
        if !self.zone.always_ranks && rule.is_none() && !has_preference(&candidates, preference) {
            return SortedInstances { instances: selected, is_ranked: false };
        }

        let standings = rank_instances(&candidates, preference, ignored, rule);
        for (instance, standing) in selected.iter_mut().zip(standings) {
            instance.rank = standing.rank;
            instance.share = standing.share;
        }
        selected.sort_by_key(|instance| instance.rank);
        SortedInstances { instances: selected, is_ranked: true }
    }

    /// Address records of the requested type, each once. Aliases only when no instance of their rank or of a better one
    /// has an address, or under a traffic rule none of their tag.
    fn answer_addresses(self, instances: &[SelectedInstance<'a>], ttl: u32, depends: DraftDependencies) -> AnswerDraft {
        let mut bundles: Vec<RecordBundle> = Vec::new();
        let mut positions = BTreeMap::new();
        let mut unusable = Vec::new();
        let mut best_ip = None;
        let mut best_alias = None;
        for instance in instances {
            let answer = match &instance.address {
                Some(RegisteredAddress::Ip(ip)) => {
                    best_ip.get_or_insert(instance.rank);
                    if !self.wants_family(*ip) {
                        continue;
                    }
                    address_record(RecordOwner::Question, ttl, *ip)
                }
                Some(RegisteredAddress::Host(host)) => {
                    best_alias.get_or_insert(instance.rank);
                    DnsRecord { owner: RecordOwner::Question, ttl, data: RecordData::Cname(host.clone()) }
                }
                Some(RegisteredAddress::Invalid(text)) => {
                    unusable.push(self.unusable_instance(&instance.view, Some(text.clone())));
                    continue;
                }
                None => continue,
            };

            // Instances can share an address. Their sum would make the default weights unequal, so the highest counts.
            // Each tag of a traffic rule needs its own record, because an answer has only one of them.
            let group = instance.share.map(|share| share.group);
            let position = *positions.entry((answer.data.clone(), group)).or_insert(bundles.len());
            if position == bundles.len() {
                bundles.push(RecordBundle { weight: instance.weight, ..instance.to_bundle(answer) });
            } else if bundles[position].rank() == instance.rank {
                bundles[position].weight = instance.weight.max(bundles[position].weight);
            }
        }

        let is_alias = |bundle: &RecordBundle| bundle.answer.data.record_type() == RecordType::CNAME;
        let (mut aliases, addresses): (Vec<_>, Vec<_>) = bundles.into_iter().partition(is_alias);
        let prefers_alias = best_alias.is_some_and(|alias| best_ip.is_none_or(|ip| alias < ip));
        // A resolver applies an alias to all record types, so one in an AAAA or HTTPS answer would hide the other
        // instances. Only a question for IPv4 addresses still gets it, because its client may be unable to use IPv6.
        let needs_alias = addresses.is_empty() && self.question.record_type == RecordType::A;
        let (mut draft, omitted) = if prefers_alias || needs_alias {
            (self.answer_aliases(aliases, depends), addresses)
        } else {
            let records_max = if self.zone.a_record_limit > 0 { self.zone.a_record_limit } else { usize::MAX };
            let mut draft = AnswerDraft { records_max, ..AnswerDraft::ranked(addresses, depends) };
            if draft.is_steered() && [RecordType::A, RecordType::AAAA].contains(&self.question.record_type) {
                let others = take_aliases_of_other_tags(&mut aliases, &draft.sets[0]);
                let others = self.answer_aliases(others, draft.dependencies.clone());
                draft.sets.extend(others.sets);
                draft.dependencies = others.dependencies;
            }
            (draft, aliases)
        };
        draft.note_outranked(omitted);
        AnswerDraft { unusable, ..draft }
    }

    /// One set for each alias of the best rank, with the records of its target.
    fn answer_aliases(self, aliases: Vec<RecordBundle>, depends: DraftDependencies) -> AnswerDraft {
        let AnswerDraft { sets, outranked, mut dependencies, .. } = AnswerDraft::ranked(aliases, depends);
        let mut aliases: Vec<RecordBundle> = sets.into_iter().flatten().collect();
        // An alias that leads here follows the first set, which must not depend on the order of the instances.
        aliases.sort_by(|left, right| left.answer.cmp(&right.answer));

        let mut sets = Vec::new();
        for RecordBundle { answer, weight, instance, .. } in aliases {
            let RecordData::Cname(host) = answer.data else { continue };
            let (mut set, more) = self.alias_set(host, answer.ttl);
            set[0].weight = weight;
            set[0].instance = instance;
            dependencies = dependencies.merge(more);
            sets.push(set);
        }
        AnswerDraft { sets, outranked, ..AnswerDraft::empty(ResponseCode::NoError, dependencies) }
    }

    /// SRV records, each combination of node, address and port once.
    fn answer_srv(
        self,
        instances: &[SelectedInstance<'a>],
        port: Option<&str>,
        ttl: u32,
        mut depends: DraftDependencies,
    ) -> AnswerDraft {
        let mut units = Vec::new();
        let mut unusable = Vec::new();
        let mut seen = BTreeSet::new();
        for selected in instances {
            let instance = &selected.view;
            let node = &instance.node.value;
            let service = &instance.service.value;
            let named = port.and_then(|name| service.named_port(name));
            if !seen.insert((&node.name, service.address.as_str(), named.unwrap_or(service.port))) {
                continue;
            }
            let mut target = match self.srv_target(instance, ttl) {
                Ok(target) => target,
                Err(address) => {
                    unusable.push(self.unusable_instance(instance, Some(address)));
                    continue;
                }
            };
            unusable.extend(target.is_renamed.then(|| self.unusable_instance(instance, None)));
            depends = depends.merge(target.depends);
            target.records.extend(self.additional_txt_records(node, ttl));
            let port = named.unwrap_or_else(|| self.service_address_for_client(service).1);
            let data = RecordData::Srv { priority: 1, weight: selected.weight, port, target: target.name };
            // The client applies the weight in the record, so the bundle keeps the weight 1.
            let bundle = selected.to_bundle(DnsRecord { owner: RecordOwner::Question, ttl, data });
            units.push(RecordBundle { additional: target.records, external_name: target.external_name, ..bundle });
        }
        steer_srv_records(&mut units);
        AnswerDraft { unusable, ..AnswerDraft::ranked(units, depends) }
    }

    /// Returns the target of an SRV record, or the address for which there is none.
    ///
    /// An instance with its own address gets a target name that encodes the address, so that targets do not depend on
    /// the node. Otherwise the target is the node's name.
    fn srv_target(self, instance: &InstanceView<'a>, ttl: u32) -> Result<SrvTarget, SmolStr> {
        let node = &instance.node.value;
        let own = self.parse_address(self.service_address_for_client(&instance.service.value).0);
        let node_address = self.node_address_for_client(node);
        let is_translated = node_address != node.address;
        // A node's name resolves to its own address, so another address of it needs a name of its own.
        let is_named_by_node = own.is_none() && !is_translated;
        let ip = match own.or_else(|| self.parse_address(node_address)) {
            Some(RegisteredAddress::Ip(ip)) => ip,
            Some(RegisteredAddress::Host(name)) => {
                let (records, external_name, depends) = self.resolve_alias(&name, ttl);
                return Ok(SrvTarget { name, records, external_name, depends, is_renamed: false });
            }
            Some(RegisteredAddress::Invalid(text)) => return Err(text),
            None => return Err(node_address.into()),
        };

        let node_name = is_named_by_node.then(|| self.node_name(node)).flatten();
        let is_renamed = is_named_by_node && node_name.is_none();
        let name = node_name.or_else(|| self.address_name(ip)).ok_or_else(|| SmolStr::new(ip.to_string()))?;
        let records = vec![address_record(RecordOwner::Name(name.clone()), ttl, ip)];
        Ok(SrvTarget { name, records, external_name: None, depends: DraftDependencies::Topics(Vec::new()), is_renamed })
    }
}

impl SelectedInstance<'_> {
    fn to_bundle(&self, answer: DnsRecord) -> RecordBundle {
        let node = self.view.node.value.name.clone();
        let instance =
            RankedInstance { rank: self.rank, share: self.share, node, id: self.view.service.value.id.clone() };
        RecordBundle { instance: Some(instance), ..RecordBundle::from_record(answer) }
    }
}
