//! Thousands of gossip members that only answer probes, behind one loopback address.
//!
//! Real gossip engines would each hold the whole member list, which one machine cannot afford. These members spread no
//! gossip, so a real agent must detect every failure itself. They speak the unencrypted format of `tribune-gossip`, in
//! which every probe names its target. If that format changes, they fail to join.

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, Result};
use aws_lc_rs::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream, UdpSocket};
use tokio::task::JoinSet;
use tribune_integration::Host;

use super::deployment::SOURCE;

const PORT: u16 = 8301;
/// Holds all concurrent probes of a server. An overflow would make live members look slow, which real ones, each with
/// its own queue, are not.
const BACKLOG: u32 = 4096;
/// Larger than any gossip packet.
const PACKET_BYTES_MAX: usize = 2048;
/// The bytes before the body of a packet: version, mode and pool tag.
const PACKET_PREFIX_BYTES: usize = 6;
/// The bytes before the body of a request or response: version, mode, the label with its length, and a nonce.
const FRAME_PREFIX_BYTES: usize = 4 + "lan ".len() + SOURCE.len() + 12;
/// The generation of every member, and the version of its metadata.
const VERSION: u64 = 1;

// The variants of packets.
const PING: u8 = 0;
const ACK: u8 = 1;
// The variants of requests and responses, and the purpose of a push-pull.
const PUSH_PULL: u8 = 0;
const PROBE: u8 = 1;
const REFUSAL: u8 = 6;
const JOIN: u8 = 0;

/// The running members, which stop on drop. An agent learns of all of them by joining their address.
pub(super) struct SimulatedMembers {
    pub(super) address: SocketAddr,
    roster: Arc<Roster>,
    _tasks: JoinSet<Result<()>>,
}

struct Roster {
    /// The members by their keys.
    members: HashMap<[u8; 8], SimulatedMember>,
    /// The response to a join.
    state: Vec<u8>,
    has_third_failed: AtomicBool,
}

#[derive(Clone, Copy)]
struct SimulatedMember {
    peer: Peer,
    /// Whether the member is in the third that fails.
    fails: bool,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
struct Peer {
    key: [u8; 8],
    address: SocketAddr,
    generation: u64,
}

#[derive(Serialize, Deserialize)]
struct PacketHeader {
    source: Peer,
    incarnation: u16,
    destination: Peer,
    variant: u8,
    probe_number: u8,
}

#[derive(Serialize)]
struct Metadata {
    name: String,
    id: String,
    datacenter: &'static str,
    tags: BTreeMap<&'static str, String>,
    is_leaving: bool,
    version: u64,
}

impl SimulatedMembers {
    /// Starts `count` members, at least one.
    pub(super) async fn start(count: usize) -> Result<Self> {
        let address = SocketAddr::from((Host::loopback().address, PORT));
        let roster = Arc::new(Roster::new(address, count)?);
        let mut tasks = JoinSet::new();
        tasks.spawn(serve_packets(UdpSocket::bind(address).await?, roster.clone()));
        let socket = TcpSocket::new_v4()?;
        socket.set_reuseaddr(true)?;
        socket.bind(address)?;
        tasks.spawn(serve_connections(socket.listen(BACKLOG)?, roster.clone()));
        Ok(Self { address, roster, _tasks: tasks })
    }

    /// Silences every third member, and returns their number.
    pub(super) fn fail_third(&self) -> usize {
        self.roster.has_third_failed.store(true, Ordering::Relaxed);
        self.roster.members.values().filter(|member| member.fails).count()
    }
}

impl Roster {
    fn new(address: SocketAddr, count: usize) -> Result<Self> {
        let metadata: Vec<_> = (0..count).map(Metadata::new).collect();
        let peers: Vec<_> = metadata.iter().map(|it| Peer { key: it.key(), address, generation: VERSION }).collect();
        // Incarnation 0, alive, the version of the metadata, and no time since a departure.
        let records: Vec<_> = peers.iter().map(|peer| (peer, 0_u16, 0_u8, VERSION, 0_u32)).collect();
        // No wanted metadata, Lamport time 0, no events, no wanted events, and no keyring.
        let rest = [0_u8; 5];
        let state = postcard::to_stdvec(&(PUSH_PULL, peers[0], &metadata[0], records, &metadata, rest))?;
        let members = peers
            .iter()
            .enumerate()
            .map(|(number, peer)| (peer.key, SimulatedMember { peer: *peer, fails: number % 3 == 1 }))
            .collect();
        Ok(Self { members, state, has_third_failed: AtomicBool::new(false) })
    }

