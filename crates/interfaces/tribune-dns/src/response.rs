//! Builds the message that answers one request.
//!
//! The size of a message depends on the order of its records, through name compression. One that may be too large is
//! therefore written on trial, and only what fits is sent.

use hickory_proto::ProtoError;
use hickory_proto::op::{Edns, Header, HeaderCounts, Metadata};
use hickory_proto::rr::rdata::opt::{ClientSubnet, EdnsOption};
use hickory_proto::serialize::binary::{BinEncodable, BinEncoder, NameEncoding};
use hickory_server::server::Request;
use tracing::debug;
use tribune_core::dns::{ResponseCode, SelectedRecords};
use tribune_core::instance_rank::{DEFAULT_PRIORITY, RankedInstance};
use tribune_core::traffic::TrafficRole;

use crate::convert::{HEADER_BYTES, to_hickory_code};
use crate::encoded_records::RecordEncoding;
use crate::prepared_answer::PreparedAnswer;
use crate::query::{client_subnet, wire_name};
use crate::resolver::DnsContext;

/// The initial capacity of a message, enough for about fifteen instances.
const CAPACITY_BYTES: usize = 1024;
/// The bytes of an OPT record without options.
const OPT_BYTES: u16 = 11;
/// The bytes of the code and length of an EDNS option.
const OPTION_HEADER_BYTES: u16 = 4;
/// The EDNS option code of an Extended DNS Error (RFC 8914).
const EXTENDED_ERROR_OPTION: u16 = 15;

/// The response to one request, from which a message with any selection of records can be built.
pub(crate) struct DnsResponse<'a> {
    request: &'a Request,
    context: &'a DnsContext,
    answer: &'a PreparedAnswer,
    edns: Option<Edns>,
}

impl<'a> DnsResponse<'a> {
    pub(crate) fn new(request: &'a Request, context: &'a DnsContext, answer: &'a PreparedAnswer) -> Self {
        let edns = request.edns.is_some().then(|| response_edns(request, answer));
        Self { request, context, answer, edns }
    }

    /// Selects as many records as the client accepts, in a new random order.
    pub(crate) fn select_records(&self) -> SelectedRecords {
        let config = &self.context.config;
        let client = config.client_limits(self.request);
        let bytes_max = client.message_bytes_max() - self.edns.as_ref().map_or(0, edns_bytes);
        let count_fitting = |selected: &SelectedRecords| self.count_fitting(selected, bytes_max);
        let selected = self.answer.layout.select(client, &config.zone, rand::random(), &count_fitting);
        if selected.dropped > 0 {
            metrics::counter!("dns.truncated").increment(1);
        }
        if self.answer.has_unusable_registrations {
            metrics::counter!("tribune.dns.unusable_registrations").increment(1);
        }
        self.report_ranks();
        selected
    }

    /// Counts an answer that could not follow a preference, and logs the instances that a preference has omitted.
    fn report_ranks(&self) {
        let Some(best) = self.answer.best_rank else { return };
        if self.answer.is_steered {
            debug!(role = ?best.role, "steering the DNS answer by the traffic rule of its service");
            metrics::counter!("tribune.dns.steered_answers").increment(1);
        }
        if best.priority > DEFAULT_PRIORITY || best.role != TrafficRole::Active {
            metrics::counter!("tribune.dns.standby_answers").increment(1);
        }
        if best.is_elsewhere && self.context.config.zone.preference.is_some() {
            debug!("not preferring this agent's zone: too few of the best instances for this name and type are in it");
            metrics::counter!("tribune.dns.other_zone_answers").increment(1);
        }
        for RankedInstance { rank, node, id, .. } in &self.answer.outranked {
            debug!(%node, instance = %id, reason = rank.reason_behind(best), "leaving an instance out of the DNS answer");
        }
    }

    /// Returns the message with these records, which must fit.
    pub(crate) fn encode(&self, selected: &SelectedRecords) -> Result<Vec<u8>, ProtoError> {
        let mut message = Vec::with_capacity(CAPACITY_BYTES);
        self.header(selected).emit(&mut BinEncoder::new(&mut message))?;
        message.extend_from_slice(self.request.queries.as_bytes());
        let is_uncompressed = self.context.config.zone.disable_compression;
        let encoding = RecordEncoding { srv_weights: &selected.srv_weights, ..self.encoding(is_uncompressed) };
        self.answer.records.write(&selected.positions, encoding, &mut message, usize::MAX);
        if let Some(edns) = &self.edns {
            let end = message.len() as u32;
            edns.emit(&mut BinEncoder::with_offset(&mut message, end))?;
        }
        Ok(message)
    }

    fn header(&self, selected: &SelectedRecords) -> Header {
        let mut metadata = Metadata::response_from_request(&self.request.metadata);
        metadata.response_code = to_hickory_code(self.answer.code);
        metadata.authoritative = matches!(self.answer.code, ResponseCode::NoError | ResponseCode::NxDomain);
        metadata.truncation = selected.is_truncated;
        metadata.recursion_available = self.context.config.allows_recursion_for(self.request.src().ip());
        let counts = HeaderCounts {
            queries: self.request.queries.len() as u16,
            answers: selected.answer_end as u16,
            authorities: (selected.authority_end - selected.answer_end) as u16,
            additionals: (selected.positions.len() - selected.authority_end) as u16 + u16::from(self.edns.is_some()),
        };
        Header { metadata, counts }
    }

    fn encoding(&self, is_uncompressed: bool) -> RecordEncoding<'_> {
        let names = if is_uncompressed { NameEncoding::Uncompressed } else { NameEncoding::Compressed };
        RecordEncoding { question: wire_name(self.request), names, serial: self.context.now, srv_weights: &[] }
    }

    /// Returns how many of the records, from the first, fit into a message of `bytes_max` without its OPT record.
    fn count_fitting(&self, selected: &SelectedRecords, bytes_max: u16) -> usize {
        let records = &self.answer.records;
        let start = HEADER_BYTES + self.request.queries.as_bytes().len();
        if start + records.uncompressed_bytes(wire_name(self.request)) <= usize::from(bytes_max) {
            return selected.positions.len();
        }

        let is_uncompressed = selected.is_measured_uncompressed || self.context.config.zone.disable_compression;
        let mut trial = Vec::with_capacity(CAPACITY_BYTES);
        trial.resize(start, 0);
        records.write(&selected.positions, self.encoding(is_uncompressed), &mut trial, usize::from(bytes_max))
    }
}

/// Builds the OPT record. It echoes the client's payload size and subnet, but not its flags or unknown options
/// (RFC 6891, 6.1).
fn response_edns(request: &Request, answer: &PreparedAnswer) -> Edns {
    let mut edns = Edns::new();
    edns.set_max_payload(request.max_payload());
    edns.set_rcode_high(to_hickory_code(answer.code).high());
    if let Some(error) = answer.extended_error {
        let code = (error as u16).to_be_bytes().to_vec();
        edns.options_mut().insert(EdnsOption::Unknown(EXTENDED_ERROR_OPTION, code));
    }
    if let Some(subnet) = client_subnet(request) {
        // A scope of 0 means that the answer is the same for every network.
        let scope = if answer.is_client_specific { subnet.source_prefix() } else { 0 };
        edns.options_mut().insert(EdnsOption::Subnet(ClientSubnet::new(subnet.addr(), subnet.source_prefix(), scope)));
    }
    edns
}

fn edns_bytes(edns: &Edns) -> u16 {
    OPT_BYTES + edns.options().options.iter().map(|(_, option)| OPTION_HEADER_BYTES + option.len()).sum::<u16>()
}
