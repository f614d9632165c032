//! Single-flight forwarding, which breaks loops between recursors.
//!
//! Other forwarders drop or rewrite any marker that a packet could carry, so a loop is detected by its effect: a query
//! comes back while it is still being forwarded. Three rules follow from that.
//!
//! - Identical packets share one flight. A looped packet waits for its own answer, and nothing more is sent.
//! - When a shared flight fails, a circuit breaker trips: only one probe at a time is forwarded, and other copies fail
//!   at once. A probe that comes back thus fails without leaving late copies that would restart the loop, while one
//!   that is answered ends an outage of the recursors immediately.
//! - A forwarder that changes the packet on every lap hits a limit on one client's flights for one question: on
//!   concurrent flights if laps are fast, and on overlapping failures if they are slow.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::OnceCell;
use tokio::time::Instant;
use tribune_core::dns::DnsTransport;

use super::question_length;
use crate::convert::HEADER_BYTES;

/// How long a flight may take. It ends just before its first client gives up, so that its failure is recorded.
const FLIGHT_TIMEOUT: Duration = Duration::from_millis(4900);

/// How long a failure trips the breaker, unless a probe succeeds: longer than the flights that it has caused on other
/// agents.
const FAILURE_TTL: Duration = Duration::from_secs(10);

/// Time between a failure and the next probe. It covers a forwarder's immediate retries.
const PROBE_PAUSE: Duration = Duration::from_millis(100);

/// How long the failures of a packet are counted after the last one.
const FAILURE_MEMORY: Duration = Duration::from_secs(60);

/// Maximum number of retained failures. Beyond that, arbitrary ones are evicted.
const FAILURES_MAX: usize = 4096;

/// Maximum number of flights per client and question. Their packets differ in EDNS options, such as cookies.
const VARIANTS_MAX: usize = 64;

/// After this many failures in a row of such flights, each while another was in progress, the breaker trips.
const OVERLAPPING_FAILURES_MAX: usize = 8;

/// The questions that are being forwarded, and those that failed recently.
#[derive(Debug, Default)]
pub(super) struct RecursorFlights {
    hasher: RandomState,
    table: Mutex<FlightTable>,
}

#[derive(Debug, Default)]
struct FlightTable {
    /// Bounded by the permits for recursion, because every flight has a client that waits.
    flights: Vec<FlightEntry>,
    /// By the hash of a packet, or of a client and its question.
    failures: BTreeMap<u64, RecentFailure>,
}

#[derive(Debug)]
struct FlightEntry {
    packet_hash: u64,
    client_question_hash: u64,
    /// A question that probes a silent recursor must not delay those that skip it.
    first_recursor: SocketAddr,
    flight: Weak<RecursorFlight>,
}

#[derive(Debug)]
struct RecentFailure {
    at: Instant,
    count: usize,
    trips_breaker: bool,
}

/// One attempt to get an answer from the recursors, for all clients that sent the same packet.
#[derive(Debug)]
pub(super) struct RecursorFlight {
    packet: Vec<u8>,
    packet_hash: u64,
    client_question_hash: u64,
    deadline: Instant,
    /// Number of recent failures of this packet.
    pub(super) failures: usize,
    /// Whether it started while the breaker was tripped.
    is_probe: bool,
    is_shared: AtomicBool,
    answer: OnceCell<Option<Vec<u8>>>,
}

