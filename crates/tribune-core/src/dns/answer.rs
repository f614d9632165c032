//! Per-client record selection and DNS message encoding.
//!
//! Clients without EDNS get at most `udp_answer_limit` records of a set and 512 bytes; others get their advertised
//! payload size, up to [`UDP_BYTES_MAX`]. If the answer does not fit, nonessential additional records are dropped
//! first, then records from the end of the shuffled order. The TC bit is then set if `enable_truncate` is on, if the
//! client accepts more than the server sends, and always if no records or only aliases remain.
//!
//! Aliases (CNAME) do not count toward record limits, because they are useless without their targets' addresses.

use super::answer_draft::MessageSection;
use super::encoded_draft::{
    AdditionalRecord, EncodedBundle, EncodedDraft, EncodedOwner, EncodedRecord, NameCompression,
};
use super::record::ResponseCode;
use super::zone::Zone;
use crate::split_mix::SplitMix64;

/// A received request and the client's limits.
#[derive(Debug, Clone, Copy)]
pub struct DnsRequest<'q> {
    /// The message ID, echoed in the answer.
    pub id: u16,
    /// The opcode; 0 is an ordinary query.
    pub opcode: u8,
    /// Whether the client requests recursion (the RD bit).
    pub recursion_desired: bool,
    /// Whether the client disables DNSSEC validation (the CD bit).
    pub checking_disabled: bool,
    /// The raw question section. Empty if it could not be parsed.
    pub question: &'q [u8],
    /// The transport on which the request arrived.
    pub transport: DnsTransport,
    /// The client's EDNS record.
    pub edns: Option<Edns<'q>>,
    /// Whether recursion is available to this client.
    pub recursion_available: bool,
}

/// The transport of a request and its answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum DnsTransport {
    /// One datagram.
    Udp,
    /// A message on a stream.
    Tcp,
}

/// The supported fields of a client's EDNS record (RFC 6891).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Edns<'q> {
    /// The largest datagram that the client accepts.
    pub payload_bytes: u16,
    /// Data of the client subnet option (RFC 7871), if it sent one.
    pub subnet: Option<&'q [u8]>,
}

/// The answer to one client, ready to be written.
#[derive(Debug)]
pub struct DnsAnswer<'a> {
    draft: &'a EncodedDraft,
    request: DnsRequest<'a>,
    /// Positions of the chosen records in the set.
    chosen: Vec<u32>,
    /// Number of aliases at the start of the set.
    aliases: usize,
    bundles: &'a [EncodedBundle],
    additional: AdditionalSelection,
    compression: NameCompression,
    truncated: bool,
    dropped: usize,
    /// Nothing but header, question and EDNS record fits.
    header_only: bool,
}

/// The additional records to include.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AdditionalSelection {
    All,
    Essential,
    None,
}

/// Maximum datagram size, regardless of what the client accepts. Larger datagrams may be fragmented, which lets answers
/// be lost or forged, and they amplify spoofed queries (DNS flag day 2020).
pub const UDP_BYTES_MAX: usize = 1232;
/// Bytes of a message header.
const HEADER_BYTES: usize = 12;
/// Bytes of an EDNS record without options.
const OPT_BYTES: usize = 11;
/// Bytes of the code and length of an EDNS option.
const OPTION_HEADER_BYTES: usize = 4;
/// The EDNS option code of a client subnet (RFC 7871).
const SUBNET_OPTION: u16 = 8;
/// The EDNS option code of an Extended DNS Error (RFC 8914).
const EXTENDED_ERROR_OPTION: u16 = 15;
/// Largest datagram that every client accepts (RFC 1035).
const PLAIN_UDP_BYTES: usize = 512;
/// Bytes left unused in a datagram, as in Consul.
const UDP_MARGIN_BYTES: usize = 7;
/// Maximum size of a TCP message: the 16-bit length limit minus a margin.
const TCP_BYTES_MAX: usize = 65_535 - 12;
/// Compression pointers reach this far into a message (RFC 1035, 4.1.4).
const POINTER_REACH_BYTES: usize = 0x3fff;
/// Maximum number of records of a set over UDP without EDNS, regardless of `udp_answer_limit`.
const PLAIN_UDP_ANSWERS_MAX: usize = 8;
/// Maximum number of records over TCP.
const TCP_ANSWERS_MAX: usize = 4096;
/// Maximum number of SRV records over TCP. They are larger and have additional records.
const TCP_LOCATIONS_MAX: usize = 1024;

