//! Answer drafts: all candidate records for a question, identical for all clients. Selection and ordering happen for
//! each client.

use smol_str::SmolStr;

use super::domain_name::DomainName;
use super::extended_error::ExtendedDnsError;
use super::record::{DnsRecord, RecordData, RecordType, ResponseCode};
use super::weights::choose_by_weight;
use crate::ids::{DatacenterName, FoldedName, InstanceId, NodeName};
use crate::instance_rank::RankedInstance;
use crate::split_mix::SplitMix64;
use crate::state::{State, Topic};
use crate::weight_scale::WeightScale;

/// Maximum number of a host name's records copied into one answer.
pub const COPIED_RECORDS_MAX: usize = 5;
/// Maximum number of aliases copied ahead of those records. CDN alias chains rarely exceed five.
const COPIED_ALIASES_MAX: usize = 8;

/// All candidate records for the answer to a question.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AnswerDraft {
    /// The response code.
    pub code: ResponseCode,
    /// The reason why the answer is stale, incomplete or a failure.
    pub extended_error: Option<ExtendedDnsError>,
    /// Records that always go into the answer section.
    pub answer: Vec<DnsRecord>,
    /// Records that always go into the authority section.
    pub authority: Vec<DnsRecord>,
    /// Records that go into the additional section while there is room.
    pub additional: Vec<DnsRecord>,
    /// Alternative record sets. Each client gets as much of one set as fits. There are several if there is a choice of
    /// aliases, because a name can have only one CNAME; each set includes its target's records. Under a traffic rule,
    /// aliases can follow a set of addresses.
    pub sets: Vec<Vec<RecordBundle>>,
    /// Whether the records of a set are shuffled for each client, unless it starts with an alias.
    pub shuffled: bool,
    /// The end positions of the groups of a shuffled set, ascending. Records are shuffled only within their group, so
    /// later groups are dropped first. Empty if the set is one group.
    pub group_ends: Vec<usize>,
    /// The section that the records of the sets go into.
    pub set_section: MessageSection,
    /// Configured maximum number of records per set, regardless of what the client accepts.
    pub records_max: usize,
    /// The factor by which the weights in its SRV records have been multiplied.
    pub weight_scale: WeightScale,
    /// In the draft of one datacenter, whether its instances were ranked, including those that have no record in it.
    pub is_ranked: bool,
    /// Whether the draft depends on the client's address, so that resolvers must not share it between clients.
    pub is_client_specific: bool,
    /// Whether records from recursors keep their own TTL. Otherwise they get that of the record that refers to them.
    pub keeps_external_ttls: bool,
    /// The inputs that determine how long the draft is valid.
    pub dependencies: DraftDependencies,
    /// Whether the name exists only because there are names below it.
    pub is_empty_non_terminal: bool,
    /// The registrations that were omitted or renamed, for reporting to the operator.
    pub unusable: Vec<UnusableRegistration>,
    /// The healthy instances that were omitted in favor of a better rank, for the debug log.
    pub outranked: Vec<RankedInstance>,
}

/// A node or instance with a value that resolvers would reject, often together with the whole answer.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct UnusableRegistration {
    /// The datacenter of the node.
    pub datacenter: DatacenterName,
    /// The node.
    pub node: NodeName,
    /// The instance, in a lookup of a service.
    pub instance: Option<InstanceId>,
    /// The invalid address, for which the record was omitted. `None` if an `.addr` name replaced the node's name.
    pub address: Option<SmolStr>,
}

/// A record with the additional records that belong to it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecordBundle {
    /// The requested record.
    pub answer: DnsRecord,
    /// Records for the additional section that are sent along with it.
    pub additional: Vec<DnsRecord>,
    /// A host name that still needs resolving: through recursors if it is outside the zone, otherwise against another
    /// state.
    pub external_name: Option<DomainName>,
    /// Its chance to come first in a shuffled set, relative to the others. That of an alias applies to its whole set.
    pub weight: u16,
    /// The instance that it stands for, in a lookup of a service. Of several with the same address, the best.
    pub instance: Option<RankedInstance>,
    /// 0, except in an answer for all datacenters, where the other ones count from 1 in their order.
    pub remoteness: usize,
}

/// The section that the records of a set belong to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MessageSection {
    /// The answer section.
    Answer,
    /// The authority section, for the zone's name servers.
    Authority,
}

/// The conditions that invalidate a draft.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DraftDependencies {
    /// Stale once any of these topics has another [`State::cache_version`]. Never stale if empty.
    Topics(Vec<(Topic, u64)>),
    /// Stale after any state change.
    Everything,
}

impl DraftDependencies {
    /// Returns the queried service, for service lookups.
    pub fn service(&self) -> Option<&FoldedName> {
        match self {
            Self::Topics(topics) => match topics.first() {
                Some((Topic::Service(name), _)) => Some(name),
                _ => None,
            },
            Self::Everything => None,
        }
    }

    /// `topics` with their versions in `state`.
    pub(super) fn on_topics(state: &State, topics: impl IntoIterator<Item = Topic>) -> Self {
        Self::Topics(
            topics.into_iter().map(|topic| (topic.clone(), state.cache_version(state.index_of(&topic)))).collect(),
        )
    }

