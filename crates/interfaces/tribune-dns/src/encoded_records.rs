//! The records of an answer in wire format, from which a message with any selection and order is copied together.
//!
//! hickory encodes each record once, without its owner and without compression, so that its bytes are valid at any
//! position. Encoding every message instead takes more time than the rest of a query, system calls included.
//!
//! A name is compressed against the question, whose position is fixed. An owner can also point to the target of an
//! earlier record.

use std::collections::HashMap;
use std::ops::Range;

use foldhash::fast::RandomState;
use hickory_proto::ProtoError;
use hickory_proto::serialize::binary::NameEncoding;
use tribune_core::dns::{DnsRecord, DomainName, RecordData, RecordOwner};

use crate::convert::{HEADER_BYTES, encode_without_owner};

/// The bits that mark two bytes as a pointer to a name (RFC 1035, section 4.1.4). The others hold its offset.
const POINTER_MARK: u16 = 0xc000;
/// The bytes of a record's type, class, TTL and data length.
const FIELDS_BYTES: usize = 10;
/// The bytes of an SRV record between its owner and its weight: the fields and the priority.
const SRV_WEIGHT_OFFSET: usize = FIELDS_BYTES + size_of::<u16>();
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
    /// The weights that replace those of the first records, which must be SRV records.
    pub(crate) srv_weights: &'a [u16],
}

/// One record.
#[derive(Debug)]
struct EncodedRecord {
    owner: EncodedOwner,
    /// The type, class, TTL and data.
    rest: RecordPart,
    data: EncodedData,
}

#[derive(Debug)]
enum EncodedOwner {
    Question,
    /// A name that is also the target with this number.
    Target(u32, RecordPart),
    Other(RecordPart),
}

/// A part of a record in its two forms, as ranges of [`EncodedRecords::bytes`].
#[derive(Debug)]
struct RecordPart {
    plain: Range<u32>,
    compressed: Range<u32>,
}

/// The data of a record, if a message treats it specially.
#[derive(Debug, Clone, Copy)]
enum EncodedData {
    /// It ends with a name that later owners can point to, at this offset in [`EncodedRecord::rest`]. Equal names have
    /// one number, which is the position of the first record with it.
    Target {
        number: u32,
        offset: u8,
    },
    Soa,
    Other,
}

/// The bytes of a table while it is being encoded.
struct RecordBytes<'q> {
    bytes: Vec<u8>,
    question: &'q [u8],
}

impl EncodedRecords {
    /// Encodes a table of records for the name `question`, in any letter case. Fails if hickory rejects a record.
    pub(crate) fn new(table: &[&DnsRecord], question: &[u8]) -> Result<Self, ProtoError> {
        let mut targets: HashMap<&[u8], u32, RandomState> = HashMap::default();
        for (position, record) in (0..).zip(table) {
            if let Some(target) = record.data.target() {
                targets.entry(target.as_wire()).or_insert(position);
            }
        }

        let mut bytes = RecordBytes { bytes: Vec::new(), question };
        let mut records = Vec::with_capacity(table.len());
        let mut scratch = Vec::new();
        for record in table {
            let owner = match &record.owner {
                RecordOwner::Question => EncodedOwner::Question,
                RecordOwner::Name(name) => match targets.get(name.as_wire()) {
                    Some(number) => EncodedOwner::Target(*number, bytes.add_owner(name)),
                    None => EncodedOwner::Other(bytes.add_owner(name)),
                },
            };
            let plain = encode_without_owner(record, &mut scratch)?;
            let data = if let Some(target) = record.data.target().map(DomainName::as_wire) {
                EncodedData::Target { number: targets[target], offset: (plain.len() - target.len()) as u8 }
            } else if matches!(record.data, RecordData::Soa(_)) {
                EncodedData::Soa
            } else {
                EncodedData::Other
            };
            records.push(EncodedRecord { owner, rest: bytes.add_rest(plain, &record.data), data });
        }
        Ok(Self { bytes: bytes.bytes.into(), records: records.into() })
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
        let bytes_of = |part: &RecordPart| {
            let range = if is_compressed { &part.compressed } else { &part.plain };
            &self.bytes[range.start as usize..range.end as usize]
        };
        // The pointer to each target that the message has so far, by its number.
        let mut pointers: Vec<Option<u16>> = vec![None; self.records.len()];
        for (count, position) in positions.iter().enumerate() {
            let record = &self.records[*position];
            let start = message.len();
            let (owner, pointer) = match &record.owner {
                EncodedOwner::Question => (encoding.question, pointer_to(HEADER_BYTES)),
                EncodedOwner::Target(number, name) => (bytes_of(name), pointers[*number as usize]),
                EncodedOwner::Other(name) => (bytes_of(name), None),
            };
            match pointer {
                Some(pointer) if is_compressed => message.extend_from_slice(&pointer.to_be_bytes()),
                _ => message.extend_from_slice(owner),
            }
            let rest_start = message.len();
            message.extend_from_slice(bytes_of(&record.rest));

            let end = message.len();
            if end > bytes_max {
                message.truncate(start);
                return count;
            }
            if let Some(weight) = encoding.srv_weights.get(count) {
                message[rest_start + SRV_WEIGHT_OFFSET..][..size_of::<u16>()].copy_from_slice(&weight.to_be_bytes());
            }
            match record.data {
                EncodedData::Target { number, offset } => {
                    let pointer = &mut pointers[number as usize];
                    *pointer = pointer.or(pointer_to(rest_start + usize::from(offset)));
                }
                EncodedData::Soa => {
                    let serial = encoding.serial.to_be_bytes();
                    message[end - SOA_NUMBERS_BYTES..][..serial.len()].copy_from_slice(&serial);
                }
                EncodedData::Other => {}
            }
        }
        positions.len()
    }
}

