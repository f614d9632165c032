//! Conversion between the records of `tribune_core::dns` and those of hickory.

use hickory_proto::ProtoError;
use hickory_proto::op::{self, Header, Message};
use hickory_proto::rr::rdata::{A, AAAA, CNAME, NS, PTR, SOA, SRV, TXT};
use hickory_proto::rr::{Name, RData, Record};
use hickory_proto::serialize::binary::{BinDecodable, BinDecoder, BinEncodable, BinEncoder, EncodedSize, NameEncoding};
use tribune_core::dns::{DnsRecord, DomainName, RecordData, RecordOwner, ResponseCode};

/// The bytes of a message header.
pub(crate) const HEADER_BYTES: usize = Header::LEN;
/// The bytes of the root name.
const ROOT_BYTES: usize = 1;
/// Maximum length of one string of a TXT record.
const TXT_STRING_BYTES_MAX: usize = 255;

pub(crate) fn to_hickory_code(code: ResponseCode) -> op::ResponseCode {
    (code as u16).into()
}

pub(crate) fn to_hickory_name(name: &DomainName) -> Result<Name, ProtoError> {
    Ok(Name::read(&mut BinDecoder::new(name.as_wire()))?)
}

/// Returns the type, class, TTL and data of a record in wire format, without compression. An SOA record gets the serial
/// number 0.
pub(crate) fn encode_without_owner<'b>(record: &DnsRecord, buffer: &'b mut Vec<u8>) -> Result<&'b [u8], ProtoError> {
    buffer.clear();
    let mut encoder = BinEncoder::new(buffer);
    encoder.set_name_encoding(NameEncoding::Uncompressed);
    Record::from_rdata(Name::root(), record.ttl, to_hickory_data(&record.data)?).emit(&mut encoder)?;
    Ok(&buffer[ROOT_BYTES..])
}

pub(crate) fn to_hickory_data(data: &RecordData) -> Result<RData, ProtoError> {
    Ok(match data {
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
    })
}

fn to_hickory_txt(text: &str) -> Result<TXT, ProtoError> {
    let mut strings: Vec<&[u8]> = text.as_bytes().chunks(TXT_STRING_BYTES_MAX).collect();
    // A TXT record must have at least one string.
    if strings.is_empty() {
        strings.push(b"");
    }
    TXT::try_new(strings.into_iter()).map_err(|error| ProtoError::from(error.to_string()))
}

/// Returns the size of a name without compression.
pub(crate) fn name_bytes(name: &Name) -> usize {
    name.iter().map(|label| 1 + label.len()).sum::<usize>() + ROOT_BYTES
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
