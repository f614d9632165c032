//! DNS benchmark: SRV queries for services of ten instances, over UDP with EDNS.
//!
//! Throughput is measured with a window of outstanding queries on each of several sockets. Latency is measured
//! open-loop: queries are sent at a fixed rate whether or not answers arrive.

mod stream;

use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::RecordType;

pub(super) use self::stream::DnsStream;
use super::{LoadOptions, Readings};
use crate::dataset::{INSTANCES_PER_SERVICE, service_of};
use crate::load::{LoadStats, Rotation};
use crate::process;
use crate::record::Measure;
use crate::server::Server;

/// Sockets of the throughput run, as `dnsperf -c 8`.
const SOCKETS: usize = 8;
/// Number of outstanding queries per socket.
const WINDOW: usize = 32;
/// Number of services queried round-robin.
const SERVICES: usize = 1000;
/// Timeout after which an answer counts as lost.
const LOST_AFTER: Duration = Duration::from_millis(500);
/// The same at full speed, where a slow server can take longer than that to work through the outstanding queries.
const LOST_AT_FULL_SPEED_AFTER: Duration = Duration::from_secs(3);
/// Advertised EDNS payload size; large enough for ten SRV records and their addresses.
pub(super) const EDNS_BYTES: u16 = 4096;
/// Minimum fraction of correct answers. Kernel buffers may drop a few under full load.
const RIGHT_MIN: f64 = 0.9999;

const RATE: Measure = Measure::higher("DNS SRV with 10 answers", "queries/s");
const PROCESSOR: Measure = Measure::lower("DNS SRV with 10 answers: CPU time", "µs/query");
const LATENCY: Measure = Measure::lower("DNS SRV with 10 answers: p99 at fixed rate", "ms");

pub(super) async fn round(server: &Server, instances: usize, options: &LoadOptions) -> Result<Readings> {
    let questions = Rotation::new(questions(instances));
    let address = server.dns();
    let pid = server.pid();
    let duration = options.duration;
    let rate = options.dns_rate;
    tokio::task::spawn_blocking(move || {
        let before = process::processor_time(pid)?;
        let fast = query_at_full_speed(address, &questions, INSTANCES_PER_SERVICE, duration)?;
        let used = process::processor_time(pid)? - before;
        let paced = query_at_rate(address, questions.items(), duration, rate)?;
        let per_query = fast.micros_per_response(used);
        Ok(vec![(RATE, fast.per_second()), (PROCESSOR, per_query), (LATENCY, paced.p99_ms())])
    })
    .await?
}

/// Measures throughput with two threads, each with half of the sockets, so that the generator can use both cores. Each
/// answer must have this many `records`.
pub(super) fn query_at_full_speed(
    address: SocketAddr,
    questions: &Rotation<impl AsRef<[u8]> + Sync>,
    records: usize,
    duration: Duration,
) -> Result<LoadStats> {
    let halves = thread::scope(|scope| {
        let threads = [(); 2].map(|()| scope.spawn(|| run_query_sockets(address, questions, records, duration)));
        threads.map(|thread| thread.join())
    });

    let mut total = LoadStats::new();
    for half in halves {
        total.merge(&half.ok().context("a DNS thread panicked")??)?;
    }

    let right = 1.0 - total.wrong as f64 / total.responses.max(1) as f64;
    ensure!(right >= RIGHT_MIN, "{} of {} answers were wrong or lost", total.wrong, total.responses);
    total.responses -= total.wrong;
    Ok(total)
}

fn run_query_sockets(
    address: SocketAddr,
    questions: &Rotation<impl AsRef<[u8]>>,
    records: usize,
    duration: Duration,
) -> Result<LoadStats> {
    let mut sockets = (0..SOCKETS / 2).map(|_| QuerySocket::open(address, records)).collect::<Result<Vec<_>>>()?;
    let mut stats = LoadStats::new();
    let started = Instant::now();
    while started.elapsed() < duration {
        for socket in &mut sockets {
            while socket.open < WINDOW {
                socket.send(questions.take().as_ref())?;
            }
            // Drain only half a window before moving to the next socket, so that the server always has work.
            for _ in 0..WINDOW / 2 {
                if socket.open > 0 {
                    socket.receive_answer(&mut stats)?;
                }
            }
        }
    }
    stats.elapsed = started.elapsed();

    // The outstanding queries are a large part of a slow server's work, and would also disturb the next load.
    for socket in sockets {
        socket.drain(&mut stats)?;
    }
    Ok(stats)
}

