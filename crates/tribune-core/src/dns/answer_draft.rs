//! The draft of an answer: every record that it may hold, the same for all clients. Which of them a client gets, and in
//! which order, is decided when the answer is rendered.

use super::domain_name::DomainName;
use super::record::{DnsRecord, RecordData, RecordType, ResponseCode};
use crate::ids::{FoldedName, Index};
use crate::state::{State, Topic};

/// Most records copied from behind a host name into one answer.
pub const COPIED_RECORDS_MAX: usize = 5;
/// Most aliases copied from there in front of them: those of content delivery networks are rarely longer than five.
const COPIED_ALIASES_MAX: usize = 8;

/// Everything that the answer to a question may hold.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AnswerDraft {
    /// The response code.
    pub code: ResponseCode,
    /// Records that always go into the answer section.
    pub answer: Vec<DnsRecord>,
    /// Records that always go into the authority section.
    pub authority: Vec<DnsRecord>,
    /// Records that go into the additional section while there is room.
    pub additional: Vec<DnsRecord>,
    /// Sets of records, of which each client gets as much of one as there is room for. There are several where there is
    /// a choice of aliases (CNAME), each with the records of its target: a name has at most one.
    pub sets: Vec<Vec<RecordBundle>>,
    /// Whether the records of a set come in random order, rather than in this one.
    pub shuffled: bool,
    /// The section that the records of the sets go into.
    pub set_section: MessageSection,
    /// Most records taken from a set by configuration, whatever the client accepts.
    pub records_max: usize,
    /// Whether it was made for one client's address, so that resolvers must not give it to other clients.
    pub is_client_specific: bool,
    /// What it was made from, which decides how long it is valid.
    pub dependencies: DraftDependencies,
}

/// A record with the additional records that belong to it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecordBundle {
    /// The record asked for.
    pub answer: DnsRecord,
    /// Records for the additional section that are sent along with it.
    pub additional: Vec<DnsRecord>,
    /// A host name whose addresses have still to be found: by recursors if it is outside our zone, else in another state.
    pub external_name: Option<DomainName>,
}

/// The section that the records of a set belong to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MessageSection {
    /// They answer the question.
    Answer,
    /// They name the servers of the zone.
    Authority,
}

/// When a draft becomes stale.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DraftDependencies {
    /// When one of these topics has a newer index than this. No topic: never.
    Topics(Vec<(Topic, Index)>),
    /// With every change of the state.
    Everything,
}

impl DraftDependencies {
    /// The service that was asked for, if it was one.
    pub fn service(&self) -> Option<&FoldedName> {
        match self {
            Self::Topics(topics) => match topics.first() {
                Some((Topic::Service(name), _)) => Some(name),
                _ => None,
            },
            Self::Everything => None,
        }
    }

    /// `topics` with their indexes in `state`.
    pub(super) fn on_topics(state: &State, topics: impl IntoIterator<Item = Topic>) -> Self {
        Self::Topics(topics.into_iter().map(|topic| (topic.clone(), state.index_of(&topic))).collect())
    }

    /// The union of both.
    pub(super) fn merge(self, other: Self) -> Self {
        match (self, other) {
            (Self::Topics(mut mine), Self::Topics(theirs)) => {
                for topic in theirs {
                    if !mine.contains(&topic) {
                        mine.push(topic);
                    }
                }
                Self::Topics(mine)
            }
            (Self::Everything, _) | (_, Self::Everything) => Self::Everything,
        }
    }

    /// Whether a draft made from an older state is still valid in `state`.
    pub fn holds_in(&self, state: &State) -> bool {
        match self {
            Self::Topics(topics) => topics.iter().all(|(topic, index)| state.index_of(topic) == *index),
            Self::Everything => false,
        }
    }
}

impl RecordBundle {
    /// A record without additional ones.
    pub fn from_record(answer: DnsRecord) -> Self {
        Self { answer, additional: Vec::new(), external_name: None }
    }
}

impl AnswerDraft {
    /// An answer without records.
    pub fn empty(code: ResponseCode, depends: DraftDependencies) -> Self {
        Self {
            code,
            answer: Vec::new(),
            authority: Vec::new(),
            additional: Vec::new(),
            sets: Vec::new(),
            shuffled: false,
            set_section: MessageSection::Answer,
            records_max: usize::MAX,
            is_client_specific: false,
            dependencies: depends,
        }
    }

    /// These records in random order.
    pub(super) fn shuffled(units: Vec<RecordBundle>, depends: DraftDependencies) -> Self {
        Self { sets: vec![units], shuffled: true, ..Self::empty(ResponseCode::NoError, depends) }
    }

    /// Keeps one of the alternative sets, chosen by the random number `chance`: recursors need not be asked about those
    /// that the client does not get.
    pub fn choose_set(&mut self, chance: usize) {
        if !self.sets.is_empty() {
            let chosen = chance % self.sets.len();
            self.sets.swap(0, chosen);
            self.sets.truncate(1);
        }
    }

    /// The host names in this draft whose addresses have still to be found, each once.
    pub fn external_names(&self) -> Vec<DomainName> {
        let units = self.sets.iter().flatten();
        let mut names: Vec<DomainName> = units.filter_map(|unit| unit.external_name.clone()).collect();
        names.sort();
        names.dedup();
        names
    }

    /// Adds the records that were found for `name` wherever it is mentioned, with the TTL of the mention: first
    /// the aliases, then the addresses that they lead to.
    pub fn add_external_records(&mut self, name: &DomainName, found: &[DnsRecord]) {
        let aliases = found.iter().filter(|record| matches!(record.data, RecordData::Cname(_)));
        let addresses = found.iter().filter(|record| matches!(record.data, RecordData::A(_) | RecordData::Aaaa(_)));
        let found: Vec<&DnsRecord> =
            aliases.take(COPIED_ALIASES_MAX).chain(addresses.take(COPIED_RECORDS_MAX)).collect();
        for set in &mut self.sets {
            let mut behind_alias = Vec::new();
            for unit in set.iter_mut().filter(|unit| unit.external_name.as_ref() == Some(name)) {
                unit.external_name = None;
                let ttl = unit.answer.ttl;
                let records = found.iter().map(|record| DnsRecord { ttl, ..(*record).clone() });
                match unit.answer.data.record_type() {
                    RecordType::CNAME => behind_alias.extend(records.map(RecordBundle::from_record)),
                    _ => drop(unit.additional.splice(0..0, records)),
                }
            }
            set.append(&mut behind_alias);
        }
    }

    /// The address and alias records for a question that led here by an alias from `name`.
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