impl EncodedDraft {
    /// Chooses the records for this client. `salt` must be fresh random bits: they decide the order.
    pub fn render<'a>(&'a self, request: DnsRequest<'a>, zone: &Zone, salt: u64) -> DnsAnswer<'a> {
        let mut random = SplitMix64(salt);
        let set: &[EncodedBundle] = match self.sets.as_slice() {
            [] => &[],
            [only] => only,
            several => &several[random.next_below(several.len())],
        };

        let limits = DnsResponseLimits::for_request(&request, zone, self);
        let aliases = set.iter().take_while(|bundle| bundle.answer.is_alias()).count();
        let available = set.len().min(self.records_max.saturating_add(aliases));
        let kept = available.min(limits.records.saturating_add(aliases));
        let chosen = self.choose_positions(set.len(), kept, &mut random);
        let mut answer = DnsAnswer {
            draft: self,
            request,
            chosen,
            aliases,
            bundles: set,
            additional: AdditionalSelection::All,
            compression: NameCompression::Pointers,
            truncated: false,
            dropped: available - kept,
            header_only: false,
        };
        answer.fit_to_limits(&limits, zone.disable_compression);
        answer.truncated |= answer.dropped > 0 && (zone.enable_truncate || limits.accepts_more);
        answer
    }

    /// The positions of `kept` out of `count` records: random ones in random order, group by group, or the first ones
    /// when the order is fixed.
    fn choose_positions(&self, count: usize, kept: usize, random: &mut SplitMix64) -> Vec<u32> {
        if !self.shuffled {
            return (0..kept as u32).collect();
        }

        let mut order: Vec<u32> = (0..count as u32).collect();
        let mut group_ends = self.group_ends.iter().copied();
        let mut end = 0;
        for at in 0..kept {
            while end <= at {
                end = group_ends.next().unwrap_or(count).min(count);
            }
            let other = at + random.next_below(end - at);
            order.swap(at, other);
        }

        order.truncate(kept);
        order
    }
}

/// The size limits for one response.
struct DnsResponseLimits {
    records: usize,
    bytes: usize,
    /// Whether this is UDP without EDNS. Once records have been dropped, its size is measured uncompressed, because a
    /// forwarder may expand the names.
    is_plain_udp: bool,
    /// Whether the client accepts larger datagrams than the server sends. It can get the full answer over TCP.
    accepts_more: bool,
}

impl DnsResponseLimits {
    fn for_request(request: &DnsRequest<'_>, zone: &Zone, draft: &EncodedDraft) -> Self {
        let opt = request.edns.map_or(0, |edns| OPT_BYTES + edns.options_len(draft));
        if request.transport == DnsTransport::Tcp {
            let units = if draft.has_srv_records { TCP_LOCATIONS_MAX } else { TCP_ANSWERS_MAX };
            return Self {
                records: units,
                bytes: TCP_BYTES_MAX.saturating_sub(opt),
                is_plain_udp: false,
                accepts_more: false,
            };
        }

        let offered = request.edns.map_or(0, |edns| usize::from(edns.payload_bytes)).max(PLAIN_UDP_BYTES);
        let payload = offered.min(UDP_BYTES_MAX);
        let is_plain_udp = payload == PLAIN_UDP_BYTES;
        Self {
            records: if is_plain_udp { zone.udp_answer_limit.min(PLAIN_UDP_ANSWERS_MAX) } else { usize::MAX },
            bytes: payload.saturating_sub(opt.max(UDP_MARGIN_BYTES)),
            is_plain_udp,
            accepts_more: offered > UDP_BYTES_MAX,
        }
    }
}

impl Edns<'_> {
    /// Returns the length of the options in the response with this draft.
    fn options_len(&self, draft: &EncodedDraft) -> usize {
        let subnet = self.subnet.map_or(0, |subnet| OPTION_HEADER_BYTES + subnet.len());
        subnet + draft.extended_error.map_or(0, |_| OPTION_HEADER_BYTES + size_of::<u16>())
    }
}