impl RecursorFlights {
    /// Returns the flight for a packet, which may be under way already, or `None` if it must not be forwarded now.
    pub(super) fn join(
        &self,
        client: IpAddr,
        packet: &[u8],
        transport: DnsTransport,
        first_recursor: SocketAddr,
    ) -> Option<Arc<RecursorFlight>> {
        let (packet, question) = normalize_packet(packet)?;
        let packet_hash = self.hasher.hash_one((&packet, transport == DnsTransport::Tcp));
        let client_question_hash = self.hasher.hash_one((client, &packet[question]));
        let mut table = self.table.lock();
        let now = Instant::now();
        let mut is_probe = false;
        for hash in [packet_hash, client_question_hash] {
            if table.is_tripped(hash, now) {
                if !table.request_probe(hash, now) {
                    return None;
                }
                is_probe = true;
            }
        }

        table.flights.retain(|entry| entry.flight.strong_count() > 0);
        let same =
            table.flights.iter().filter(|it| (it.packet_hash, it.first_recursor) == (packet_hash, first_recursor));
        let mut same = same.filter_map(|entry| entry.flight.upgrade());
        if let Some(flight) = same.find(|flight| flight.packet == packet && !flight.answer.initialized()) {
            flight.is_shared.store(true, Ordering::Relaxed);
            return Some(flight);
        }
        if table.variant_count(client_question_hash) >= VARIANTS_MAX {
            table.record_failure(client_question_hash, true, now);
            return None;
        }

        let flight = Arc::new(RecursorFlight {
            packet,
            packet_hash,
            client_question_hash,
            deadline: now + FLIGHT_TIMEOUT,
            failures: table.failure_count(packet_hash, now),
            is_probe,
            is_shared: AtomicBool::new(false),
            answer: OnceCell::new(),
        });

        let weak = Arc::downgrade(&flight);
        table.flights.push(FlightEntry { packet_hash, client_question_hash, first_recursor, flight: weak });
        Some(flight)
    }

    /// Returns the answer of a flight. One client runs its `lookup`; if that client is cancelled, another takes over.
    pub(super) async fn wait_for_answer(
        &self,
        flight: &RecursorFlight,
        lookup: impl Future<Output = Option<Vec<u8>>>,
    ) -> Option<Vec<u8>> {
        let run = || async move {
            let answer = tokio::time::timeout_at(flight.deadline, lookup).await.ok().flatten();
            self.table.lock().finish_flight(flight, answer.is_some(), Instant::now());
            answer
        };
        flight.answer.get_or_init(run).await.clone()
    }

    /// Forgets all failures, so that they do not outlast the outage that caused them.
    pub(super) fn forget_failures(&self) {
        self.table.lock().failures.clear();
    }
}

impl RecursorFlight {
    /// Whether more than one client has sent this packet.
    pub(super) fn is_shared(&self) -> bool {
        self.is_shared.load(Ordering::Relaxed)
    }
}

impl FlightTable {
    fn variant_count(&self, client_question_hash: u64) -> usize {
        let is_variant = |entry: &&FlightEntry| entry.client_question_hash == client_question_hash;
        self.flights.iter().filter(is_variant).filter(|entry| entry.flight.strong_count() > 0).count()
    }

    /// Returns whether a tripped breaker lets a probe start now.
    fn request_probe(&self, hash: u64, now: Instant) -> bool {
        let entries = self.flights.iter().filter(|it| it.packet_hash == hash || it.client_question_hash == hash);
        let mut flights = entries.filter_map(|entry| entry.flight.upgrade());
        if let Some(flight) = flights.find(|flight| !flight.answer.initialized()) {
            if flight.is_probe {
                // Other clients fail until it is answered, so its datagram is sent again if it is lost.
                flight.is_shared.store(true, Ordering::Relaxed);
            }
            return false;
        }
        self.failures.get(&hash).is_none_or(|failure| now >= failure.at + PROBE_PAUSE)
    }

    fn finish_flight(&mut self, flight: &RecursorFlight, is_answered: bool, now: Instant) {
        let client_question = flight.client_question_hash;
        if is_answered {
            self.failures.remove(&flight.packet_hash);
            if flight.is_probe || !self.is_tripped(client_question, now) {
                self.failures.remove(&client_question);
            }
            return;
        }
        self.record_failure(flight.packet_hash, flight.is_shared(), now);
        if self.variant_count(client_question) > 1 || self.is_tripped(client_question, now) {
            let trips_breaker = self.failure_count(client_question, now) + 1 >= OVERLAPPING_FAILURES_MAX;
            self.record_failure(client_question, trips_breaker, now);
        }
    }

    fn is_tripped(&self, hash: u64, now: Instant) -> bool {
        self.failures.get(&hash).is_some_and(|failure| failure.trips_breaker && now < failure.at + FAILURE_TTL)
    }

    fn failure_count(&self, hash: u64, now: Instant) -> usize {
        self.failures.get(&hash).filter(|failure| now < failure.at + FAILURE_MEMORY).map_or(0, |failure| failure.count)
    }

