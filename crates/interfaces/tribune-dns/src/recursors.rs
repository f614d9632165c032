//! Forwarding of names outside the zone to the configured recursors.
//!
//! Each query uses its own socket, and therefore a random port, and a random ID. An answer is accepted only if it comes
//! from the queried recursor and echoes the ID and question. Anything else is ignored until the timeout, so a spoofed
//! packet cannot even make a query fail.

mod single_flight;

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use hickory_proto::op::{Edns, Message, Query};
use hickory_proto::serialize::binary::{BinDecodable, BinDecoder};
use parking_lot::Mutex;
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::error::Elapsed;
use tokio::time::{Instant, sleep_until};
use tracing::debug;
use tribune_core::dns::{DnsRecord, DnsTransport, DomainName, RecordType};

use crate::config::{Config, RecursorStrategy};
use crate::convert::{HEADER_BYTES, address_records, to_hickory_name};
use crate::tcp::exchange_messages;
use single_flight::{RecursorFlight, RecursorFlights};

/// Largest message.
const MESSAGE_BYTES_MAX: usize = 65_535;

/// How long a recursor is skipped after a timeout before one query probes it again.
const TIMEOUT_PAUSE: Duration = Duration::from_secs(5);

/// The size of datagram that is offered for a truncated answer. It is not fragmented on any usual path.
const EDNS_PAYLOAD_BYTES: u16 = 1232;

/// Maximum number of sends within `recursor_timeout` of a datagram that several clients wait for, so that one loss does
/// not fail them all.
const SHARED_SENDS_MAX: u32 = 4;

/// A client for the recursors that tracks their health.
#[derive(Debug)]
pub(crate) struct RecursorClient {
    /// The server's own addresses, which are never queried.
    own: Vec<SocketAddr>,
    /// The health of each queried recursor. Bounded because only configured recursors are queried.
    health: Mutex<BTreeMap<SocketAddr, RecursorHealth>>,
    flights: RecursorFlights,
}

/// What an answer loses without the addresses of a host name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AddressNeed {
    /// The client has asked for them, so they are worth the wait for a recursor that timed out recently.
    Required,
    /// They only save the client another query.
    Optional,
}

#[derive(Debug, Default)]
struct RecursorHealth {
    last_answer: Option<Instant>,
    /// The recursor is skipped until this time.
    skipped_until: Option<Instant>,
}

impl RecursorHealth {
    /// Returns whether to skip this recursor. The first query after the backoff does not.
    fn is_skipped(&mut self, now: Instant) -> bool {
        match self.skipped_until {
            None => false,
            Some(until) if now < until => true,
            Some(_) => {
                self.skipped_until = Some(now + TIMEOUT_PAUSE);
                false
            }
        }
    }

    /// Records the timeout of a query sent at `sent`. A recursor that has answered another query since is not skipped,
    /// because the queried name may be the cause.
    fn record_timeout(&mut self, sent: Instant, now: Instant) {
        if self.last_answer.is_none_or(|last| last < sent) {
            self.skipped_until = Some(now + TIMEOUT_PAUSE);
        }
    }
}

impl RecursorClient {
    pub(crate) fn new(own: Vec<SocketAddr>) -> Self {
        Self { own, health: Mutex::default(), flights: RecursorFlights::default() }
    }

    /// Forwards `packet` over the transport that it arrived on and returns the first usable answer with the packet's
    /// ID, or `None` if there is none. Recursors that timed out recently are tried last.
    pub(crate) async fn forward_packet(
        &self,
        config: &Config,
        client: IpAddr,
        packet: &[u8],
        transport: DnsTransport,
    ) -> Option<Vec<u8>> {
        let (mut recursors, silent) = self.recursor_order(config);
        recursors.extend(silent);
        self.query_once(config, client, recursors, packet, transport).await
    }

