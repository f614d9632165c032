//! The size limits of the answer to one client.

use super::zone::Zone;

/// Maximum size of a datagram to an untrusted client, whatever it offers. Larger datagrams may be fragmented, which
/// lets answers be lost or forged, and they amplify spoofed queries (DNS flag day 2020).
pub const PUBLIC_UDP_BYTES_MAX: u16 = 1232;
/// The largest UDP payload that IPv4 can carry.
const UDP_BYTES_MAX: u16 = 65_507;
/// Largest datagram that every client accepts (RFC 1035).
const PLAIN_UDP_BYTES: u16 = 512;
/// Maximum size of a TCP message: the 16-bit length limit minus a margin, as in Consul.
const TCP_BYTES_MAX: u16 = 65_535 - 12;
/// The size of a compressed A record. It bounds the number of records that are worth considering for a message.
const RECORD_BYTES_MIN: usize = 16;
/// Consul's number of records over UDP without EDNS. It is the default only while the TC bit is off, as in Consul.
const SAMPLE_RECORDS: usize = 3;

/// The properties of a client that limit the size of its answer.
#[derive(Debug, Clone, Copy)]
pub struct DnsClientLimits {
    /// The transport on which the query arrived.
    pub transport: DnsTransport,
    /// The datagram size that the client offers with EDNS. A size of 512 bytes or less is treated like no EDNS.
    pub offered_bytes: u16,
    /// Whether the client is in a network where the operator can prevent address spoofing.
    pub is_trusted: bool,
}

/// The transport of a query and its answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum DnsTransport {
    /// One datagram.
    Udp,
    /// A message on a stream.
    Tcp,
}

impl DnsClientLimits {
    /// Returns the maximum size of the whole message.
    pub fn message_bytes_max(self) -> u16 {
        match self.transport {
            DnsTransport::Tcp => TCP_BYTES_MAX,
            DnsTransport::Udp if self.is_trusted => self.offered_bytes.clamp(PLAIN_UDP_BYTES, UDP_BYTES_MAX),
            DnsTransport::Udp => self.offered_bytes.clamp(PLAIN_UDP_BYTES, PUBLIC_UDP_BYTES_MAX),
        }
    }

    pub(super) fn is_plain_udp(self) -> bool {
        self.message_bytes_max() == PLAIN_UDP_BYTES
    }

    /// Returns the maximum number of records of a set, not counting aliases.
    pub(super) fn records_max(self, zone: &Zone) -> usize {
        let configured = zone.udp_answer_limit.or((!zone.enable_truncate).then_some(SAMPLE_RECORDS));
        match configured {
            Some(limit) if self.is_plain_udp() => limit,
            _ => usize::from(self.message_bytes_max()) / RECORD_BYTES_MIN,
        }
    }

    /// Returns whether an incomplete set gets the TC bit. A client that offers large datagrams wants all records.
    pub(super) fn signals_truncation(self, zone: &Zone) -> bool {
        zone.enable_truncate || (self.transport == DnsTransport::Udp && self.offered_bytes > PUBLIC_UDP_BYTES_MAX)
    }
}