impl RecordBytes<'_> {
    fn add_owner(&mut self, name: &DomainName) -> RecordPart {
        let plain = self.add(name.as_wire());
        self.add_compressed(name);
        RecordPart { compressed: plain.end..self.bytes.len() as u32, plain }
    }

    /// Adds a record without its owner, given as hickory has encoded it.
    fn add_rest(&mut self, encoded: &[u8], data: &RecordData) -> RecordPart {
        let plain = self.add(encoded);
        // The data of these types starts with its names. The target of an SRV record must not be compressed (RFC 2782).
        let names: &[&DomainName] = match data {
            RecordData::Cname(name) | RecordData::Ns(name) | RecordData::Ptr(name) => &[name],
            RecordData::Soa(soa) => &[&soa.primary, &soa.mailbox],
            RecordData::A(_) | RecordData::Aaaa(_) | RecordData::Srv { .. } | RecordData::Txt(_) => {
                return RecordPart { compressed: plain.clone(), plain };
            }
        };

        let (fields, mut rest) = encoded.split_at(FIELDS_BYTES);
        let data_start = self.add(fields).end as usize;
        for name in names {
            self.add_compressed(name);
            rest = &rest[name.as_wire().len()..];
        }
        let end = self.add(rest).end;
        let length = (end as usize - data_start) as u16;
        self.bytes[data_start - size_of::<u16>()..data_start].copy_from_slice(&length.to_be_bytes());
        RecordPart { compressed: plain.end..end, plain }
    }

    /// Adds a name, with a pointer in place of the last labels that it has in common with the question.
    fn add_compressed(&mut self, name: &DomainName) {
        let name = name.as_wire();
        let shared = label_offsets(self.question).find_map(|offset| {
            let start =
                label_offsets(name).find(|start| name[*start..].eq_ignore_ascii_case(&self.question[offset..]))?;
            Some((start, pointer_to(HEADER_BYTES + offset)?))
        });
        match shared {
            Some((start, pointer)) => self.bytes.extend(name[..start].iter().chain(&pointer.to_be_bytes())),
            None => self.bytes.extend_from_slice(name),
        }
    }

    fn add(&mut self, part: &[u8]) -> Range<u32> {
        let start = self.bytes.len() as u32;
        self.bytes.extend_from_slice(part);
        start..self.bytes.len() as u32
    }
}

/// Returns where each label of a name in wire format starts, except the root.
fn label_offsets(name: &[u8]) -> impl Iterator<Item = usize> {
    let starts = std::iter::successors(Some(0), |start| Some(start + 1 + usize::from(*name.get(*start)?)));
    starts.take_while(|start| name.get(*start).is_some_and(|length| *length > 0))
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
    use tribune_core::dns::SoaData;

    use super::*;
    use crate::convert::{to_hickory_data, to_hickory_name};

    const SERIAL: u32 = 0x0102_0304;

    /// Few different names, so that owners and targets often match, some only in another letter case.
    fn name() -> impl Strategy<Value = DomainName> {
        "([aAb]|x{63})\\.(node|service)\\.(consul|org)".prop_map(|text| DomainName::parse(&text).unwrap())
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
            let sent = b"\x03wEb\x07service\x06consul\0";
            let encoding = RecordEncoding { question: sent, names, serial: SERIAL, srv_weights: &[] };

            let records = EncodedRecords::new(&table.iter().collect::<Vec<_>>(), encoding.question).unwrap();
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