/// Measures latency with one thread that sends at a fixed rate and one that receives.
fn query_at_rate(address: SocketAddr, questions: &[Vec<u8>], duration: Duration, rate: u32) -> Result<LoadStats> {
    let socket = connect(address)?;
    let send_times = SendTimes::new();
    let step = Duration::from_secs(1) / rate;
    thread::scope(|scope| {
        let receiver = scope.spawn(|| send_times.receive(&socket));
        let mut sent = 0u32;
        while send_times.started.elapsed() < duration {
            let due = send_times.started + step * sent;
            thread::sleep(due.saturating_duration_since(Instant::now()));
            let id = sent as u16;
            let question = with_id(&questions[sent as usize % questions.len()], id);
            send_times.note(id);
            socket.send(&question)?;
            sent += 1;
        }

        thread::sleep(LOST_AFTER);
        send_times.ended.store(true, Ordering::Relaxed);
        let mut stats = receiver.join().ok().context("the DNS receiver panicked")??;
        ensure!(stats.wrong == 0, "{} of {} paced answers were wrong", stats.wrong, stats.responses);

        // A client would wait this long for a lost answer before retrying.
        for _ in stats.responses..u64::from(sent) {
            stats.count(LOST_AFTER, false);
        }
        Ok(stats)
    })
}

/// Send time of each query by ID, in nanoseconds since the start.
struct SendTimes {
    started: Instant,
    nanos: Vec<AtomicU64>,
    ended: AtomicBool,
}

impl SendTimes {
    fn new() -> Self {
        let nanos = (0..=u16::MAX).map(|_| AtomicU64::new(0)).collect();
        Self { started: Instant::now(), nanos, ended: AtomicBool::new(false) }
    }

    fn note(&self, id: u16) {
        self.nanos[usize::from(id)].store(self.started.elapsed().as_nanos() as u64, Ordering::Relaxed);
    }

    fn receive(&self, socket: &UdpSocket) -> Result<LoadStats> {
        let mut stats = LoadStats::new();
        let mut buffer = [0; 4096];
        while !self.ended.load(Ordering::Relaxed) {
            let Ok(length) = socket.recv(&mut buffer) else { continue };
            let now = self.started.elapsed();
            let id = usize::from(u16::from_be_bytes([buffer[0], buffer[1]]));
            let left = Duration::from_nanos(self.nanos[id].load(Ordering::Relaxed));
            stats.count(now.saturating_sub(left), is_right(&buffer[..length]));
        }
        stats.elapsed = self.started.elapsed();
        Ok(stats)
    }
}

/// A socket and its outstanding queries.
struct QuerySocket {
    socket: UdpSocket,
    /// The number of records in a right answer.
    records: usize,
    open: usize,
    next_id: u16,
}

impl QuerySocket {
    fn open(address: SocketAddr, records: usize) -> Result<Self> {
        let socket = connect(address)?;
        socket.set_read_timeout(Some(LOST_AT_FULL_SPEED_AFTER))?;
        Ok(Self { socket, records, open: 0, next_id: 0 })
    }

    fn send(&mut self, question: &[u8]) -> Result<()> {
        self.socket.send(&with_id(question, self.next_id))?;
        self.next_id = self.next_id.wrapping_add(1);
        self.open += 1;
        Ok(())
    }

    /// Counts the answers that still arrive, and the time until the last of them.
    fn drain(self, stats: &mut LoadStats) -> Result<()> {
        self.socket.set_read_timeout(Some(LOST_AFTER))?;
        let mut buffer = [0; 4096];
        for _ in 0..self.open {
            let started = Instant::now();
            let Ok(length) = self.socket.recv(&mut buffer) else { break };
            stats.count(Duration::ZERO, has_records(&buffer[..length], self.records));
            stats.elapsed += started.elapsed();
        }
        Ok(())
    }