    /// Resolves a host name to its aliases and its addresses of type `kind`. Returns `None` if they are unknown.
    pub(crate) async fn resolve_addresses(
        &self,
        config: &Config,
        client: IpAddr,
        name: &DomainName,
        kind: RecordType,
        need: AddressNeed,
    ) -> Option<Vec<DnsRecord>> {
        let mut query = recursive_query(name, kind)?;
        let mut partial = None;
        // The first query has no EDNS, because some forwarders reject or drop it. Many others do not serve TCP.
        for transport in [DnsTransport::Udp, DnsTransport::Udp, DnsTransport::Tcp] {
            let (mut recursors, silent) = self.recursor_order(config);
            if need == AddressNeed::Required {
                recursors.extend(silent);
            }
            let packet = query.to_vec().ok()?;
            match self.query_once(config, client, recursors, &packet, transport).await {
                Some(answer) if is_truncated(&answer) => {
                    debug!(?transport, "repeating the query for a host name because its answer is truncated");
                    // A part of the addresses is better than a failure, but an empty part proves nothing.
                    partial = address_records(&answer).filter(|records| has_type(records, kind)).or(partial);
                }
                Some(answer) => return address_records(&answer),
                None if query.edns.is_none() => return None,
                None => {}
            }
            query.edns.get_or_insert_with(Edns::new).set_max_payload(EDNS_PAYLOAD_BYTES);
        }
        partial
    }

    /// Returns the recursors in query order, and separately those that timed out recently.
    fn recursor_order(&self, config: &Config) -> (Vec<SocketAddr>, Vec<SocketAddr>) {
        let mut recursors: Vec<SocketAddr> = usable_recursors(config, &self.own).collect();
        if config.recursor_strategy == RecursorStrategy::Random && !recursors.is_empty() {
            let first = rand::random_range(0..recursors.len());
            recursors.rotate_left(first);
        }
        let mut health = self.health.lock();
        let now = Instant::now();
        recursors
            .into_iter()
            .partition(|recursor| !health.get_mut(recursor).is_some_and(|health| health.is_skipped(now)))
    }

    /// Queries the recursors, unless the same packet is already in flight or has just failed.
    async fn query_once(
        &self,
        config: &Config,
        client: IpAddr,
        mut recursors: Vec<SocketAddr>,
        packet: &[u8],
        transport: DnsTransport,
    ) -> Option<Vec<u8>> {
        let Some(flight) = self.flights.join(client, packet, transport, *recursors.first()?) else {
            debug!("not forwarding the query because it has just failed or may be in a loop");
            metrics::counter!("dns.recursion_suppressed").increment(1);
            return None;
        };
        // With unresponsive recursors, a loop is too slow to detect. A retry therefore starts with the next recursor.
        let first = flight.failures % recursors.len();
        recursors.rotate_left(first);
        let lookup = self.query_recursors(config, &flight, &recursors, packet, transport);
        let mut answer = self.flights.wait_for_answer(&flight, lookup).await?;
        // The answer may be that to another client's packet, with another id and letter case.
        let question = HEADER_BYTES..HEADER_BYTES + question_length(&packet[HEADER_BYTES..]);
        answer[..2].copy_from_slice(&packet[..2]);
        answer[question.clone()].copy_from_slice(&packet[question]);
        Some(answer)
    }

    async fn query_recursors(
        &self,
        config: &Config,
        flight: &RecursorFlight,
        recursors: &[SocketAddr],
        packet: &[u8],
        transport: DnsTransport,
    ) -> Option<Vec<u8>> {
        let mut question = packet.to_vec();
        for &recursor in recursors {
            question[..2].copy_from_slice(&rand::random::<[u8; 2]>());
            let exchange = async {
                match transport {
                    DnsTransport::Udp => exchange_udp(recursor, &question, flight, config.recursor_timeout).await,
                    DnsTransport::Tcp => exchange_tcp(recursor, &question).await,
                }
            };

            let sent = Instant::now();
            let exchanged = tokio::time::timeout(config.recursor_timeout, exchange).await;
            self.record_outcome(recursor, sent, &exchanged);
            match exchanged {
                Ok(Ok(answer)) if is_useful(&answer) => return Some(answer),
                Ok(Ok(answer)) => {
                    debug!(%recursor, code = answer[3] & 0x0f, "recursor returned an error response");
                }
                Ok(Err(error)) => debug!(%recursor, %error, "failed to query recursor"),
                Err(_) => debug!(%recursor, "recursor query timed out"),
            }
        }
        None
    }