impl DnsAnswer<'_> {
    /// Converts this to an empty answer with the TC bit, so that the client retries over TCP.
    pub fn advise_tcp(mut self) -> Self {
        self.header_only = true;
        self.truncated = true;
        self
    }

    /// Returns the number of records dropped to fit the limits.
    pub fn dropped_records(&self) -> usize {
        self.dropped
    }

    fn question_name_bytes(&self) -> usize {
        self.request.question.len().saturating_sub(4)
    }

    /// Drops records until the message fits.
    fn fit_to_limits(&mut self, limits: &DnsResponseLimits, in_full: bool) {
        let cut_by_count = limits.is_plain_udp && self.dropped > 0;
        let namings: &[NameCompression] = match in_full {
            true => &[NameCompression::Full],
            false => &[NameCompression::Pointers, NameCompression::QuestionPointer],
        };
        for &naming in namings {
            self.compression = naming;
            let measured = if cut_by_count { NameCompression::Full } else { naming };
            let reach = if naming == NameCompression::Pointers { POINTER_REACH_BYTES } else { usize::MAX };
            let bytes_max = limits.bytes.min(reach);
            self.additional = AdditionalSelection::All;
            if !cut_by_count && self.count_fitting(bytes_max, measured) == Some(self.chosen.len()) {
                return;
            }
            self.additional = AdditionalSelection::Essential;
            let fitting = self.count_fitting(bytes_max, measured);
            if fitting == Some(self.chosen.len()) || bytes_max == limits.bytes {
                return self.truncate_to(fitting, bytes_max);
            }
        }
    }

    /// Returns the number of chosen records that fit into `bytes_max`, or `None` if even the fixed ones do not.
    fn count_fitting(&self, bytes_max: usize, naming: NameCompression) -> Option<usize> {
        let name = self.question_name_bytes();
        let fixed = self.draft.answer.iter().chain(&self.draft.authority);
        let optional = self.draft.additional.iter().filter(|_| self.additional == AdditionalSelection::All);
        let fixed: usize = fixed.chain(optional).map(|fragment| fragment.encoded_len(naming, name)).sum();
        let mut used = HEADER_BYTES + self.request.question.len() + fixed;
        if used > bytes_max {
            return None;
        }

        let mut seen = WrittenRecords::new(self.draft.repeats_additional);
        for (count, unit) in self.chosen_bundles().enumerate() {
            let extras = unit.additional.iter().filter(|extra| self.additional.includes(extra));
            let extras = extras.filter(|extra| seen.mark_written(extra.identity));
            used += extras.map(|extra| extra.record.encoded_len(naming, name)).sum::<usize>();
            used += unit.answer.encoded_len(naming, name);
            if used > bytes_max {
                return Some(count);
            }
        }
        Some(self.chosen.len())
    }

    /// Keeps `fitting` records. If none fit, tries one record without its additional records.
    fn truncate_to(&mut self, fitting: Option<usize>, bytes_max: usize) {
        let before = self.chosen.len();
        match fitting {
            Some(0) if before > 0 => {
                self.additional = AdditionalSelection::None;
                self.chosen.truncate(1);
                let alone = self.count_fitting(bytes_max, self.compression).unwrap_or(0);
                self.chosen.truncate(alone);
            }
            Some(count) => self.chosen.truncate(count),
            None => {
                self.chosen.clear();
                self.header_only = true;
            }
        }

        self.dropped += before - self.chosen.len();
        // Aliases without their addresses are as useless as an empty answer.
        let useless = if before > self.aliases { self.aliases } else { 0 };
        self.truncated |= self.header_only || (before > useless && self.chosen.len() <= useless);
    }

    fn chosen_bundles(&self) -> impl Iterator<Item = &EncodedBundle> {
        self.chosen.iter().filter_map(|at| self.bundles.get(*at as usize))
    }

    /// Appends the message to `out`, which must be empty. `now` is the time in seconds since 1970.
    pub fn write(&self, now: u32, out: &mut Vec<u8>) {
        out.extend_from_slice(&[0; HEADER_BYTES]);
        out.extend_from_slice(self.request.question);
        let mut counts = [0u16; 4];
        counts[0] = u16::from(!self.request.question.is_empty());
        if !self.header_only {
            self.write_sections(now, &mut counts, out);
        }
        if let Some(edns) = &self.request.edns {
            write_edns(edns, self.draft, out);
            counts[3] += 1;
        }
        out[..HEADER_BYTES].copy_from_slice(&self.encode_header(counts));
    }

    fn write_sections(&self, now: u32, counts: &mut [u16; 4], out: &mut Vec<u8>) {
        let mut writer = DnsMessageWriter { out, compression: self.compression, question: self.question_name(), now };
        let set_at = match self.draft.set_section {
            MessageSection::Answer => 1,
            MessageSection::Authority => 2,
        };

        let mut targets = Vec::with_capacity(self.chosen.len());
        for (section, fixed) in [(1, &self.draft.answer), (2, &self.draft.authority)] {
            for fragment in fixed {
                writer.write_record(fragment, 0);
                counts[section] += 1;
            }
            if section == set_at {
                targets.extend(self.chosen_bundles().map(|unit| writer.write_record(&unit.answer, 0)));
                counts[section] += targets.len() as u16;
            }
        }

        let mut seen = WrittenRecords::new(self.draft.repeats_additional);
        for (unit, target) in self.chosen_bundles().zip(targets) {
            for extra in unit.additional.iter().filter(|extra| self.additional.includes(extra)) {
                if seen.mark_written(extra.identity) {
                    writer.write_record(&extra.record, target);
                    counts[3] += 1;
                }
            }
        }

        if self.additional == AdditionalSelection::All {
            for fragment in &self.draft.additional {
                writer.write_record(fragment, 0);
                counts[3] += 1;
            }
        }
    }

    fn question_name(&self) -> &[u8] {
        &self.request.question[..self.question_name_bytes()]
    }

    fn encode_header(&self, counts: [u16; 4]) -> [u8; HEADER_BYTES] {
        let request = &self.request;
        let code = self.draft.code;
        let authoritative = matches!(code, ResponseCode::NoError | ResponseCode::NxDomain);
        let bit = |set: bool, at: u8| u8::from(set) << at;
        let mut header = [0; HEADER_BYTES];
        header[..2].copy_from_slice(&request.id.to_be_bytes());

        header[2] = bit(true, 7)
            | (request.opcode & 0x0f) << 3
            | bit(authoritative, 2)
            | bit(self.truncated, 1)
            | bit(request.recursion_desired, 0);

        header[3] = bit(request.recursion_available, 7) | bit(request.checking_disabled, 4) | (code as u8 & 0x0f);
        for (at, count) in counts.iter().enumerate() {
            header[4 + 2 * at..6 + 2 * at].copy_from_slice(&count.to_be_bytes());
        }
        header
    }
}

