//! Sans-IO DNS resolution, from a question to the records of its answer. Parsing and encoding are up to the caller.
//!
//! [`resolve_question`] turns a question into an [`AnswerDraft`]: all candidate records, identical for all clients and
//! therefore cacheable. [`AnswerLayout::select`] shuffles them and selects as many as one client accepts.
//!
//! ```text
//!  DnsQuestion ── resolve_question ──► AnswerDraft ──► AnswerLayout ── select ──► SelectedRecords
//! ```

mod answer_draft;
mod client_limits;
mod domain_name;
mod extended_error;
mod failover;
mod lookup;
mod node_metadata;
mod ranking;
mod record;
mod remote_draft;
mod selection;
mod steering;
mod subject;
mod weights;
mod zone;

use std::net::IpAddr;

pub use answer_draft::{
    AnswerDraft, COPIED_RECORDS_MAX, DraftDependencies, MessageSection, RecordBundle, UnusableRegistration,
};
pub use client_limits::{DnsClientLimits, DnsTransport, PUBLIC_UDP_BYTES_MAX};
pub use domain_name::{DomainName, NAME_WIRE_BYTES_MAX};
pub use extended_error::ExtendedDnsError;
pub use lookup::ALIAS_DEPTH_MAX;
pub use record::{DnsRecord, RecordData, RecordOwner, RecordType, ResponseCode, SoaData};
pub use remote_draft::draft_from_records;
pub use selection::{AnswerLayout, SelectedRecords};
pub use subject::DnsSubject;
pub use zone::{ServiceTtls, SoaTimes, Zone};

use lookup::{AliasBudget, DnsLookup};
pub(crate) use subject::parse_subject;

use crate::authority::Authority;
use crate::config_entry::SERVER_SERVICE;
use crate::federation::ServiceSearch;
use crate::ids::{DatacenterName, FoldedName};
use crate::lookup::{FailoverCriteria, Lookup, LookupScope, LookupSubject, ServiceUse, UseRoute};
use crate::prepared_query::{PreparedQueryDefinition, QueryOrigin};
use crate::state::{State, Topic, View};

/// A question: a name and a type. The class is ignored; every record is of class IN.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct DnsQuestion {
    /// The name as it was sent.
    pub name: DomainName,
    /// The requested record type.
    pub record_type: RecordType,
}

/// The result of resolving a question locally.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DnsResolution {
    /// Answered from the local state.
    Answer(AnswerDraft),
    /// Requires a [`Resolver`](crate::lookup::Resolver). The caller builds the answer with [`draft_from_records`].
    AskRemote {
        /// The records to look up.
        target: RemoteDnsTarget,
        /// The answer to use if the datacenter or sameness group is unknown.
        unknown: AnswerDraft,
    },
    /// A reverse lookup for an address that is not in the catalog. The draft is the fallback if no recursors are
    /// configured.
    UnknownAddress(AnswerDraft),
    /// The name is outside the zone: forward it to a recursor or answer REFUSED.
    OutsideZone,
    /// A zone transfer, which is not supported.
    NotImplemented,
}

/// The records that a remote lookup must provide.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RemoteDnsTarget {
    /// A subject in one datacenter.
    Datacenter {
        /// The datacenter to query. The local datacenter denotes a prepared query that must be executed, and may fail
        /// over.
        datacenter: DatacenterName,
        /// The subject to fetch.
        subject: DnsSubject,
    },
    /// A service in a sameness group or in all datacenters.
    Search(ServiceSearch),
}

impl RemoteDnsTarget {
    /// Returns the lookup for a question from `client`, or `None` if the subject has no records.
    pub fn to_lookup(&self, zone: &Zone, client: IpAddr) -> Option<Lookup> {
        let (datacenter, subject) = match self {
            Self::Datacenter { datacenter, subject } => (datacenter, subject),
            Self::Search(search) => return Some(search_lookup(search)),
        };
        let subject = match subject {
            DnsSubject::Service { name, .. } => LookupSubject::Service(FoldedName::new(name)),
            DnsSubject::Node(name) => LookupSubject::Node(FoldedName::new(name)),
            DnsSubject::Query(name) => {
                let node = if *datacenter == zone.datacenter { zone.node.clone() } else { None };
                LookupSubject::Query(FoldedName::new(name), QueryOrigin { node, client: Some(client) })
            }
            DnsSubject::Apex | DnsSubject::Address(_) | DnsSubject::Unsupported => return None,
        };
        Some(Lookup::new(subject, LookupScope::of(datacenter)))
    }
}