    fn record_outcome(&self, recursor: SocketAddr, sent: Instant, exchanged: &Result<io::Result<Vec<u8>>, Elapsed>) {
        let mut health = self.health.lock();
        let now = Instant::now();
        let health = health.entry(recursor).or_default();
        match exchanged {
            Ok(Ok(answer)) => {
                if health.skipped_until.is_some() && is_useful(answer) {
                    self.flights.forget_failures();
                }
                *health = RecursorHealth { last_answer: Some(now), skipped_until: None };
            }
            // An immediate error causes no delay, so there is no need to skip the recursor.
            Ok(Err(_)) => {}
            Err(_) => health.record_timeout(sent, now),
        }
    }
}

/// Returns a query that requests recursion.
fn recursive_query(name: &DomainName, record_type: RecordType) -> Option<Message> {
    let mut message = Message::query();
    message.metadata.recursion_desired = true;
    message.add_query(Query::query(to_hickory_name(name).ok()?, record_type.0.into()));
    Some(message)
}

fn has_type(records: &[DnsRecord], kind: RecordType) -> bool {
    records.iter().any(|record| record.data.record_type() == kind)
}

/// Returns the recursors except the server's own addresses, which would cause an endless loop.
pub(crate) fn usable_recursors<'a>(config: &'a Config, own: &'a [SocketAddr]) -> impl Iterator<Item = SocketAddr> + 'a {
    config.recursors.iter().copied().filter(|recursor| !is_own_address(*recursor, own))
}

fn is_own_address(recursor: SocketAddr, own: &[SocketAddr]) -> bool {
    own.iter().any(|own| {
        let is_local = own.ip() == recursor.ip()
            || (own.ip().is_unspecified() && (recursor.ip().is_loopback() || recursor.ip().is_unspecified()));
        is_local && own.port() == recursor.port()
    })
}

