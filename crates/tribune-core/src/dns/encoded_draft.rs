//! Drafts in wire format. Each record is encoded once; the parts that vary per answer (owner name, message offset and
//! serial number) are filled in when the answer is written.

use std::collections::BTreeMap;

use super::answer_draft::{AnswerDraft, DraftDependencies, MessageSection};
use super::domain_name::DomainName;
use super::extended_error::ExtendedDnsError;
use super::record::{DnsRecord, RecordData, RecordOwner, RecordType, ResponseCode, SoaData};

/// A draft with every record encoded.
#[derive(Debug, Clone)]
pub struct EncodedDraft {
    pub(super) code: ResponseCode,
    pub(super) extended_error: Option<ExtendedDnsError>,
    pub(super) answer: Vec<EncodedRecord>,
    pub(super) authority: Vec<EncodedRecord>,
    pub(super) additional: Vec<EncodedRecord>,
    /// One set of records, or the alternatives of which one is chosen.
    pub(super) sets: Vec<Vec<EncodedBundle>>,
    pub(super) shuffled: bool,
    pub(super) group_ends: Vec<usize>,
    pub(super) set_section: MessageSection,
    pub(super) records_max: usize,
    pub(super) is_client_specific: bool,
    /// Whether the sets hold SRV records, of which fewer fit into a message.
    pub(super) has_srv_records: bool,
    /// Whether several records share an additional one.
    pub(super) repeats_additional: bool,
}

/// A record and the additional records that are sent with it.
#[derive(Debug, Clone)]
pub(super) struct EncodedBundle {
    pub(super) answer: EncodedRecord,
    pub(super) additional: Vec<AdditionalRecord>,
}

#[derive(Debug, Clone)]
pub(super) struct AdditionalRecord {
    pub(super) record: EncodedRecord,
    /// Whether the client needs it to use the answer: the first record of the target, or of the name that the target is
    /// an alias for.
    pub(super) essential: bool,
    /// An ID shared by equal records, for deduplication.
    pub(super) identity: usize,
}

/// A record in wire form, without its owner's name.
#[derive(Debug, Clone)]
pub(super) struct EncodedRecord {
    pub(super) owner: EncodedOwner,
    /// Everything after the owner: type, class, TTL, length, data.
    pub(super) rest: Box<[u8]>,
    /// Offset in `rest` of the record's target name.
    pub(super) target_at: Option<usize>,
    /// Offset in `rest` of the serial number.
    pub(super) serial_at: Option<usize>,
}

#[derive(Debug, Clone)]
pub(super) enum EncodedOwner {
    Question,
    /// The target of the record it is sent with, which is this name.
    Target(Box<[u8]>),
    Name(Box<[u8]>),
}

/// The level of name compression.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NameCompression {
    /// Pointers to the question and to targets. Only for messages within pointer range.
    Pointers,
    /// Pointers to the question only.
    QuestionPointer,
    /// No compression.
    Full,
}

/// Length of a compression pointer.
const POINTER_BYTES: usize = 2;

impl From<&AnswerDraft> for EncodedDraft {
    fn from(draft: &AnswerDraft) -> Self {
        let fixed = |records: &[DnsRecord]| records.iter().map(|record| EncodedRecord::new(record, None)).collect();
        let mut identities = BTreeMap::new();
        let mut mentions = 0;
        let mut sets = Vec::with_capacity(draft.sets.len());
        for units in &draft.sets {
            let mut set = Vec::with_capacity(units.len());
            for unit in units {
                mentions += unit.additional.len();
                let extras = encode_additional(&unit.answer, &unit.additional, &mut identities);
                set.push(EncodedBundle { answer: EncodedRecord::new(&unit.answer, None), additional: extras });
            }
            sets.push(set);
        }

        let first = draft.sets.iter().flatten().next();
        Self {
            code: draft.code,
            extended_error: draft.extended_error,
            answer: fixed(&draft.answer),
            authority: fixed(&draft.authority),
            additional: fixed(&draft.additional),
            sets,
            shuffled: draft.shuffled,
            group_ends: draft.group_ends.clone(),
            set_section: draft.set_section,
            records_max: draft.records_max,
            is_client_specific: draft.is_client_specific,
            has_srv_records: first.is_some_and(|unit| unit.answer.data.record_type() == RecordType::SRV),
            repeats_additional: identities.len() < mentions,
        }
    }
}

impl EncodedDraft {
    /// An answer without records.
    pub fn from_code(code: ResponseCode) -> Self {
        Self::from(&AnswerDraft::empty(code, DraftDependencies::Everything))
    }

    /// Returns the approximate memory usage in bytes.
    pub fn memory_bytes(&self) -> usize {
        let fixed = self.answer.iter().chain(&self.authority).chain(&self.additional);
        let units = self.sets.iter().flatten();
        let of_units = units
            .flat_map(|unit| std::iter::once(&unit.answer).chain(unit.additional.iter().map(|extra| &extra.record)));
        fixed
            .chain(of_units)
            .map(|fragment| size_of::<AdditionalRecord>() + fragment.encoded_len(NameCompression::QuestionPointer, 0))
            .sum()
    }
}