fn search_lookup(search: &ServiceSearch) -> Lookup {
    let ServiceSearch { scope, service, tag, port, connect, only_passing } = search.clone();
    let criteria = FailoverCriteria { tag, port, connect, only_passing };
    Lookup { criteria, ..Lookup::new(LookupSubject::Service(service), LookupScope::Search(scope)) }
}

/// Resolves `question` against `view`, the state of the zone's datacenter.
pub fn resolve_question(question: &DnsQuestion, view: View<'_>, zone: &Zone) -> DnsResolution {
    resolve_at_depth(question, view, zone, 0, Some(&AliasBudget::default()))
}

/// Resolves `question` against the slice for [`needed_topic`]. The caller must resolve the alias targets in
/// [`AnswerDraft::external_names`].
pub fn resolve_from_slice(question: &DnsQuestion, view: View<'_>, zone: &Zone) -> DnsResolution {
    resolve_at_depth(question, view, zone, 0, None)
}

/// Returns the address of a reverse lookup.
pub fn reverse_address(question: &DnsQuestion) -> Option<IpAddr> {
    let arpa = DomainName::from_labels([&b"arpa"[..]])?;
    if !matches!(question.record_type, RecordType::PTR | RecordType::ANY) {
        return None;
    }
    subject::parse_reverse_labels(&question.name.labels_within(&arpa)?)
}

/// Returns the topic that a client agent, which has no catalog, needs to answer `question` for the local datacenter.
/// `None` if the answer needs no records or cannot be produced locally.
pub fn needed_topic(question: &DnsQuestion, zone: &Zone) -> Option<Topic> {
    let servers = || Some(Topic::Service(FoldedName::new(SERVER_SERVICE)));
    let Some((_, labels)) = zone.split_name(&question.name) else {
        return reverse_address(question).map(|_| Topic::Nodes);
    };
    match question.record_type {
        RecordType::AXFR | RecordType::IXFR => None,
        RecordType::SOA | RecordType::NS => servers(),
        kind => {
            let target = parse_subject(&labels, kind)?;
            if target.location.is_local(&zone.datacenter) { target.subject.topic() } else { None }
        }
    }
}

/// Returns the records that a question is about, in whichever datacenter. `None` if its answer needs none.
pub fn subject_topic(question: &DnsQuestion, zone: &Zone) -> Option<Topic> {
    let Some((_, labels)) = zone.split_name(&question.name) else {
        return reverse_address(question).map(|_| Topic::Nodes);
    };
    match parse_subject(&labels, question.record_type)?.subject {
        DnsSubject::Query(_) => Some(Topic::Queries),
        subject => subject.topic(),
    }
}

/// Returns the service or the prepared query that a question looks up, in whichever datacenter.
pub fn service_use(question: &DnsQuestion, zone: &Zone) -> Option<ServiceUse<smol_str::SmolStr>> {
    if matches!(question.record_type, RecordType::AXFR | RecordType::IXFR | RecordType::SOA | RecordType::NS) {
        return None;
    }
    let (_, labels) = zone.split_name(&question.name)?;
    let target = parse_subject(&labels, question.record_type)?;
    let scope = target.location.label().into();
    match target.subject {
        DnsSubject::Service { name, .. } => Some(ServiceUse { name, route: UseRoute::Name, scope }),
        DnsSubject::Query(name) => Some(ServiceUse { name, route: UseRoute::UnresolvedQuery, scope }),
        DnsSubject::Apex | DnsSubject::Node(_) | DnsSubject::Address(_) | DnsSubject::Unsupported => None,
    }
}

/// Resolves a prepared query question on a client agent, which has no catalog. The query always goes to a server, even
/// for the local datacenter, because no topic covers all of its inputs. Returns `None` for other questions.
pub fn resolve_prepared_query(question: &DnsQuestion, zone: &Zone) -> Option<DnsResolution> {
    let (domain, labels) = zone.split_name(&question.name)?;
    if matches!(question.record_type, RecordType::AXFR | RecordType::IXFR | RecordType::SOA | RecordType::NS) {
        return None;
    }

    let target =
        parse_subject(&labels, question.record_type).filter(|it| matches!(it.subject, DnsSubject::Query(_)))?;
    let datacenter = match target.location {
        LookupScope::Datacenter(named) => DatacenterName::new(named).ok()?,
        LookupScope::Default => zone.datacenter.clone(),
        LookupScope::Search(_) => return None,
    };

    let nothing = State::default();
    let unrestricted = Authority::unrestricted();
    let lookup = DnsLookup { question, domain, zone, view: nothing.view(&unrestricted), depth: 0, budget: None };
    let unknown = lookup.not_found(DraftDependencies::Topics(Vec::new()));
    let target = RemoteDnsTarget::Datacenter { datacenter, subject: target.subject };
    Some(DnsResolution::AskRemote { target, unknown })
}

