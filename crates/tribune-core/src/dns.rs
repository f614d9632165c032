//! DNS without sockets and without a DNS library: from a question to the bytes of its answer.
//!
//! [`resolve_question`] turns a question into an [`AnswerDraft`]: everything an answer could hold, the same for all clients and therefore
//! cacheable. [`EncodedDraft`] is a draft in wire form. [`EncodedDraft::render`] chooses from it for one client: in random
//! order, as much as the client accepts.
//!
//! ```text
//!  DnsQuestion ── resolve_question ──► AnswerDraft ── encode ──► EncodedDraft ── render ──► DnsAnswer ──► bytes
//! ```

mod answer;
mod answer_draft;
mod domain_name;
mod encoded_draft;
mod lookup;
mod record;
mod subject;
mod zone;

use std::net::IpAddr;

pub use answer::{DnsAnswer, DnsRequest, DnsTransport, Edns, UDP_BYTES_MAX};
pub use answer_draft::{AnswerDraft, COPIED_RECORDS_MAX, DraftDependencies, MessageSection, RecordBundle};
pub use domain_name::{DomainName, NAME_WIRE_BYTES_MAX};
pub use encoded_draft::EncodedDraft;
pub use lookup::ALIAS_DEPTH_MAX;
pub use record::{DnsRecord, RecordData, RecordOwner, RecordType, ResponseCode, SoaData};
pub use subject::DnsSubject;
pub use zone::{ServiceTtls, SoaTimes, Zone};

use lookup::{AliasBudget, DnsLookup};

use crate::authority::Authority;
use crate::ids::{DatacenterName, FoldedName};
use crate::prepared_query::PreparedQueryDefinition;
use crate::state::{State, Topic, View};

/// A question: a name and a type. The class is ignored; every record is of class IN.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct DnsQuestion {
    /// The name as it was sent.
    pub name: DomainName,
    /// The type asked for.
    pub record_type: RecordType,
}

/// How a question is to be answered.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DnsResolution {
    /// From the state at hand.
    Answer(AnswerDraft),
    /// From what another datacenter has: the caller fetches a slice of its state, from which [`draft_from_slice`] makes the
    /// answer.
    AskDatacenter {
        /// Which datacenter to ask. The zone's own one stands for a prepared query that finds nothing here and may fail
        /// over to others.
        datacenter: DatacenterName,
        /// What to fetch.
        subject: DnsSubject,
        /// The answer when there is no such datacenter.
        unknown: AnswerDraft,
    },
    /// A reverse question for an address that nothing here has. Recursors may know it; the draft is for when there are
    /// none.
    UnknownAddress(AnswerDraft),
    /// The name is outside our zone: forwarded to a recursor, or refused.
    OutsideZone,
    /// A zone transfer was asked for.
    NotImplemented,
}

/// Decides how to answer `question` from what `view` shows of the zone's datacenter.
pub fn resolve_question(question: &DnsQuestion, view: View<'_>, zone: &Zone) -> DnsResolution {
    resolve_at_depth(question, view, zone, (0, Some(&AliasBudget::default())))
}

/// The same from the slice of [`needed_topic`]. The targets of aliases are left to the caller, as
/// [`AnswerDraft::external_names`].
pub fn resolve_from_slice(question: &DnsQuestion, view: View<'_>, zone: &Zone) -> DnsResolution {
    resolve_at_depth(question, view, zone, (0, None))
}

/// Returns the address whose name a reverse question asks for.
pub fn reverse_address(question: &DnsQuestion) -> Option<IpAddr> {
    let arpa = DomainName::from_labels([&b"arpa"[..]])?;
    let asks_for_name = matches!(question.record_type, RecordType::PTR | RecordType::ANY);
    subject::parse_reverse_labels(&question.name.labels_within(&arpa)?).filter(|_| asks_for_name)
}

/// The topic whose slice is needed to answer `question` about the zone's own datacenter; none when the answer needs no
/// records, or is not ours to give. For client agents, which hold no catalog.
pub fn needed_topic(question: &DnsQuestion, zone: &Zone) -> Option<Topic> {
    let servers = || Some(Topic::Service(FoldedName::new(lookup::SERVER_SERVICE)));
    let Some((_, labels)) = zone.split_name(&question.name) else {
        return reverse_address(question).map(|_| Topic::Nodes);
    };
    match question.record_type {
        RecordType::AXFR | RecordType::IXFR => None,
        RecordType::SOA | RecordType::NS => servers(),
        kind => {
            let target = subject::parse_subject(&labels, kind)?;
            let is_here = |dc: &str| dc.eq_ignore_ascii_case(zone.datacenter.as_str());
            target.subject.topic().filter(|_| target.datacenter.is_none_or(|dc| is_here(&dc)))
        }
    }
}