async fn exchange_udp(
    recursor: SocketAddr,
    question: &[u8],
    flight: &RecursorFlight,
    timeout: Duration,
) -> io::Result<Vec<u8>> {
    let any: IpAddr = match recursor {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(recursor).await?;
    socket.send(question).await?;

    let mut answer = vec![0; MESSAGE_BYTES_MAX];
    let start = Instant::now();
    let mut sends = 1;
    loop {
        let length = tokio::select! {
            received = socket.recv(&mut answer) => received?,
            () = sleep_until(start + timeout / SHARED_SENDS_MAX * sends), if sends < SHARED_SENDS_MAX => {
                sends += 1;
                if flight.is_shared() {
                    socket.send(question).await?;
                }
                continue;
            }
        };
        if is_answer_to(&answer[..length], question) {
            answer.truncate(length);
            return Ok(answer);
        }
    }
}

async fn exchange_tcp(recursor: SocketAddr, question: &[u8]) -> io::Result<Vec<u8>> {
    let answer = exchange_messages(TcpStream::connect(recursor).await?, question).await?;
    if is_answer_to(&answer, question) { Ok(answer) } else { Err(io::ErrorKind::InvalidData.into()) }
}

/// Whether `answer` has the id and repeats the question of `question`, in any letter case.
fn is_answer_to(answer: &[u8], question: &[u8]) -> bool {
    let (Some(head), Some(record_type)) = (answer.first_chunk::<HEADER_BYTES>(), question.get(HEADER_BYTES..)) else {
        return false;
    };
    let end = question_length(record_type);
    let repeated = answer.get(HEADER_BYTES..HEADER_BYTES + end);
    head[..2] == question[..2]
        && head[2] & 0x80 != 0
        && head[4..6] == [0, 1]
        && end > 0
        && repeated.is_some_and(|repeated| repeated.eq_ignore_ascii_case(&record_type[..end]))
}

/// Length of the question at the beginning of `bytes`, or 0 when it is not well-formed.
fn question_length(bytes: &[u8]) -> usize {
    let mut decoder = BinDecoder::new(bytes);
    Query::read(&mut decoder).map_or(0, |_| decoder.index())
}

/// Returns whether the TC bit is set.
fn is_truncated(answer: &[u8]) -> bool {
    answer[2] & 0x02 != 0
}

/// Returns whether the code is NOERROR or NXDOMAIN. After any other code, the next recursor is tried.
fn is_useful(answer: &[u8]) -> bool {
    matches!(answer[3] & 0x0f, 0 | 3)
}

#[cfg(test)]
mod tests {
    use tribune_core::dns::Zone;
    use tribune_core::{Authority, DatacenterName};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_required_addresses_wait_for_a_silent_recursor() {
        let silent = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let zone = Zone::new(DomainName::parse("consul").unwrap(), DatacenterName::new("dc1").unwrap());
        let mut config = Config::new(zone, Authority::anonymous());
        config.recursors = vec![silent.local_addr().unwrap()];
        let recursors = RecursorClient::new(Vec::new());
        let name = DomainName::parse("db.example").unwrap();
        for (need, expected) in [
            (AddressNeed::Optional, config.recursor_timeout),
            (AddressNeed::Optional, Duration::ZERO),
            (AddressNeed::Required, config.recursor_timeout),
        ] {
            let start = Instant::now();
            let found = recursors.resolve_addresses(&config, Ipv4Addr::LOCALHOST.into(), &name, RecordType::A, need);
            assert!(found.await.is_none());
            assert_eq!(start.elapsed(), expected);
        }
    }

    #[test]
    fn answer_must_match_question() {
        let question = b"\x12\x34\x01\x00\x00\x01\x00\x00\x00\x00\x00\x00\x01a\x00\x00\x01\x00\x01";
        let mut answer = question.to_vec();
        assert!(!is_answer_to(&answer, question), "a question is no answer");
        answer[2] |= 0x80;
        assert!(is_answer_to(&answer, question));
        answer[13] = b'A';
        assert!(is_answer_to(&answer, question), "letter case does not matter");
        for at in [0, 5, 13, 16, 18] {
            let mut forged = answer.clone();
            forged[at] ^= 0x01;
            assert!(!is_answer_to(&forged, question), "byte {at}");
        }
        assert!((0..answer.len()).all(|length| !is_answer_to(&answer[..length], question)));
    }

    #[test]
    fn timeout_does_not_skip_recursor_with_recent_answers() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut health = RecursorHealth { last_answer: Some(at(1)), skipped_until: None };
        health.record_timeout(at(0), at(2));
        assert!(!health.is_skipped(at(2)));
        health.record_timeout(at(2), at(4));
        assert!(health.is_skipped(at(4)));
        let again = at(4) + TIMEOUT_PAUSE;
        assert!(!health.is_skipped(again), "one question tries it again");
        assert!(health.is_skipped(again), "the others do not");
    }

    #[test]
    fn own_address_is_detected_as_recursor() {
        let own: Vec<SocketAddr> = vec!["0.0.0.0:8600".parse().unwrap(), "10.1.1.1:53".parse().unwrap()];
        for (recursor, expected) in
            [("127.0.0.1:8600", true), ("127.0.0.1:53", false), ("10.1.1.1:53", true), ("10.1.1.2:53", false)]
        {
            assert_eq!(is_own_address(recursor.parse().unwrap(), &own), expected, "{recursor}");
        }
    }
}
