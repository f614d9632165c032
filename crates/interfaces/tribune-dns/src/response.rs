//! Builds the hickory message that answers one request.
//!
//! At its size limit, hickory's encoder would drop the OPT record, and set the TC bit even for a missing additional
//! record. A message that may be too large is therefore encoded on trial, and only what fits is sent. Its size cannot
//! be calculated instead, because hickory compresses only the first 120 names, against the first 64 suffixes.

use std::ops::Range;
use std::sync::Arc;

use hickory_proto::op::{Edns, Metadata};
use hickory_proto::rr::Record;
use hickory_proto::rr::rdata::opt::{ClientSubnet, EdnsOption};
use hickory_proto::serialize::binary::{BinEncoder, NameEncoding};
use hickory_server::server::Request;
use hickory_server::zone_handler::{MessageResponse, MessageResponseBuilder};
use tracing::debug;
use tribune_core::dns::{ResponseCode, SelectedRecords};
use tribune_core::instance_rank::{DEFAULT_PRIORITY, RankedInstance};

use crate::convert::{HEADER_BYTES, to_hickory_code};
use crate::prepared_answer::PreparedAnswer;
use crate::query::client_subnet;
use crate::resolver::DnsContext;

/// The bytes of an OPT record without options.
const OPT_BYTES: u16 = 11;
/// The bytes of the code and length of an EDNS option.
const OPTION_HEADER_BYTES: u16 = 4;
/// The EDNS option code of an Extended DNS Error (RFC 8914).
const EXTENDED_ERROR_OPTION: u16 = 15;

type SectionRecords<'a> = std::vec::IntoIter<&'a Record>;
type BorrowedMessage<'a> =
    MessageResponse<'a, 'a, SectionRecords<'a>, SectionRecords<'a>, SectionRecords<'a>, SectionRecords<'a>>;

/// The response to one request, from which a message with any selection of records can be built.
pub(crate) struct DnsResponse<'a> {
    request: &'a Request,
    context: &'a DnsContext,
    answer: Arc<PreparedAnswer>,
    edns: Option<Edns>,
}

impl<'a> DnsResponse<'a> {
    pub(crate) fn new(request: &'a Request, context: &'a DnsContext, answer: Arc<PreparedAnswer>) -> Self {
        let edns = request.edns.is_some().then(|| response_edns(request, &answer));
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
        if best.priority > DEFAULT_PRIORITY {
            metrics::counter!("tribune.dns.standby_answers").increment(1);
        }
        if best.is_elsewhere && self.context.config.zone.preference.is_some() {
            debug!("not preferring this agent's zone: too few of the best instances for this name and type are in it");
            metrics::counter!("tribune.dns.other_zone_answers").increment(1);
        }
        for RankedInstance { rank, node, id } in &self.answer.outranked {
            debug!(%node, instance = %id, reason = rank.reason_behind(best), "leaving an instance out of the DNS answer");
        }
    }

    /// Returns copies of the selected records if the prepared ones cannot be sent as they are.
    pub(crate) fn adapt_records(&self, selected: &SelectedRecords) -> Option<Vec<Record>> {
        let name = self.request.queries.queries().first()?.original().name();
        let is_needed = self.answer.has_soa || name.iter().flatten().any(u8::is_ascii_uppercase);
        let adapt = |position: &usize| self.answer.records[*position].adapt(name, self.context.now);
        is_needed.then(|| selected.positions.iter().map(adapt).collect())
    }

    /// Builds the message. `adapted` is the result of [`DnsResponse::adapt_records`].
    pub(crate) fn message<'m>(
        &'m self,
        selected: &SelectedRecords,
        adapted: Option<&'m [Record]>,
    ) -> BorrowedMessage<'m> {
        let mut message = self.message_without_edns(selected, adapted);
        if let Some(edns) = &self.edns {
            message.set_edns(edns);
        }
        message
    }

    fn message_without_edns<'m>(
        &'m self,
        selected: &SelectedRecords,
        adapted: Option<&'m [Record]>,
    ) -> BorrowedMessage<'m> {
        let mut metadata = Metadata::response_from_request(&self.request.metadata);
        metadata.response_code = to_hickory_code(self.answer.code);
        metadata.authoritative = matches!(self.answer.code, ResponseCode::NoError | ResponseCode::NxDomain);
        metadata.truncation = selected.is_truncated;
        metadata.recursion_available = self.context.config.allows_recursion_for(self.request.src().ip());

        let table = self.answer.records.as_slice();
        let section = |range: Range<usize>| -> Vec<&'m Record> {
            match adapted {
                Some(records) => records[range].iter().collect(),
                None => selected.positions[range].iter().map(|position| &table[*position].record).collect(),
            }
        };
        MessageResponseBuilder::from_message_request(self.request).build(
            metadata,
            section(0..selected.answer_end),
            section(selected.answer_end..selected.authority_end),
            Vec::<&Record>::new(),
            section(selected.authority_end..selected.positions.len()),
        )
    }

    /// Returns how many of the records, from the first, fit into a message of `bytes_max` without its OPT record.
    fn count_fitting(&self, selected: &SelectedRecords, bytes_max: u16) -> usize {
        let room = usize::from(bytes_max).saturating_sub(HEADER_BYTES + self.request.queries.as_bytes().len());
        let sizes = selected.positions.iter().map(|position| self.answer.records[*position].uncompressed_bytes);
        if self.answer.uncompressed_bytes <= room || sizes.sum::<usize>() <= room {
            return selected.positions.len();
        }

        let mut buffer = Vec::with_capacity(usize::from(bytes_max));
        let mut encoder = BinEncoder::new(&mut buffer);
        encoder.set_max_size(bytes_max);
        if selected.is_measured_uncompressed || self.context.config.zone.disable_compression {
            encoder.set_name_encoding(NameEncoding::Uncompressed);
        }
        let adapted = self.adapt_records(selected);
        let trial = self.message_without_edns(selected, adapted.as_deref()).destructive_emit(&mut encoder);
        let counts = trial.map(|info| info.counts()).unwrap_or_default();

        // After a record that does not fit, hickory continues with the next section.
        let mut fitting = usize::from(counts.answers);
        if fitting == selected.answer_end {
            fitting += usize::from(counts.authorities);
        }
        if fitting == selected.authority_end {
            fitting += usize::from(counts.additionals);
        }
        fitting
    }
}

/// Builds the OPT record. It echoes the client's payload size and subnet, but not its flags or unknown options
/// (RFC 6891, 6.1).
fn response_edns(request: &Request, answer: &PreparedAnswer) -> Edns {
    let mut edns = Edns::new();
    edns.set_max_payload(request.max_payload());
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
