//! A DNS query that recursors forward in a loop fails and then causes no more traffic.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::spawn;
use std::time::Duration;

use hickory_proto::op::{Edns, Message, Query, ResponseCode};
use hickory_proto::rr::{Name, RecordType};
use serde_json::json;
use tribune_integration::{DnsProbe, Host, NodeSettings, Ports, Program, Ready, TestNode, skip};

use crate::LIMIT;

/// The forwarder gives up after this many questions, so that a test with an endless loop ends.
const LAPS_MAX: usize = 400;

/// Longer than `recursor_timeout`, after which an agent would send its next question.
const QUIET_TIME: Duration = Duration::from_millis(700);

/// How a third-party forwarder treats a question.
#[derive(Debug, Clone, Copy, PartialEq)]
enum ForwarderKind {
    /// Drops EDNS and changes id and letter case.
    Rewriting,
    /// Like the previous kind, but retries once after a failure.
    Retrying,
    /// Never sends the same packet twice, and adds this latency.
    Varying(Duration),
}

#[derive(Clone)]
struct CountingForwarder {
    kind: ForwarderKind,
    target: SocketAddr,
    laps: Arc<AtomicUsize>,
    activity: Sender<()>,
}

impl CountingForwarder {
    fn serve(self, address: SocketAddr) {
        let socket = Arc::new(UdpSocket::bind(address).unwrap());
        let listener = TcpListener::bind(address).unwrap();
        let forwarder = self.clone();
        spawn(move || {
            let mut buffer = [0; 512];
            while let Ok((length, client)) = socket.recv_from(&mut buffer) {
                let forwarder = forwarder.clone();
                let socket = socket.clone();
                spawn(move || socket.send_to(&forwarder.forward(&buffer[..length], false)?, client).ok());
            }
        });
        spawn(move || {
            for mut stream in listener.incoming().flatten() {
                let forwarder = self.clone();
                spawn(move || {
                    let answer = forwarder.forward(&read_frame(&mut stream)?, true)?;
                    write_frame(&mut stream, &answer)
                });
            }
        });
    }

    fn forward(&self, packet: &[u8], is_tcp: bool) -> Option<Vec<u8>> {
        let lap = u16::try_from(self.laps.fetch_add(1, Ordering::Relaxed)).ok()?;
        self.activity.send(()).ok().filter(|()| usize::from(lap) < LAPS_MAX)?;
        let mut question = question(if lap.is_multiple_of(2) { "LOOP.example." } else { "loop.EXAMPLE." });
        if let ForwarderKind::Varying(latency) = self.kind {
            std::thread::sleep(latency);
            let mut edns = Edns::new();
            edns.set_max_payload(1000 + lap);
            question.set_edns(edns);
        }

        let mut answer = exchange(self.target, &question, is_tcp)?;
        if self.kind == ForwarderKind::Retrying {
            answer = exchange(self.target, &question, is_tcp)?;
        }
        answer[..2].copy_from_slice(&packet[..2]);
        Some(answer)
    }
}

fn question(name: &str) -> Message {
    let mut message = Message::query();
    message.metadata.recursion_desired = true;
    message.add_query(Query::query(Name::from_ascii(name).unwrap(), RecordType::A));
    message
}

fn exchange(server: SocketAddr, question: &Message, is_tcp: bool) -> Option<Vec<u8>> {
    let packet = question.to_vec().unwrap();
    if !is_tcp {
        return DnsProbe::new(server).datagram(&packet, LIMIT).ok()?;
    }
    let mut stream = TcpStream::connect(server).ok()?;
    stream.set_read_timeout(Some(LIMIT)).ok()?;
    write_frame(&mut stream, &packet)?;
    read_frame(&mut stream)
}

fn write_frame(stream: &mut TcpStream, message: &[u8]) -> Option<()> {
    stream.write_all(&[&u16::try_from(message.len()).ok()?.to_be_bytes()[..], message].concat()).ok()
}

fn read_frame(stream: &mut TcpStream) -> Option<Vec<u8>> {
    let mut length = [0; 2];
    stream.read_exact(&mut length).ok()?;
    let mut message = vec![0; usize::from(u16::from_be_bytes(length))];
    stream.read_exact(&mut message).ok().map(|()| message)
}

