//! Delays, drops and counts the packets between two simulated machines. Omits jitter and a limit on the rate.
//!
//! The harness's link is a TCP proxy, so the servers would see neither its delay in their congestion windows nor a
//! lost packet as a late one. `netem` is missing from some kernels.

use std::net::Ipv4Addr;
use std::os::fd::{AsRawFd, OwnedFd};
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use aws_lc_rs::rand::{self, SystemRandom};
use nix::ifaddrs::getifaddrs;
use nix::sys::socket::{self, AddressFamily, LinkAddr, MsgFlags, SockFlag, SockProtocol, SockType, sockopt};
use nix::sys::time::TimeVal;
use tribune_integration::{Host, Network};

/// Maximum number of packets on their way in one direction: far more than a congestion window.
const QUEUED_MAX: usize = 16_384;
/// The receive buffer of a packet socket, in bytes. A smaller one would add losses to a burst.
const BUFFER_BYTES: usize = 16 << 20;
/// The number of addresses of each machine, so that it can hold a whole datacenter.
const ADDRESSES: u32 = 5;
const FRAME_BYTES_MAX: usize = 2048;
const ETHERNET_HEADER_BYTES: usize = 14;
/// The type of a packet that an interface sends, as opposed to those that it receives.
const PACKET_OUTGOING: u8 = 4;
const IPV4: [u8; 2] = [8, 0];
const TCP: u8 = 6;
const UDP: u8 = 17;

/// Two machines, and the threads that carry the packets between them in place of their bridge. Stop the processes on
/// the machines before it is dropped.
pub(super) struct DelayLine {
    state: Arc<DelayLineState>,
    threads: Vec<JoinHandle<()>>,
    hosts: [Vec<Host>; 2],
    _network: Network,
}

struct DelayLineState {
    /// A packet socket on the bridge port of each machine.
    sockets: [OwnedFd; 2],
    bytes: AtomicU64,
    loss_percent: AtomicU8,
    is_closed: AtomicBool,
}

impl DelayLine {
    /// Opens a line without loss.
    pub(super) fn open(one_way: Duration) -> Result<Self> {
        let network = Network::create(2)?;
        let hosts = [add_addresses(&network.hosts()[0])?, add_addresses(&network.hosts()[1])?];
        let state = Arc::new(DelayLineState {
            sockets: [tap(&network, 0)?, tap(&network, 1)?],
            bytes: AtomicU64::new(0),
            loss_percent: AtomicU8::new(0),
            is_closed: AtomicBool::new(false),
        });
        let mut threads = Vec::new();
        for (from, to) in [(0, 1), (1, 0)] {
            let (queue, queued) = mpsc::sync_channel::<(Instant, Vec<u8>)>(QUEUED_MAX);
            let destinations: Vec<_> = hosts[to].iter().map(|host| host.address.octets()).collect();
            let receiver = Arc::clone(&state);
            threads.push(thread::spawn(move || {
                while !receiver.is_closed.load(Ordering::Relaxed) {
                    if let Some(frame) = receiver.receive(from, &destinations) {
                        // A full queue loses the packet, as that of a router would.
                        let _ = queue.try_send((Instant::now() + one_way, frame));
                    }
                }
            }));
            let sender = Arc::clone(&state);
            threads.push(thread::spawn(move || {
                for (due, frame) in queued {
                    thread::sleep(due.saturating_duration_since(Instant::now()));
                    let _ = socket::send(sender.sockets[to].as_raw_fd(), &frame, MsgFlags::empty());
                }
            }));
        }
        Ok(Self { state, threads, hosts, _network: network })
    }

    /// Returns the hosts at one end, 0 or 1. They reach each other without delay or loss.
    pub(super) fn hosts(&self, end: usize) -> Vec<Host> {
        self.hosts[end].clone()
    }

    /// Makes new TCP connections over the line use this algorithm.
    pub(super) fn set_congestion_control(&self, algorithm: &str) -> Result<()> {
        for (from, to) in [(0, 1), (1, 0)] {
            for host in &self.hosts[to] {
                let address = host.address.to_string();
                run_on(&self.hosts[from][0], &["ip", "route", "add", &address, "dev", "eth0", "congctl", algorithm])?;
            }
        }
        Ok(())
    }

    /// Drops this share of the IP packets in each direction from now on. At 100, the line is cut.
    pub(super) fn lose(&self, percent: u8) {
        self.state.loss_percent.store(percent, Ordering::Relaxed);
    }