    fn record_failure(&mut self, hash: u64, trips_breaker: bool, now: Instant) {
        let trips_breaker = trips_breaker || self.is_tripped(hash, now);
        let failure = RecentFailure { at: now, count: self.failure_count(hash, now) + 1, trips_breaker };
        if self.failures.len() >= FAILURES_MAX {
            // The hashes are random, so the neighbor of the new entry is an arbitrary one.
            let neighbor = self.failures.range(hash..).chain(&self.failures).next().map(|(hash, _)| *hash);
            neighbor.and_then(|hash| self.failures.remove(&hash));
        }
        self.failures.insert(hash, failure);
    }
}

/// Returns a packet without its id and with its name in lower case, and the position of its question.
fn normalize_packet(packet: &[u8]) -> Option<(Vec<u8>, std::ops::Range<usize>)> {
    let question = HEADER_BYTES..HEADER_BYTES + question_length(packet.get(HEADER_BYTES..)?);
    let mut packet = packet.to_vec();
    packet[..2].fill(0);
    // Type and class follow the name.
    packet[question.start..question.start + question.len().saturating_sub(4)].make_ascii_lowercase();
    Some((packet, question))
}

#[cfg(test)]
mod tests {
    use super::*;

    const QUESTION: &[u8] = b"\x12\x34\x01\x00\x00\x01\x00\x00\x00\x00\x00\x00\x01a\x00\x00\x41\x00\x01";

    fn join(flights: &RecursorFlights, client: u8, packet: &[u8]) -> Option<Arc<RecursorFlight>> {
        flights.join([10, 0, 0, client].into(), packet, DnsTransport::Udp, ([10, 0, 0, 53], 53).into())
    }

    #[test]
    fn only_id_and_letter_case_may_differ_within_a_flight() {
        let flights = RecursorFlights::default();
        let first = join(&flights, 1, QUESTION).unwrap();
        for (at, is_shared) in [(0, true), (13, true), (3, false), (16, false)] {
            let mut packet = QUESTION.to_vec();
            packet[at] ^= 0x20;
            assert_eq!(Arc::ptr_eq(&first, &join(&flights, 2, &packet).unwrap()), is_shared, "byte {at}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_failure_of_a_shared_flight_trips_the_breaker() {
        let flights = RecursorFlights::default();
        flights.wait_for_answer(&join(&flights, 1, QUESTION).unwrap(), async { None }).await;
        let retry = join(&flights, 1, QUESTION).unwrap();
        let _returned = join(&flights, 2, QUESTION).unwrap();
        assert_eq!(retry.failures, 1);
        flights.wait_for_answer(&retry, async { None }).await;
        assert!(join(&flights, 3, QUESTION).is_none());
        assert!(!flights.table.lock().is_tripped(retry.packet_hash, Instant::now() + FAILURE_TTL));
    }

    #[tokio::test(start_paused = true)]
    async fn one_probe_at_a_time_is_forwarded_until_one_is_answered() {
        let flights = RecursorFlights::default();
        let [shared, _] = [1, 2].map(|client| join(&flights, client, QUESTION).unwrap());
        flights.wait_for_answer(&shared, async { None }).await;
        for answer in [None, Some(Vec::new())] {
            assert!(join(&flights, 1, QUESTION).is_none(), "a retry right after a failure");
            tokio::time::advance(PROBE_PAUSE).await;
            let probe = join(&flights, 1, QUESTION).unwrap();
            assert!(join(&flights, 2, QUESTION).is_none(), "the probe has come back");
            flights.wait_for_answer(&probe, async { answer }).await;
        }
        assert!([1, 2].map(|client| join(&flights, client, QUESTION)).iter().all(Option::is_some));
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_with_too_many_variants_blocks_only_itself() {
        let flights = RecursorFlights::default();
        let variant = |number: usize| [QUESTION, &number.to_be_bytes()].concat();
        let held: Vec<_> = (0..=VARIANTS_MAX).filter_map(|number| join(&flights, 1, &variant(number))).collect();
        assert_eq!(held.len(), VARIANTS_MAX);
        assert!(join(&flights, 1, QUESTION).is_none() && join(&flights, 2, QUESTION).is_some());

        drop(held);
        tokio::time::advance(PROBE_PAUSE).await;
        flights.wait_for_answer(&join(&flights, 1, QUESTION).unwrap(), async { Some(Vec::new()) }).await;
        assert!([0, 1].map(|number| join(&flights, 1, &variant(number))).iter().all(Option::is_some));
    }
}