/// Builds a draft from the slice of one datacenter, using the zone of that datacenter regardless of the one in the
/// name. For a prepared query, `query` is its definition and `client` is the address to sort by for `_ip`. Returns
/// `None` if such a question never needs a slice.
pub fn draft_from_slice(
    question: &DnsQuestion,
    query: Option<&PreparedQueryDefinition>,
    view: View<'_>,
    zone: &Zone,
    client: IpAddr,
) -> Option<AnswerDraft> {
    let (domain, labels) = zone.split_name(&question.name)?;
    let target = parse_subject(&labels, question.record_type)?;
    let lookup = DnsLookup { question, domain, zone, view, depth: 0, budget: None };
    Some(match (&target.subject, query) {
        (DnsSubject::Query(_), Some(query)) => lookup.answer_selected(query, Some(client)),
        (subject, _) => lookup.answer_subject(subject),
    })
}

/// Resolves a question after following `depth` aliases, which share one budget.
fn resolve_at_depth(
    question: &DnsQuestion,
    view: View<'_>,
    zone: &Zone,
    depth: usize,
    budget: Option<&AliasBudget>,
) -> DnsResolution {
    let Some((domain, labels)) = zone.split_name(&question.name) else {
        return resolve_reverse(question, view, zone);
    };
    if matches!(question.record_type, RecordType::AXFR | RecordType::IXFR) {
        return DnsResolution::NotImplemented;
    }

    let lookup = DnsLookup { question, domain, zone, view, depth, budget };
    match question.record_type {
        RecordType::SOA | RecordType::NS if !labels.is_empty() && zone.has_names_below(&question.name) => {
            return DnsResolution::Answer(lookup.empty_non_terminal(DraftDependencies::Topics(Vec::new())));
        }
        RecordType::SOA => return DnsResolution::Answer(lookup.answer_soa()),
        RecordType::NS => return DnsResolution::Answer(lookup.answer_ns()),
        _ => {}
    }

    let unknown = || lookup.not_found(DraftDependencies::Topics(Vec::new()));
    let Some(target) = parse_subject(&labels, question.record_type) else {
        // `search consul` makes every short name look like a datacenter, and musl stops at a name that exists.
        let Some(datacenter) = zone.possible_datacenter(&question.name) else {
            return DnsResolution::Answer(unknown());
        };
        let subject = DnsSubject::Service { name: SERVER_SERVICE.into(), tag: None, connect: false, port: None };
        let unknown = lookup.negative_answer(ResponseCode::NxDomain, DraftDependencies::Everything);
        return DnsResolution::AskRemote { target: RemoteDnsTarget::Datacenter { datacenter, subject }, unknown };
    };

    let subject = target.subject;
    let is_local = target.location.is_local(&zone.datacenter);
    let needs_no_records = matches!(subject, DnsSubject::Address(_) | DnsSubject::Unsupported);
    match target.location {
        LookupScope::Default => lookup.resolve_with_failover(subject),
        LookupScope::Search(scope) => lookup.resolve_by_search(subject, scope, unknown()),
        LookupScope::Datacenter(_) if is_local || needs_no_records => lookup.resolve_locally(subject),
        LookupScope::Datacenter(name) => {
            let Ok(datacenter) = DatacenterName::new(name) else { return DnsResolution::Answer(unknown()) };
            DnsResolution::AskRemote { target: RemoteDnsTarget::Datacenter { datacenter, subject }, unknown: unknown() }
        }
    }
}

/// Answers reverse lookups, always in the primary domain.
fn resolve_reverse(question: &DnsQuestion, view: View<'_>, zone: &Zone) -> DnsResolution {
    let arpa = DomainName::from_labels([&b"arpa"[..]]);
    let Some(labels) = arpa.and_then(|arpa| question.name.labels_within(&arpa)) else {
        return DnsResolution::OutsideZone;
    };
    let lookup = DnsLookup { question, domain: &zone.domain, zone, view, depth: 0, budget: None };
    let address = reverse_address(question);
    if let Some(draft) = address.and_then(|ip| lookup.answer_ptr(ip)) {
        return DnsResolution::Answer(draft);
    }

    // The catalog is not consulted for a network or for another record type, so such a name may exist.
    let may_exist = address.is_none() && subject::is_reverse_prefix(&labels);
    let code = if may_exist { ResponseCode::NoError } else { ResponseCode::NxDomain };
    DnsResolution::UnknownAddress(AnswerDraft::empty(code, DraftDependencies::Everything))
}