    /// Returns the size of the IP packets in both directions so far, including those that are then lost.
    pub(super) fn bytes(&self) -> u64 {
        self.state.bytes.load(Ordering::Relaxed)
    }
}

impl Drop for DelayLine {
    fn drop(&mut self) {
        self.state.is_closed.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

impl DelayLineState {
    /// Returns the next frame of a machine, unless there is none for a while, it is for another address, or it is lost.
    fn receive(&self, from: usize, destinations: &[[u8; 4]]) -> Option<Vec<u8>> {
        let mut frame = vec![0; FRAME_BYTES_MAX];
        let (length, link) = socket::recvfrom::<LinkAddr>(self.sockets[from].as_raw_fd(), &mut frame).ok()?;
        if link?.pkttype() == PACKET_OUTGOING {
            return None;
        }
        frame.truncate(length);
        let (header, packet) = frame.split_at_mut_checked(ETHERNET_HEADER_BYTES)?;
        if header.ends_with(&IPV4) {
            if !destinations.contains(packet.get(16..)?.first_chunk::<4>()?) {
                return None;
            }
            complete_checksum(packet);
            self.bytes.fetch_add(packet.len() as u64, Ordering::Relaxed);
            let random: [u8; 4] = rand::generate(&SystemRandom::new()).ok()?.expose();
            if u32::from_ne_bytes(random) % 100 < u32::from(self.loss_percent.load(Ordering::Relaxed)) {
                return None;
            }
        }
        Some(frame)
    }
}

/// Gives a machine further addresses, and returns a host for each, beginning with its own.
fn add_addresses(machine: &Host) -> Result<Vec<Host>> {
    let mut hosts = vec![machine.clone()];
    for number in 1..ADDRESSES {
        // The two machines have consecutive addresses.
        let address = Ipv4Addr::from_bits(machine.address.to_bits() + 2 * number);
        run_on(machine, &["ip", "addr", "add", &format!("{address}/24"), "dev", "eth0"])?;
        hosts.push(Host { address, ..machine.clone() });
    }
    Ok(hosts)
}

/// Stops the bridge from passing a machine's frames to the other one, and returns a socket that receives them.
fn tap(network: &Network, host: usize) -> Result<OwnedFd> {
    let port = network.bridge_port(host);
    run(&["ip", "link", "set", "dev", &port, "type", "bridge_slave", "isolated", "on"])?;
    // Otherwise a packet, and so a loss, would cover up to 64 kB.
    run_on(&network.hosts()[host], &["ip", "link", "set", "eth0", "gso_max_segs", "1"])?;

    let addresses = getifaddrs()?.filter(|interface| interface.interface_name == port);
    let link = addresses.filter_map(|interface| interface.address?.as_link_addr().copied()).next();
    let tap = socket::socket(AddressFamily::Packet, SockType::Raw, SockFlag::SOCK_CLOEXEC, SockProtocol::EthAll)?;
    socket::bind(tap.as_raw_fd(), &link.context("the bridge port has no address")?)?;
    socket::setsockopt(&tap, sockopt::RcvBufForce, &BUFFER_BYTES)?;
    socket::setsockopt(&tap, sockopt::ReceiveTimeout, &TimeVal::new(0, 100_000))?;
    Ok(tap)
}

/// Sets the checksum of the segment in an IPv4 packet, which its sender has left to the network device.
fn complete_checksum(packet: &mut [u8]) {
    let (header, segment) = packet.split_at_mut(usize::from(packet[0] & 0xf) * 4);
    match header[9] {
        // Zero means that there is none.
        UDP => segment[6..8].fill(0),
        TCP => {
            segment[16..18].fill(0);
            let mut sum = u32::from(TCP) + segment.len() as u32;
            for word in header[12..20].chunks(2).chain(segment.chunks(2)) {
                sum += u32::from(u16::from_be_bytes([word[0], word.get(1).copied().unwrap_or(0)]));
            }
            while sum > 0xffff {
                sum = (sum & 0xffff) + (sum >> 16);
            }
            segment[16..18].copy_from_slice(&(!(sum as u16)).to_be_bytes());
        }
        _ => {}
    }
}

fn run_on(host: &Host, words: &[&str]) -> Result<()> {
    run(&host.wrapper.iter().map(String::as_str).chain(words.iter().copied()).collect::<Vec<_>>())
}

fn run(words: &[&str]) -> Result<()> {
    let output = Command::new(words[0]).args(&words[1..]).output()?;
    ensure!(output.status.success(), "`{}`: {}", words.join(" "), String::from_utf8_lossy(&output.stderr).trim());
    Ok(())
}