    /// Receives one answer. On timeout, counts all outstanding queries as lost.
    fn receive_answer(&mut self, stats: &mut LoadStats) -> Result<()> {
        let mut buffer = [0; 4096];
        match self.socket.recv(&mut buffer) {
            Ok(length) => {
                self.open = self.open.saturating_sub(1);
                stats.count(Duration::ZERO, has_records(&buffer[..length], self.records));
            }
            Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {
                stats.responses += self.open as u64;
                stats.wrong += self.open as u64;
                self.open = 0;
            }
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }
}

fn connect(address: SocketAddr) -> Result<UdpSocket> {
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
    socket.connect(address)?;
    socket.set_read_timeout(Some(LOST_AFTER))?;
    Ok(socket)
}

/// Returns whether `message` is a complete answer for a service of the data set.
pub(super) fn is_right(message: &[u8]) -> bool {
    has_records(message, INSTANCES_PER_SERVICE)
}

/// Returns whether `message` has no error, is not truncated and holds this many records. For none, it must report that
/// the name does not exist.
pub(super) fn has_records(message: &[u8], records: usize) -> bool {
    let status = if records == 0 { ResponseCode::NXDomain } else { ResponseCode::NoError };
    let truncated = message.get(2).is_none_or(|flags| flags & 0x02 != 0);
    let code = message.get(3).map(|flags| flags & 0x0f);
    let count = message.get(6..8).map(|count| usize::from(u16::from_be_bytes([count[0], count[1]])));
    !truncated && code == Some(status.low()) && count == Some(records)
}

/// Returns how the data of an SRV record with this port begins: with its priority, weight and port.
pub(super) fn srv_start(port: u16) -> [u8; 6] {
    let [high, low] = port.to_be_bytes();
    [0, 1, 0, 1, high, low]
}

fn with_id(question: &[u8], id: u16) -> Vec<u8> {
    let mut question = question.to_vec();
    question[..2].copy_from_slice(&id.to_be_bytes());
    question
}

fn questions(instances: usize) -> Vec<Vec<u8>> {
    let services = (instances / INSTANCES_PER_SERVICE).min(SERVICES);
    (0..services).map(|service| question(&service_of(service * INSTANCES_PER_SERVICE), None)).collect()
}

/// Builds the SRV query for a service.
pub(crate) fn question(service: &str, datacenter: Option<&str>) -> Vec<u8> {
    let labels: Vec<_> = [service, "service"].into_iter().chain(datacenter).chain(["consul"]).collect();
    question_for(&labels.join("."), RecordType::SRV)
}

/// Builds a query with a zero ID: one question and an EDNS record that allows large answers.
pub(super) fn question_for(name: &str, kind: RecordType) -> Vec<u8> {
    let mut message = vec![0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 1];
    for label in name.split('.') {
        message.push(label.len() as u8);
        message.extend_from_slice(label.as_bytes());
    }
    message.push(0);
    message.extend_from_slice(&u16::from(kind).to_be_bytes());
    message.extend_from_slice(&[0, 1]);
    message.extend_from_slice(&[0, 0, 41]);
    message.extend_from_slice(&EDNS_BYTES.to_be_bytes());
    message.extend_from_slice(&[0; 6]);
    message
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_and_truncated_answers_are_never_right() {
        let header = |flags: u8, code: u8, records: u8| [0, 0, 0x80 | flags, code, 0, 1, 0, records, 0, 0, 0, 0];
        assert!(has_records(&header(0, 0, 3), 3) && has_records(&header(0, 3, 0), 0));
        assert!(!has_records(&header(0, 0, 2), 3));
        assert!(!has_records(&header(0x02, 0, 3), 3));
        // Neither SERVFAIL nor an empty answer says that a name is missing.
        assert!(!has_records(&header(0, 2, 0), 0) && !has_records(&header(0, 0, 0), 0));
    }
}