    /// Returns the member with this key, unless it has failed.
    fn responding(&self, key: &[u8; 8]) -> Option<Peer> {
        let SimulatedMember { peer, fails } = *self.members.get(key)?;
        let has_failed = fails && self.has_third_failed.load(Ordering::Relaxed);
        (!has_failed).then_some(peer)
    }

    /// Returns the ack to a packet, if it is a probe of a responding member.
    fn acknowledge(&self, packet: &[u8]) -> Option<Vec<u8>> {
        let (prefix, body) = packet.split_at_checked(PACKET_PREFIX_BYTES)?;
        let ping = postcard::from_bytes::<PacketHeader>(body).ok().filter(|header| header.variant == PING)?;
        let source = self.responding(&ping.destination.key)?;
        let ack = PacketHeader { source, incarnation: 0, destination: ping.source, variant: ACK, ..ping };
        Some([prefix, &postcard::to_stdvec(&ack).ok()?].concat())
    }

    /// Returns the response to a request, unless it is a probe of a failed member.
    fn respond(&self, request: &[u8]) -> Option<Vec<u8>> {
        match request {
            [PUSH_PULL, JOIN, ..] => Some(self.state.clone()),
            [PROBE, target @ ..] => postcard::to_stdvec(&(PROBE, self.responding(target.first_chunk()?)?)).ok(),
            _ => postcard::to_stdvec(&(REFUSAL, "only probes are answered")).ok(),
        }
    }
}

impl Metadata {
    fn new(number: usize) -> Self {
        let id = format!("00000000-0000-4000-8000-{number:012}");
        let tags = [("role", "node".to_owned()), ("dc", SOURCE.to_owned()), ("id", id.clone())].into();
        Self { name: format!("member-{number}"), id, datacenter: SOURCE, tags, is_leaving: false, version: VERSION }
    }

    fn key(&self) -> [u8; 8] {
        let hash = digest(&SHA256, format!("{}\n{}", self.name, self.id).as_bytes());
        std::array::from_fn(|at| hash.as_ref()[at])
    }
}

async fn serve_packets(socket: UdpSocket, roster: Arc<Roster>) -> Result<()> {
    let mut packet = vec![0; PACKET_BYTES_MAX];
    loop {
        let (length, from) = socket.recv_from(&mut packet).await?;
        if let Some(ack) = roster.acknowledge(&packet[..length]) {
            socket.send_to(&ack, from).await?;
        }
    }
}

async fn serve_connections(listener: TcpListener, roster: Arc<Roster>) -> Result<()> {
    let mut connections = JoinSet::new();
    loop {
        let (stream, _) = listener.accept().await?;
        connections.spawn(serve_connection(stream, roster.clone()));
        while connections.try_join_next().is_some() {}
    }
}

async fn serve_connection(mut stream: TcpStream, roster: Arc<Roster>) -> Result<()> {
    let mut frame = vec![0; stream.read_u32().await? as usize];
    stream.read_exact(&mut frame).await?;
    let (prefix, request) = frame.split_at_checked(FRAME_PREFIX_BYTES).context("short gossip request")?;
    let Some(response) = roster.respond(request) else {
        // A lost host does not close the connection, so the probe takes its whole timeout.
        stream.read_u8().await?;
        return Ok(());
    };
    let length = u32::try_from(prefix.len() + response.len())?.to_be_bytes();
    Ok(stream.write_all(&[&length[..], prefix, &response].concat()).await?)
}