    /// The union of both.
    pub(super) fn merge(self, other: Self) -> Self {
        match (self, other) {
            (Self::Topics(mut topics), Self::Topics(other_topics)) => {
                for topic in other_topics {
                    if !topics.contains(&topic) {
                        topics.push(topic);
                    }
                }
                Self::Topics(topics)
            }
            (Self::Everything, _) | (_, Self::Everything) => Self::Everything,
        }
    }

    /// Returns whether a draft built from an older state is still valid in `state`.
    pub fn holds_in(&self, state: &State) -> bool {
        match self {
            Self::Topics(topics) => {
                topics.iter().all(|(topic, version)| state.cache_version(state.index_of(topic)) == *version)
            }
            Self::Everything => false,
        }
    }
}

impl RecordBundle {
    /// A record without additional ones.
    pub fn from_record(answer: DnsRecord) -> Self {
        Self { answer, additional: Vec::new(), external_name: None, weight: 1, instance: None, remoteness: 0 }
    }
}

impl AnswerDraft {
    /// An answer without records.
    pub fn empty(code: ResponseCode, depends: DraftDependencies) -> Self {
        Self {
            code,
            extended_error: None,
            answer: Vec::new(),
            authority: Vec::new(),
            additional: Vec::new(),
            sets: Vec::new(),
            shuffled: false,
            group_ends: Vec::new(),
            set_section: MessageSection::Answer,
            records_max: usize::MAX,
            weight_scale: WeightScale::ONE,
            is_ranked: false,
            is_client_specific: false,
            keeps_external_ttls: false,
            dependencies: depends,
            is_empty_non_terminal: false,
            unusable: Vec::new(),
            outranked: Vec::new(),
        }
    }

    /// These records in random order.
    pub(super) fn shuffled(units: Vec<RecordBundle>, depends: DraftDependencies) -> Self {
        Self { sets: vec![units], shuffled: true, ..Self::empty(ResponseCode::NoError, depends) }
    }

    /// Keeps only the set selected by the random number `random`, to avoid querying recursors for sets that the client
    /// does not get.
    pub fn choose_set(&mut self, random: u64) {
        if let Some(chosen) = choose_by_weight(self.set_weights().into_iter(), &mut SplitMix64(random)) {
            self.sets.swap(0, chosen);
            self.sets.truncate(1);
        }
    }

    /// Returns the deduplicated host names that still need resolving.
    pub fn external_names(&self) -> Vec<DomainName> {
        let units = self.sets.iter().flatten();
        let mut names: Vec<DomainName> = units.filter_map(|unit| unit.external_name.clone()).collect();
        names.sort();
        names.dedup();
        names
    }

    /// Adds the resolved records for `name` to each record that refers to it. Aliases precede addresses.
    pub fn add_external_records(&mut self, name: &DomainName, found: &[DnsRecord]) {
        let aliases = found.iter().filter(|record| matches!(record.data, RecordData::Cname(_)));
        let addresses = found.iter().filter(|record| matches!(record.data, RecordData::A(_) | RecordData::Aaaa(_)));
        let found: Vec<&DnsRecord> =
            aliases.take(COPIED_ALIASES_MAX).chain(addresses.take(COPIED_RECORDS_MAX)).collect();
        for set in &mut self.sets {
            let mut behind_alias = Vec::new();
            for unit in set.iter_mut().filter(|unit| unit.external_name.as_ref() == Some(name)) {
                unit.external_name = None;
                let ttl = (!self.keeps_external_ttls).then_some(unit.answer.ttl);
                let records = found.iter().map(|it| DnsRecord { ttl: ttl.unwrap_or(it.ttl), ..(*it).clone() });
                let aliases = unit.additional.iter().take_while(|it| matches!(it.data, RecordData::Cname(_))).count();
                match unit.answer.data.record_type() {
                    RecordType::CNAME => behind_alias.extend(records.map(RecordBundle::from_record)),
                    _ => drop(unit.additional.splice(aliases..aliases, records)),
                }
            }
            set.append(&mut behind_alias);
        }
    }

    /// Returns the name that the aliases of [`AnswerDraft::into_alias_records`] lead to, if it still needs resolving.
    pub fn unresolved_alias_target(&self) -> Option<DomainName> {
        self.sets.first()?.iter().find_map(|unit| unit.external_name.clone())
    }

    /// Converts the draft into the address and alias records of the alias target `name`.
    pub fn into_alias_records(self, name: &DomainName, ttl: u32) -> Vec<DnsRecord> {
        use super::record::RecordOwner;
        let units = self.sets.into_iter().next().unwrap_or_default();
        let records = self.answer.into_iter().chain(units.into_iter().map(|unit| unit.answer));
        let useful = records
            .filter(|record| matches!(record.data.record_type(), RecordType::A | RecordType::AAAA | RecordType::CNAME));
        let renamed = useful.map(|record| {
            let owner = match record.owner {
                RecordOwner::Question => RecordOwner::Name(name.clone()),
                RecordOwner::Name(other) => RecordOwner::Name(other),
            };
            DnsRecord { owner, ttl, data: record.data }
        });
        renamed.take(COPIED_RECORDS_MAX).collect()
    }
}