impl AdditionalSelection {
    fn includes(self, extra: &AdditionalRecord) -> bool {
        match self {
            Self::All => true,
            Self::Essential => extra.essential,
            Self::None => false,
        }
    }
}

/// Writes records one after the other.
struct DnsMessageWriter<'a> {
    out: &'a mut Vec<u8>,
    compression: NameCompression,
    question: &'a [u8],
    now: u32,
}

impl DnsMessageWriter<'_> {
    /// Appends a record and returns the offset of its target name. `target` is the offset of the name that its owner
    /// may point to.
    fn write_record(&mut self, fragment: &EncodedRecord, target: usize) -> usize {
        match (&fragment.owner, self.compression) {
            (EncodedOwner::Question, NameCompression::Full) => self.out.extend_from_slice(self.question),
            (EncodedOwner::Question, _) => self.point_to(HEADER_BYTES),
            (EncodedOwner::Target(_), NameCompression::Pointers) => self.point_to(target),
            (EncodedOwner::Target(name) | EncodedOwner::Name(name), _) => self.out.extend_from_slice(name),
        }
        let at = self.out.len();
        self.out.extend_from_slice(&fragment.rest);
        if let Some(serial) = fragment.serial_at {
            self.out[at + serial..at + serial + 4].copy_from_slice(&self.now.to_be_bytes());
        }
        at + fragment.target_at.unwrap_or(0)
    }

    fn point_to(&mut self, offset: usize) {
        debug_assert!(offset <= POINTER_REACH_BYTES, "offset {offset} is out of range for a compression pointer");
        self.out.extend_from_slice(&(0xc000 | offset as u16).to_be_bytes());
    }
}

/// Writes the OPT record. Echoes the client's payload size to confirm its limit, but not its flags or unknown options
/// (RFC 6891, 6.1).
fn write_edns(edns: &Edns<'_>, draft: &EncodedDraft, out: &mut Vec<u8>) {
    out.extend_from_slice(&[0, 0, 41]);
    out.extend_from_slice(&edns.payload_bytes.max(PLAIN_UDP_BYTES as u16).to_be_bytes());
    out.extend_from_slice(&[(draft.code as u8) >> 4, 0, 0, 0]);
    out.extend_from_slice(&(edns.options_len(draft) as u16).to_be_bytes());
    if let Some(error) = draft.extended_error {
        write_option(EXTENDED_ERROR_OPTION, &(error as u16).to_be_bytes(), out);
    }

    let Some(subnet) = edns.subnet else { return };
    write_option(SUBNET_OPTION, subnet, out);
    let at = out.len() - subnet.len();
    // The scope is the client's prefix length, or 0 if the answer is the same for every network.
    if let Some([source, scope]) = out.get_mut(at + 2..at + 4) {
        *scope = if draft.is_client_specific { *source } else { 0 };
    }
}

fn write_option(code: u16, data: &[u8], out: &mut Vec<u8>) {
    out.extend_from_slice(&code.to_be_bytes());
    out.extend_from_slice(&(data.len() as u16).to_be_bytes());
    out.extend_from_slice(data);
}

/// The additional records already written to the message.
struct WrittenRecords {
    repeats: bool,
    identities: Vec<bool>,
}

impl WrittenRecords {
    /// Tracks nothing when no record can come twice.
    fn new(repeats: bool) -> Self {
        Self { repeats, identities: Vec::new() }
    }

    fn mark_written(&mut self, identity: usize) -> bool {
        if !self.repeats {
            return true;
        }
        if self.identities.len() <= identity {
            self.identities.resize(identity + 1, false);
        }
        !std::mem::replace(&mut self.identities[identity], true)
    }
}
