//! The records of an answer in wire format, from which a message with any selection and order is copied together.
//!
//! hickory encodes each record once, without its owner and without compression, so that its bytes are valid at any
//! position. Encoding every message instead takes more time than the rest of a query, system calls included.
//!
//! Only owners are compressed, because they are nearly all the repetition: each is the question, or the target of an
//! earlier record.

use std::collections::HashMap;
use std::ops::Range;

use foldhash::fast::RandomState;
use hickory_proto::ProtoError;
use hickory_proto::serialize::binary::NameEncoding;
use tribune_core::dns::{DnsRecord, RecordData, RecordOwner};

use crate::convert::{HEADER_BYTES, encode_without_owner};

/// The bits that mark two bytes as a pointer to a name (RFC 1035, section 4.1.4). The others hold its offset.
const POINTER_MARK: u16 = 0xc000;
/// The pointer to the name of the question, which follows the header.
const QUESTION_POINTER: u16 = POINTER_MARK | HEADER_BYTES as u16;
/// The five numbers that end an SOA record. The first is its serial number.
const SOA_NUMBERS_BYTES: usize = 5 * size_of::<u32>();

/// A table of encoded records.
#[derive(Debug, Default)]
pub(crate) struct EncodedRecords {
    bytes: Box<[u8]>,
    records: Box<[EncodedRecord]>,
}

/// What a message needs besides its records.
#[derive(Clone, Copy)]
pub(crate) struct RecordEncoding<'a> {
    /// The name of the question as it was sent. Clients that vary its letter case expect the same in the records.
    pub(crate) question: &'a [u8],
    pub(crate) names: NameEncoding,
    /// The serial number of an SOA record.
    pub(crate) serial: u32,
}

/// One record, as ranges of [`EncodedRecords::bytes`].
#[derive(Debug)]
struct EncodedRecord {
    owner: EncodedOwner,
    /// The type, class, TTL and data.
    rest: Range<u32>,
    ending: RecordEnding,
}

#[derive(Debug)]
enum EncodedOwner {
    Question,
    /// A name that is also the target with this number.
    Target(u32, Range<u32>),
    Other(Range<u32>),
}

/// The last bytes of a record, if a message treats them specially.
#[derive(Debug, Clone, Copy)]
enum RecordEnding {
    /// A name that later owners can point to. Equal names have one number, which is the position of the first record.
    Target {
        number: u32,
        bytes: u8,
    },
    SoaNumbers,
    Other,
}

impl EncodedRecords {
    /// Encodes a table of records. Fails if hickory rejects one.
    pub(crate) fn new(table: &[&DnsRecord]) -> Result<Self, ProtoError> {
        let mut targets: HashMap<&[u8], u32, RandomState> = HashMap::default();
        for (position, record) in (0..).zip(table) {
            if let Some(target) = record.data.target() {
                targets.entry(target.as_wire()).or_insert(position);
            }
        }

        let mut bytes = Vec::new();
        let mut records = Vec::with_capacity(table.len());
        let mut scratch = Vec::new();
        for record in table {
            let owner = match &record.owner {
                RecordOwner::Question => EncodedOwner::Question,
                RecordOwner::Name(name) => {
                    let range = append(&mut bytes, name.as_wire());
                    match targets.get(name.as_wire()) {
                        Some(number) => EncodedOwner::Target(*number, range),
                        None => EncodedOwner::Other(range),
                    }
                }
            };
            let rest = append(&mut bytes, encode_without_owner(record, &mut scratch)?);
            let ending = if let Some(target) = record.data.target() {
                RecordEnding::Target { number: targets[target.as_wire()], bytes: target.as_wire().len() as u8 }
            } else if matches!(record.data, RecordData::Soa(_)) {
                RecordEnding::SoaNumbers
            } else {
                RecordEnding::Other
            };
            records.push(EncodedRecord { owner, rest, ending });
        }
        Ok(Self { bytes: bytes.into(), records: records.into() })
    }

    /// Returns the approximate memory usage in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.bytes.len() + size_of_val(&*self.records)
    }

    /// Returns a size that no selection of the records exceeds.
    pub(crate) fn uncompressed_bytes(&self, question: &[u8]) -> usize {
        self.bytes.len() + self.records.len() * question.len()
    }

    /// Appends the records at `positions` to a message that ends with its question, for as long as the message stays
    /// within `bytes_max`. Returns their number.
    pub(crate) fn write(
        &self,
        positions: &[usize],
        encoding: RecordEncoding<'_>,
        message: &mut Vec<u8>,
        bytes_max: usize,
    ) -> usize {
        let is_compressed = matches!(encoding.names, NameEncoding::Compressed);
        // The pointer to each target that the message has so far, by its number.
        let mut pointers: Vec<Option<u16>> = vec![None; self.records.len()];
        for (count, position) in positions.iter().enumerate() {
            let record = &self.records[*position];
            let start = message.len();
            let (owner, pointer) = match &record.owner {
                EncodedOwner::Question => (encoding.question, Some(QUESTION_POINTER)),
                EncodedOwner::Target(number, name) => (self.slice(name), pointers[*number as usize]),
                EncodedOwner::Other(name) => (self.slice(name), None),
            };
            match pointer {
                Some(pointer) if is_compressed => message.extend_from_slice(&pointer.to_be_bytes()),
                _ => message.extend_from_slice(owner),
            }
            message.extend_from_slice(self.slice(&record.rest));

            let end = message.len();
            if end > bytes_max {
                message.truncate(start);
                return count;
            }
            match record.ending {
                RecordEnding::Target { number, bytes } => {
                    let pointer = &mut pointers[number as usize];
                    *pointer = pointer.or(pointer_to(end - usize::from(bytes)));
                }
                RecordEnding::SoaNumbers => {
                    let serial = encoding.serial.to_be_bytes();
                    message[end - SOA_NUMBERS_BYTES..][..serial.len()].copy_from_slice(&serial);
                }
                RecordEnding::Other => {}
            }
        }
        positions.len()
    }

    fn slice(&self, range: &Range<u32>) -> &[u8] {
        &self.bytes[range.start as usize..range.end as usize]
    }
}