fn free_address() -> SocketAddr {
    let host = Host::loopback();
    (host.address, Ports::choose(&host).unwrap().dns).into()
}

fn start_agent(dns: SocketAddr, recursors: &[SocketAddr]) -> TestNode {
    let configuration = json!({
        "addresses": {"dns": dns.ip()}, "ports": {"dns": dns.port()},
        "recursors": recursors, "dns_config": {"recursor_timeout": "400ms"},
    });
    let settings =
        NodeSettings { arguments: Vec::new(), ready: Ready::Responding, configuration, ..Default::default() };
    TestNode::start_with(settings).unwrap()
}

fn wait_until_quiet(activity: &Receiver<()>) {
    while activity.recv_timeout(QUIET_TIME).is_ok() {}
}

/// Agent `n` has the recursors `edges[n]`. The number after the last agent is a forwarder that leads to the first.
fn check_loop_terminates(kind: ForwarderKind, edges: &[&[usize]]) {
    if Program::under_test().is_consul() {
        return skip("it has no protection against loops");
    }
    let addresses: Vec<_> = (0..=edges.len()).map(|_| free_address()).collect();
    let start = |(dns, edges): (&SocketAddr, &&[usize])| {
        start_agent(*dns, &edges.iter().map(|to| addresses[*to]).collect::<Vec<_>>())
    };
    let _agents: Vec<_> = addresses.iter().zip(edges).map(start).collect();
    let laps = Arc::new(AtomicUsize::new(0));
    let (activity, seen) = channel();
    CountingForwarder { kind, target: addresses[0], laps: laps.clone(), activity }.serve(addresses[edges.len()]);
    for is_tcp in [false, true] {
        let answer = exchange(addresses[0], &question("loop.example."), is_tcp).unwrap();
        assert_eq!(Message::from_vec(&answer).unwrap().metadata.response_code, ResponseCode::ServFail);
        wait_until_quiet(&seen);
    }
    let laps = laps.load(Ordering::Relaxed);
    assert!((1..LAPS_MAX).contains(&laps), "{laps} laps");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn recursor_ring_terminates() {
    check_loop_terminates(ForwarderKind::Rewriting, &[&[1], &[2], &[3]]);
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn recursor_mesh_terminates() {
    check_loop_terminates(ForwarderKind::Rewriting, &[&[3, 1, 2], &[3, 2], &[1, 3]]);
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn loop_through_a_retrying_forwarder_terminates() {
    check_loop_terminates(ForwarderKind::Retrying, &[&[1]]);
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn loop_through_a_rewriting_forwarder_terminates() {
    check_loop_terminates(ForwarderKind::Varying(Duration::ZERO), &[&[1, 1]]);
    check_loop_terminates(ForwarderKind::Varying(Duration::from_millis(20)), &[&[1]]);
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn coalesced_queries_survive_a_lost_datagram() {
    let recursor = UdpSocket::bind(free_address()).unwrap();
    let dns = free_address();
    recursor.set_read_timeout(Some(LIMIT)).unwrap();
    let mut agent = start_agent(dns, &[recursor.local_addr().unwrap()]);
    agent.configure(&json!({"dns_config": {"recursor_timeout": "4s"}})).unwrap();
    agent.put("/v1/agent/reload", &json!(null)).unwrap();

    let clients = ["shared.example.", "SHARED.example."].map(|name| {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        let question = question(name).to_vec().unwrap();
        socket.set_read_timeout(Some(LIMIT)).unwrap();
        socket.send_to(&question, dns).unwrap();
        (socket, question)
    });

    let mut buffer = [0; 512];
    let _lost = recursor.recv(&mut buffer).unwrap();
    let (length, from) = recursor.recv_from(&mut buffer).unwrap();
    buffer[2] |= 0x80;
    recursor.send_to(&buffer[..length], from).unwrap();
    for (socket, mut expected) in clients {
        expected[2] |= 0x80;
        let length = socket.recv(&mut buffer).unwrap();
        assert_eq!(buffer[..length], expected, "its own id and letter case");
    }
}
