//! Conversion between the records of `tribune_core::dns` and those of hickory.

use hickory_proto::ProtoError;
use hickory_proto::op::{self, Header, Message};
use hickory_proto::rr::rdata::{A, AAAA, CNAME, NS, PTR, SOA, SRV, TXT};
use hickory_proto::rr::{Name, RData, Record};
use hickory_proto::serialize::binary::{BinDecodable, BinDecoder, EncodedSize};
use tribune_core::dns::{DnsRecord, DomainName, RecordData, RecordOwner, ResponseCode};

/// The bytes of a message header.
pub(crate) const HEADER_BYTES: usize = Header::LEN;
/// The bytes of a record's type, class, TTL and data length.
const RECORD_HEADER_BYTES: usize = 10;
/// Maximum length of one string of a TXT record.
const TXT_STRING_BYTES_MAX: usize = 255;

pub(crate) fn to_hickory_code(code: ResponseCode) -> op::ResponseCode {
    (code as u16).into()
}

pub(crate) fn to_hickory_name(name: &DomainName) -> Result<Name, ProtoError> {
    Ok(Name::read(&mut BinDecoder::new(name.as_wire()))?)
}

/// Converts a record of the answer for the name `question`. An SOA record gets the serial number 0.
pub(crate) fn to_hickory_record(record: &DnsRecord, question: &Name) -> Result<Record, ProtoError> {
    let owner = match &record.owner {
        RecordOwner::Question => question.clone(),
        RecordOwner::Name(name) => to_hickory_name(name)?,
    };
    let data = match &record.data {
        RecordData::A(ip) => RData::A(A(*ip)),
        RecordData::Aaaa(ip) => RData::AAAA(AAAA(*ip)),
        RecordData::Cname(name) => RData::CNAME(CNAME(to_hickory_name(name)?)),
        RecordData::Ns(name) => RData::NS(NS(to_hickory_name(name)?)),
        RecordData::Ptr(name) => RData::PTR(PTR(to_hickory_name(name)?)),
        RecordData::Srv { priority, weight, port, target } => {
            RData::SRV(SRV::new(*priority, *weight, *port, to_hickory_name(target)?))
        }
        RecordData::Txt(text) => RData::TXT(to_hickory_txt(text)?),
        RecordData::Soa(soa) => RData::SOA(SOA::new(
            to_hickory_name(&soa.primary)?,
            to_hickory_name(&soa.mailbox)?,
            0,
            soa.refresh.cast_signed(),
            soa.retry.cast_signed(),
            soa.expire.cast_signed(),
            soa.minimum,
        )),
    };
    Ok(Record::from_rdata(owner, record.ttl, data))
}

fn to_hickory_txt(text: &str) -> Result<TXT, ProtoError> {
    let mut strings: Vec<&[u8]> = text.as_bytes().chunks(TXT_STRING_BYTES_MAX).collect();
    // A TXT record must have at least one string.
    if strings.is_empty() {
        strings.push(b"");
    }
    TXT::try_new(strings.into_iter()).map_err(|error| ProtoError::from(error.to_string()))
}

/// Returns the size of a record without name compression, which no encoding of it exceeds.
pub(crate) fn uncompressed_bytes(record: &DnsRecord, question: &Name) -> usize {
    let owner = match &record.owner {
        RecordOwner::Question => name_bytes(question),
        RecordOwner::Name(name) => name.as_wire().len(),
    };
    let data = match &record.data {
        RecordData::A(ip) => ip.octets().len(),
        RecordData::Aaaa(ip) => ip.octets().len(),
        RecordData::Cname(name) | RecordData::Ns(name) | RecordData::Ptr(name) => name.as_wire().len(),
        RecordData::Srv { target, .. } => 3 * size_of::<u16>() + target.as_wire().len(),
        RecordData::Txt(text) => text.len() + text.len().div_ceil(TXT_STRING_BYTES_MAX).max(1),
        RecordData::Soa(soa) => soa.primary.as_wire().len() + soa.mailbox.as_wire().len() + 5 * size_of::<u32>(),
    };
    owner + RECORD_HEADER_BYTES + data
}

/// Returns the size of a name without compression.
pub(crate) fn name_bytes(name: &Name) -> usize {
    name.iter().map(|label| 1 + label.len()).sum::<usize>() + 1
}

/// The address and alias records in another server's answer, or `None` if it is malformed.
pub(crate) fn address_records(message: &[u8]) -> Option<Vec<DnsRecord>> {
    let message = Message::from_vec(message).ok()?;
    let usable = message.answers.iter().filter_map(|record| {
        let data = match &record.data {
            RData::A(ip) => RecordData::A(ip.0),
            RData::AAAA(ip) => RecordData::Aaaa(ip.0),
            RData::CNAME(name) => RecordData::Cname(DomainName::from_labels(name.0.iter())?),
            _ => return None,
        };
        Some(DnsRecord {
            owner: RecordOwner::Name(DomainName::from_labels(record.name.iter())?),
            ttl: record.ttl,
            data,
        })
    });
    Some(usable.collect())
}

#[cfg(test)]
mod tests {
    use hickory_proto::serialize::binary::{BinEncodable, BinEncoder, NameEncoding};
    use tribune_core::dns::SoaData;

    use super::*;

    #[test]
    fn calculated_sizes_match_the_encoder() {
        let longest = DomainName::parse(&[63, 63, 63, 61].map(|length| "x".repeat(length)).join(".")).unwrap();
        let name = || longest.clone();
        let soa = SoaData { primary: name(), mailbox: name(), refresh: u32::MAX, retry: 2, expire: 3, minimum: 4 };
        let texts = [0, 1, 255, 256].map(|length| RecordData::Txt("x".repeat(length).into()));
        let others = [
            RecordData::A(std::net::Ipv4Addr::LOCALHOST),
            RecordData::Aaaa(std::net::Ipv6Addr::LOCALHOST),
            RecordData::Cname(name()),
            RecordData::Ns(name()),
            RecordData::Ptr(name()),
            RecordData::Srv { priority: 1, weight: 2, port: 3, target: name() },
            RecordData::Soa(Box::new(soa)),
        ];

        let question = Name::from_ascii("web.service.consul.").unwrap();
        let owners = [RecordOwner::Question, RecordOwner::Name(name())].into_iter().cycle();
        for (data, owner) in texts.into_iter().chain(others).zip(owners) {
            let record = DnsRecord { owner, ttl: 1, data };
            let mut bytes = Vec::new();
            let mut encoder = BinEncoder::new(&mut bytes);
            encoder.set_name_encoding(NameEncoding::Uncompressed);
            to_hickory_record(&record, &question).unwrap().emit(&mut encoder).unwrap();
            assert_eq!(bytes.len(), uncompressed_bytes(&record, &question), "{record:?}");
        }
    }
}