/// Appends `part`, and returns its range.
fn append(bytes: &mut Vec<u8>, part: &[u8]) -> Range<u32> {
    let start = bytes.len() as u32;
    bytes.extend_from_slice(part);
    start..bytes.len() as u32
}

/// Returns the pointer to an offset of a message, or `None` beyond the first 16 KiB.
fn pointer_to(offset: usize) -> Option<u16> {
    let offset = u16::try_from(offset).ok()?;
    if offset & POINTER_MARK == 0 { Some(POINTER_MARK | offset) } else { None }
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, Ipv6Addr};

    use hickory_proto::op::{Message, Query};
    use hickory_proto::rr::{Name, RData, Record, RecordType};
    use proptest::prelude::{Just, ProptestConfig, Strategy, any, prop_assert, prop_assert_eq, prop_oneof, proptest};
    use tribune_core::dns::{DomainName, SoaData};

    use super::*;
    use crate::convert::{to_hickory_data, to_hickory_name};

    const SERIAL: u32 = 0x0102_0304;

    /// Few different names, so that owners and targets often match, some only in another letter case.
    fn name() -> impl Strategy<Value = DomainName> {
        "([aAb]|x{63})\\.(node|addr)\\.consul".prop_map(|text| DomainName::parse(&text).unwrap())
    }

    fn record() -> impl Strategy<Value = DnsRecord> {
        let soa = |(primary, mailbox)| SoaData { primary, mailbox, refresh: 1, retry: 2, expire: 3, minimum: 4 };
        let data = prop_oneof![
            any::<Ipv4Addr>().prop_map(RecordData::A),
            any::<Ipv6Addr>().prop_map(RecordData::Aaaa),
            name().prop_map(RecordData::Cname),
            name().prop_map(RecordData::Ns),
            name().prop_map(RecordData::Ptr),
            (any::<u16>(), name()).prop_map(|(port, target)| RecordData::Srv { priority: 1, weight: 2, port, target }),
            (0..3000_usize).prop_map(|length| RecordData::Txt("t".repeat(length).into())),
            (name(), name()).prop_map(move |names| RecordData::Soa(Box::new(soa(names)))),
        ];
        let owner = prop_oneof![Just(RecordOwner::Question), name().prop_map(RecordOwner::Name)];
        (owner, any::<u16>(), data).prop_map(|(owner, ttl, data)| DnsRecord { owner, ttl: ttl.into(), data })
    }

    /// Returns the record that hickory would encode.
    fn expected(record: &DnsRecord, question: &Name) -> Record {
        let owner = match &record.owner {
            RecordOwner::Question => question.clone(),
            RecordOwner::Name(name) => to_hickory_name(name).unwrap(),
        };
        let mut data = to_hickory_data(&record.data).unwrap();
        if let RData::SOA(soa) = &mut data {
            soa.serial = SERIAL;
        }
        Record::from_rdata(owner, record.ttl, data)
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn a_copied_message_decodes_to_its_records(
            table in proptest::collection::vec(record(), 1..40),
            picks in proptest::collection::vec(any::<proptest::sample::Index>(), 0..200),
            is_compressed in any::<bool>(),
            bytes_max in 100..65_535_usize,
        ) {
            let question = Name::from_ascii("wEb.service.consul.").unwrap();
            let mut query = Message::query();
            query.add_query(Query::query(question.clone(), RecordType::ANY));
            let mut message = query.to_vec().unwrap();
            let names = if is_compressed { NameEncoding::Compressed } else { NameEncoding::Uncompressed };
            let encoding = RecordEncoding { question: b"\x03wEb\x07service\x06consul\0", names, serial: SERIAL };

            let records = EncodedRecords::new(&table.iter().collect::<Vec<_>>()).unwrap();
            let positions: Vec<usize> = picks.iter().map(|pick| pick.index(table.len())).collect();
            let count = records.write(&positions, encoding, &mut message, bytes_max);
            prop_assert!(message.len() <= bytes_max);
            if let Some(one_more) = positions.get(..=count) {
                let mut longer = query.to_vec().unwrap();
                records.write(one_more, encoding, &mut longer, usize::MAX);
                prop_assert!(longer.len() > bytes_max);
            }

            // The number of answers.
            message[6..8].copy_from_slice(&(count as u16).to_be_bytes());
            let decoded = Message::from_vec(&message).unwrap().answers;
            // Unlike its equality, the text of a record has the TTL and the letter case.
            let decoded: Vec<String> = decoded.iter().map(Record::to_string).collect();
            let written = positions[..count].iter().map(|position| expected(&table[*position], &question).to_string());
            prop_assert_eq!(decoded, written.collect::<Vec<_>>());
        }
    }
}