fn encode_additional<'r>(
    answer: &DnsRecord,
    extras: &'r [DnsRecord],
    identities: &mut BTreeMap<&'r DnsRecord, usize>,
) -> Vec<AdditionalRecord> {
    let mut target_name = answer.data.target().cloned();
    let mut prepared = Vec::with_capacity(extras.len());
    for record in extras {
        let owner = match &record.owner {
            RecordOwner::Question => None,
            RecordOwner::Name(name) => Some(name),
        };
        let essential =
            owner.zip(target_name.as_ref()).is_some_and(|(owner, target_name)| owner.eq_ignore_case(target_name));
        if essential {
            target_name = match &record.data {
                RecordData::Cname(next) => Some(next.clone()),
                _ => None,
            };
        }

        let next = identities.len();
        let identity = *identities.entry(record).or_insert(next);
        prepared.push(AdditionalRecord {
            record: EncodedRecord::new(record, answer.data.target()),
            essential,
            identity,
        });
    }
    prepared
}

impl EncodedRecord {
    /// Encodes a record; `target` is a name that is written before it.
    fn new(record: &DnsRecord, target: Option<&DomainName>) -> Self {
        let owner = match &record.owner {
            RecordOwner::Question => EncodedOwner::Question,
            RecordOwner::Name(name) if Some(name) == target => EncodedOwner::Target(name.as_wire().into()),
            RecordOwner::Name(name) => EncodedOwner::Name(name.as_wire().into()),
        };

        let mut rest = Vec::with_capacity(64);
        rest.extend_from_slice(&record.data.record_type().0.to_be_bytes());
        rest.extend_from_slice(&CLASS_IN.to_be_bytes());
        rest.extend_from_slice(&record.ttl.to_be_bytes());
        rest.extend_from_slice(&[0, 0]);

        let data_at = rest.len();
        let (target_at, serial_at) = write_data(&record.data, &mut rest);
        let length = (rest.len() - data_at) as u16;
        rest[data_at - 2..data_at].copy_from_slice(&length.to_be_bytes());
        Self { owner, rest: rest.into_boxed_slice(), target_at, serial_at }
    }

    pub(super) fn is_alias(&self) -> bool {
        self.rest.starts_with(&RecordType::CNAME.0.to_be_bytes())
    }

    /// Returns the record's length in a message whose question name is `question_bytes` long.
    pub(super) fn encoded_len(&self, naming: NameCompression, question_bytes: usize) -> usize {
        let owner = match (&self.owner, naming) {
            (EncodedOwner::Question, NameCompression::Full) => question_bytes,
            (EncodedOwner::Question, _) | (EncodedOwner::Target(_), NameCompression::Pointers) => POINTER_BYTES,
            (EncodedOwner::Target(name) | EncodedOwner::Name(name), _) => name.len(),
        };
        owner + self.rest.len()
    }
}

/// The class of every record.
const CLASS_IN: u16 = 1;
/// Maximum TXT length: 255 strings of 255 bytes plus their length bytes stay below 65,536.
const TXT_BYTES_MAX: usize = 255 * 255;

/// Appends the record data and returns the offsets in `out` of its target name and serial number.
fn write_data(data: &RecordData, out: &mut Vec<u8>) -> (Option<usize>, Option<usize>) {
    match data {
        RecordData::A(ip) => out.extend_from_slice(&ip.octets()),
        RecordData::Aaaa(ip) => out.extend_from_slice(&ip.octets()),
        RecordData::Ptr(name) | RecordData::Cname(name) | RecordData::Ns(name) => {
            out.extend_from_slice(name.as_wire());
            return (Some(out.len() - name.as_wire().len()), None);
        }
        RecordData::Srv { priority, weight, port, target } => {
            for number in [priority, weight, port] {
                out.extend_from_slice(&number.to_be_bytes());
            }
            out.extend_from_slice(target.as_wire());
            return (Some(out.len() - target.as_wire().len()), None);
        }
        RecordData::Txt(text) => write_txt(text, out),
        RecordData::Soa(soa) => return (None, Some(write_soa(soa, out))),
    }
    (None, None)
}

fn write_txt(text: &str, out: &mut Vec<u8>) {
    let text = &text.as_bytes()[..text.len().min(TXT_BYTES_MAX)];
    if text.is_empty() {
        out.push(0);
    }
    for piece in text.chunks(255) {
        out.push(piece.len() as u8);
        out.extend_from_slice(piece);
    }
}

fn write_soa(soa: &SoaData, out: &mut Vec<u8>) -> usize {
    let SoaData { primary, mailbox, refresh, retry, expire, minimum } = soa;
    out.extend_from_slice(primary.as_wire());
    out.extend_from_slice(mailbox.as_wire());
    let serial_at = out.len();
    for number in [&0, refresh, retry, expire, minimum] {
        out.extend_from_slice(&number.to_be_bytes());
    }
    serial_at
}