/// How client agents, which hold no catalog, answer a question about a prepared query: by asking a server, in their own
/// datacenter as well. No topic covers all that such an answer depends on. `None` when the question is another one.
pub fn resolve_prepared_query(question: &DnsQuestion, zone: &Zone) -> Option<DnsResolution> {
    let (domain, labels) = zone.split_name(&question.name)?;
    if matches!(question.record_type, RecordType::AXFR | RecordType::IXFR | RecordType::SOA | RecordType::NS) {
        return None;
    }
    let target = subject::parse_subject(&labels, question.record_type)
        .filter(|it| matches!(it.subject, DnsSubject::Query(_)))?;
    let datacenter = match target.datacenter {
        Some(named) => DatacenterName::new(named).ok()?,
        None => zone.datacenter.clone(),
    };
    let nothing = State::default();
    let everyone = Authority::unrestricted();
    let lookup = DnsLookup { question, domain, zone, view: nothing.view(&everyone), depth: 0, budget: None };
    let unknown = lookup.nx_domain(DraftDependencies::Topics(Vec::new()));
    Some(DnsResolution::AskDatacenter { datacenter, subject: target.subject, unknown })
}

/// Answers a question from the slice that was fetched for it ([`DnsResolution::AskDatacenter`]), in the zone of the datacenter that sent
/// it, whichever one the name mentions. For a prepared query, `query` is its definition, and `client` is the address
/// to sort by for `_ip`. `None` when no slice is ever fetched for such a question.
pub fn draft_from_slice(
    question: &DnsQuestion,
    query: Option<&PreparedQueryDefinition>,
    view: View<'_>,
    zone: &Zone,
    client: IpAddr,
) -> Option<AnswerDraft> {
    let (domain, labels) = zone.split_name(&question.name)?;
    let target = subject::parse_subject(&labels, question.record_type)?;
    let lookup = DnsLookup { question, domain, zone, view, depth: 0, budget: None };
    Some(match (&target.subject, query) {
        (DnsSubject::Query(_), Some(query)) => lookup.answer_selected(query, Some(client)),
        (subject, _) => lookup.answer_subject(subject),
    })
}

/// The same after following `depth` aliases, which share one budget.
fn resolve_at_depth(
    question: &DnsQuestion,
    view: View<'_>,
    zone: &Zone,
    (depth, budget): (usize, Option<&AliasBudget>),
) -> DnsResolution {
    let Some((domain, labels)) = zone.split_name(&question.name) else {
        return resolve_reverse(question, view, zone);
    };
    if matches!(question.record_type, RecordType::AXFR | RecordType::IXFR) {
        return DnsResolution::NotImplemented;
    }
    let lookup = DnsLookup { question, domain, zone, view, depth, budget };
    match question.record_type {
        RecordType::SOA => return DnsResolution::Answer(lookup.answer_soa()),
        RecordType::NS => return DnsResolution::Answer(lookup.answer_ns()),
        _ => {}
    }
    let unknown = || lookup.nx_domain(DraftDependencies::Topics(Vec::new()));
    let Some(target) = subject::parse_subject(&labels, question.record_type) else {
        return DnsResolution::Answer(unknown());
    };
    let elsewhere = target.datacenter.filter(|dc| !dc.eq_ignore_ascii_case(zone.datacenter.as_str()));
    let is_here = matches!(target.subject, DnsSubject::Address(_) | DnsSubject::Unsupported);
    if let Some(dc) = elsewhere.filter(|_| !is_here) {
        let Ok(datacenter) = DatacenterName::new(dc) else { return DnsResolution::Answer(unknown()) };
        return DnsResolution::AskDatacenter { datacenter, subject: target.subject, unknown: unknown() };
    }
    let draft = lookup.answer_subject(&target.subject);
    if draft.code == ResponseCode::NxDomain && lookup.needs_execution(&target.subject) {
        let datacenter = zone.datacenter.clone();
        return DnsResolution::AskDatacenter { datacenter, subject: target.subject, unknown: draft };
    }
    DnsResolution::Answer(draft)
}

/// Answers questions for the name of an address; always in the primary domain.
fn resolve_reverse(question: &DnsQuestion, view: View<'_>, zone: &Zone) -> DnsResolution {
    let arpa = DomainName::from_labels([&b"arpa"[..]]);
    if arpa.is_none_or(|arpa| question.name.labels_within(&arpa).is_none()) {
        return DnsResolution::OutsideZone;
    }
    let lookup = DnsLookup { question, domain: &zone.domain, zone, view, depth: 0, budget: None };
    match reverse_address(question).and_then(|ip| lookup.answer_ptr(ip)) {
        Some(draft) => DnsResolution::Answer(draft),
        None => {
            DnsResolution::UnknownAddress(AnswerDraft::empty(ResponseCode::NxDomain, DraftDependencies::Everything))
        }
    }
}
