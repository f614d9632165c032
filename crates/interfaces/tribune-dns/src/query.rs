//! The fields of a parsed request that decide its answer.

use std::net::IpAddr;

use hickory_proto::op::{LowerQuery, OpCode};
use hickory_proto::rr::rdata::opt::{ClientSubnet, EdnsCode, EdnsOption};
use hickory_server::net::xfer::Protocol;
use hickory_server::server::Request;
use tribune_core::dns::{DnsQuestion, DnsTransport, DomainName, RecordType, ResponseCode};

use crate::convert::name_bytes;

/// The bytes of a question's type and class.
const TYPE_AND_CLASS_BYTES: usize = 4;

/// The number of digits between the hyphens of a UUID.
const UUID_GROUP_LENGTHS: [usize; 5] = [8, 4, 4, 4, 12];

/// A request that is a standard query with one question.
#[derive(Clone, Copy)]
pub(crate) struct DnsQuery<'r> {
    pub(crate) request: &'r Request,
    question: &'r LowerQuery,
}

impl<'r> DnsQuery<'r> {
    /// Checks a request. The error is the code to respond with.
    pub(crate) fn new(request: &'r Request) -> Result<Self, ResponseCode> {
        if request.metadata.op_code != OpCode::Query {
            return Err(ResponseCode::NotImp);
        }
        let [question] = request.queries.queries() else { return Err(ResponseCode::FormErr) };
        if !has_plain_question(request) {
            return Err(ResponseCode::FormErr);
        }
        if request.version() != 0 {
            return Err(ResponseCode::BadVers);
        }
        Ok(Self { request, question })
    }

    pub(crate) fn client(self) -> IpAddr {
        self.request.src().ip()
    }

    pub(crate) fn record_type(self) -> RecordType {
        RecordType(self.question.query_type().into())
    }

    /// Returns the name as it was sent, in wire format.
    pub(crate) fn wire_name(self) -> &'r [u8] {
        wire_name(self.request)
    }

    /// Converts the query to a core question, or returns `None` if the name is malformed.
    pub(crate) fn to_question(self) -> Option<DnsQuestion> {
        let name = DomainName::from_labels(self.question.original().name().iter())?;
        Some(DnsQuestion { name, record_type: self.record_type() })
    }
}

/// Returns the name of a request's only question as it was sent, in wire format.
pub(crate) fn wire_name(request: &Request) -> &[u8] {
    let question = request.queries.as_bytes();
    &question[..question.len().saturating_sub(TYPE_AND_CLASS_BYTES)]
}

/// Returns whether a request has one question, without compression. A response repeats the question's bytes, in which
/// a pointer could only refer to the header.
pub(crate) fn has_plain_question(request: &Request) -> bool {
    let [question] = request.queries.queries() else { return false };
    request.queries.as_bytes().len() == name_bytes(question.original().name()) + TYPE_AND_CLASS_BYTES
}

/// Returns a request's type and name for the log. The ID of a prepared query is hidden, because it grants the right to
/// execute that query.
pub(crate) fn describe_question(request: &Request) -> String {
    let Some(question) = request.queries.queries().first() else { return String::new() };
    let name = question.name().to_ascii();
    let mut labels: Vec<&str> = name.split('.').collect();
    for label in &mut labels {
        if label.trim_start_matches('_').split('-').map(str::len).eq(UUID_GROUP_LENGTHS) {
            *label = "<id>";
        }
    }
    format!("{} {}", question.query_type(), labels.join("."))
}

/// Returns the client subnet option (RFC 7871).
pub(crate) fn client_subnet(request: &Request) -> Option<&ClientSubnet> {
    let EdnsOption::Subnet(subnet) = request.edns.as_ref()?.option(EdnsCode::Subnet)? else { return None };
    Some(subnet)
}

pub(crate) fn transport_of(request: &Request) -> DnsTransport {
    if request.protocol() == Protocol::Udp { DnsTransport::Udp } else { DnsTransport::Tcp }
}
