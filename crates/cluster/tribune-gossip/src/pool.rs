//! The pool handle, pool startup, and ownership of the background tasks.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr, TcpListener, UdpSocket};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::{ArcSwap, ArcSwapOption};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};
use tribune_core::coordinate::Coordinate;
use tribune_core::{DatacenterName, FoldedName, LogThrottle};

use crate::allowed_networks::AllowedNetworks;
use crate::blocking::run_off_runtime;
use crate::config::Config;
use crate::crypto::{GossipCrypto, GossipRefusal, PoolLabel, ResponseBinding};
use crate::duplicates::DuplicateTable;
use crate::engine::{EngineChannels, GossipEngine};
use crate::error::Error;
use crate::event::{UserEvent, UserEventError};
use crate::key_history::KeyHistory;
use crate::keyring::{Keyring, fingerprint};
use crate::lan::{LanListeners, LanTransport};
use crate::member::{MemberMetadata, Suspicions, check_name_and_id, check_tags};
use crate::member_snapshot::MemberSnapshot;
use crate::packet_sender::send_packets;
use crate::rotation::{KeyringChallenges, KeyringServers, KeyringSignals, SentKeyringOperation};
use crate::state_file::StateFile;
use crate::stream_client::StreamClient;
use crate::transport::{EXCHANGE_BYTES_MAX, GossipTransport};
use crate::wire::{GossipRequest, GossipResponse, decode_message, encode_message};

/// Capacity of the command queue.
const COMMANDS_MAX: usize = 256;

/// Capacity of the inbound packet queue. Excess packets are dropped, as on a congested network.
const PACKETS_MAX: usize = 2048;

/// Capacity of the outbound packet queue.
const OUTGOING_MAX: usize = 2048;

/// Number of addresses that one join tries concurrently.
const JOINS_AT_ONCE: usize = 16;

/// A handle to a gossip pool. Cheap to clone; all clones refer to the same pool.
#[derive(Clone)]
pub struct GossipPool {
    pub(crate) shared: Arc<PoolShared>,
}

impl std::fmt::Debug for GossipPool {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Pool").field("name", &self.shared.name).finish_non_exhaustive()
    }
}

/// Owns the tasks of a pool. Dropping it aborts them; [`GossipTasks::stop`] shuts them down gracefully.
#[must_use = "the pool stops when this is dropped"]
pub struct GossipTasks {
    stop: CancellationToken,
    engine: JoinSet<()>,
    packet_sender: JoinSet<()>,
    listeners: Option<LanListeners>,
}

/// The outcome of a join.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct JoinOutcome {
    /// Number of addresses with which a push-pull succeeded.
    pub joined: usize,
    /// Number of addresses that were this node's own. They count as neither joined nor failed.
    pub own: usize,
    /// The addresses that failed, each with the reason.
    pub failures: Vec<(SocketAddr, String)>,
}

/// The outcome of a successful push-pull.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PushPullOutcome {
    Joined,
    OwnAddress,
}

/// A command to the loop.
pub(crate) enum EngineCommand {
    Join { address: SocketAddr, reply: oneshot::Sender<Result<PushPullOutcome, String>> },
    HandleRequest { request: GossipRequest, old_key: bool, reply: oneshot::Sender<GossipResponse> },
    Leave { reply: oneshot::Sender<()> },
    ForceLeave { name: String, prune: bool, reply: oneshot::Sender<bool> },
    SetTag { name: String, value: Option<String>, reply: oneshot::Sender<Result<(), String>> },
    SetRegisteredAddresses(BTreeMap<FoldedName, IpAddr>),
    FireEvent { event: UserEvent, reply: oneshot::Sender<Result<UserEvent, UserEventError>> },
}

/// State shared between the handles and the event loop.
pub(crate) struct PoolShared {
    pub(crate) commands: mpsc::Sender<EngineCommand>,
    pub(crate) packets: mpsc::Sender<Vec<u8>>,
    pub(crate) members: ArcSwap<MemberSnapshot>,
    pub(crate) coordinate: ArcSwapOption<Coordinate>,
    pub(crate) changes: watch::Sender<u64>,
    pub(crate) events: ArcSwap<Arc<[Arc<UserEvent>]>>,
    pub(crate) event_changes: watch::Sender<u64>,
    pub(crate) catalog_sync_requested: Notify,
    pub(crate) suspicions: ArcSwap<Suspicions>,
    pub(crate) duplicates: Mutex<DuplicateTable>,
    pub(crate) stream_client: StreamClient,
    pub(crate) allowed_networks: AllowedNetworks,
    pub(crate) stop: CancellationToken,
    pub(crate) name: String,
    pub(crate) exchange_timeout: Duration,
    pub(crate) challenges: Mutex<KeyringChallenges>,
    pub(crate) keyring_file: Option<PathBuf>,
    /// Held while the keyring is changed.
    pub(crate) keyring_change: tokio::sync::Mutex<()>,
    pub(crate) keyring_servers: Option<Arc<dyn KeyringServers>>,
    /// Keyring operations sent by this node that are still in progress, by member name and challenge.
    pub(crate) sent_keyring_operations: Mutex<BTreeMap<(String, u128), SentKeyringOperation>>,
    /// Held while requesting newer keys from the servers.
    pub(crate) keyring_catch_up: tokio::sync::Mutex<()>,
    pub(crate) keyring_signals: KeyringSignals,
    pub(crate) keyring_throttle: Mutex<LogThrottle<Instant>>,
    refusal_throttle: Mutex<LogThrottle<Instant>>,
    former_members: Vec<SocketAddr>,
}

/// Starts the LAN pool on a UDP socket and a TCP listener bound to the same port.
pub async fn start_lan_pool(
    config: Config,
    udp: UdpSocket,
    tcp: TcpListener,
) -> Result<(GossipPool, GossipTasks), Error> {
    check_config(&config)?;
    let keyring = load_keyring(&config).await?;
    udp.set_nonblocking(true)?;
    tcp.set_nonblocking(true)?;
    let udp = Arc::new(tokio::net::UdpSocket::from_std(udp)?);
    let tcp = tokio::net::TcpListener::from_std(tcp)?;
    let transport = Arc::new(LanTransport(udp.clone()));
    let (pool, mut running) = start_pool(config, transport, keyring).await;
    running.listeners = Some(LanListeners::start(pool.clone(), udp, tcp));
    Ok((pool, running))
}

/// Starts a pool over a custom transport, such as a simulated network. The caller passes inbound messages to
/// [`GossipPool::receive_packet`] and [`GossipPool::receive_request`].
pub async fn start_pool_with_transport(
    config: Config,
    transport: Arc<dyn GossipTransport>,
) -> Result<(GossipPool, GossipTasks), Error> {
    check_config(&config)?;
    let keyring = load_keyring(&config).await?;
    Ok(start_pool(config, transport, keyring).await)
}

fn check_config(config: &Config) -> Result<(), Error> {
    check_name_and_id(&config.name, &config.id).and_then(|()| check_tags(&config.tags)).map_err(Error::Config)?;
    if config.address.ip().is_unspecified() || config.address.port() == 0 {
        return Err(Error::Config(format!(
            "other members cannot reach this agent at {}; set `advertise`",
            config.address
        )));
    }
    let refusal = config.allowed_networks.refusal(config.address.ip());
    refusal.map_or(Ok(()), |reason| Err(Error::Config(format!("the advertised address {reason}"))))
}

/// Loads the keyring file. If there is none, uses the configured keys and writes them to the file.
async fn load_keyring(config: &Config) -> Result<Option<Keyring>, Error> {
    let Some(path) = config.keyring_file.clone() else { return Ok(config.keyring.clone()) };
    let configured = config.keyring.clone();
    let read = tokio::task::spawn_blocking(move || {
        let Some(saved) = Keyring::load(&path)? else {
            if let Some(keyring) = &configured {
                keyring.save(&path)?;
            }
            return Ok(configured);
        };
        if let Some(configured) = configured.as_ref().filter(|it| !saved.contains(it.primary())) {
            let current = fingerprint(saved.primary());
            let encrypt = fingerprint(configured.primary());
            info!(path = %path.display(), %current, %encrypt, "using the keyring file, which no longer has the key in `encrypt`");
        }
        let configured = configured.as_ref().map(Keyring::primary);
        // A full disk must not keep the agent from starting.
        if let Err(error) = KeyHistory::load(&path).and_then(|history| history.record(&saved, configured)) {
            warn!(%error, "failed to record the fingerprints of the gossip keys");
        }
        Ok(Some(saved))
    });
    read.await.unwrap_or_else(|error| Err(Error::Config(error.to_string())))
}

async fn start_pool(
    config: Config,
    transport: Arc<dyn GossipTransport>,
    keyring: Option<Keyring>,
) -> (GossipPool, GossipTasks) {
    let crypto = GossipCrypto::new(PoolLabel::lan(&config.datacenter), keyring).with_stage(config.encryption_stage);
    let transport = config.allowed_networks.confine(transport);
    let (commands, commands_in) = mpsc::channel(COMMANDS_MAX);
    let (packets, packets_in) = mpsc::channel(PACKETS_MAX);
    let (outgoing, outgoing_in) = mpsc::channel(OUTGOING_MAX);
    let stop = CancellationToken::new();
    let state = open_state_file(&config).await;
    let shared = Arc::new(PoolShared {
        commands,
        packets,
        members: ArcSwap::default(),
        coordinate: ArcSwapOption::empty(),
        changes: watch::Sender::new(0),
        events: ArcSwap::from_pointee(Arc::from([])),
        event_changes: watch::Sender::new(0),
        catalog_sync_requested: Notify::new(),
        suspicions: ArcSwap::default(),
        duplicates: Mutex::default(),
        stream_client: StreamClient { transport: transport.clone(), crypto: Arc::new(crypto) },
        allowed_networks: config.allowed_networks.clone(),
        stop: stop.clone(),
        name: config.name.clone(),
        exchange_timeout: config.timing.stream_timeout * 10,
        challenges: Mutex::default(),
        keyring_file: config.keyring_file.clone(),
        keyring_change: tokio::sync::Mutex::new(()),
        keyring_servers: config.keyring_servers.clone(),
        sent_keyring_operations: Mutex::default(),
        keyring_catch_up: tokio::sync::Mutex::new(()),
        keyring_signals: KeyringSignals::default(),
        keyring_throttle: Mutex::new(LogThrottle::per_minute(1)),
        refusal_throttle: Mutex::new(LogThrottle::per_minute(1)),
        former_members: state.iter().flat_map(StateFile::seed_addresses).collect(),
    });

    let channels = EngineChannels { commands: commands_in, packets: packets_in, outgoing };
    let engine = GossipEngine::new(&config, shared.clone(), channels, state);
    let mut tasks = JoinSet::new();
    tasks.spawn(engine.run());

    let mut packet_sender = JoinSet::new();
    packet_sender.spawn(send_packets(transport, outgoing_in));
    // Wait for the first publication, so that the member list always includes this node.
    let mut started = shared.changes.subscribe();
    let _ = started.wait_for(|count| *count > 0).await;
    (GossipPool { shared }, GossipTasks { stop, engine: tasks, packet_sender, listeners: None })
}

async fn open_state_file(config: &Config) -> Option<StateFile> {
    let path = config.state_file.clone()?;
    let rejoin = config.rejoin_after_leave;
    tokio::task::spawn_blocking(move || StateFile::open(&path, rejoin)).await.ok()
}

impl GossipPool {
    /// Returns all known members, including this node.
    pub fn members(&self) -> Arc<MemberSnapshot> {
        self.shared.members.load_full()
    }

    /// Returns this node's network coordinate, or `None` until it has measured a round trip to another member.
    pub fn coordinate(&self) -> Option<Coordinate> {
        self.shared.coordinate.load().as_deref().copied()
    }

    /// Returns the addresses of the members known before the restart, which the pool rejoins on its own.
    pub fn former_members(&self) -> &[SocketAddr] {
        &self.shared.former_members
    }

    /// Returns a receiver that is notified when the members change.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.shared.changes.subscribe()
    }

    /// Returns the suspected members. Changes to suspicions alone are not signaled. Read them before the members, so
    /// that a suspect that fails between the two calls is not missed.
    pub fn suspicions(&self) -> Arc<Suspicions> {
        self.shared.suspicions.load_full()
    }

    /// Joins through these addresses, with a push-pull to each.
    pub async fn join(&self, addresses: &[SocketAddr]) -> JoinOutcome {
        let mut outcome = JoinOutcome::default();
        for some in addresses.chunks(JOINS_AT_ONCE) {
            let mut waiting = Vec::with_capacity(some.len());
            for address in some {
                let (reply, response) = oneshot::channel();
                let sent = self.shared.commands.send(EngineCommand::Join { address: *address, reply }).await;
                waiting.push((*address, sent.is_ok().then_some(response)));
            }

            for (address, response) in waiting {
                let response = match response {
                    Some(response) => response.await.ok(),
                    None => None,
                };
                match response.unwrap_or_else(|| Err(STOPPED.into())) {
                    Ok(PushPullOutcome::Joined) => outcome.joined += 1,
                    Ok(PushPullOutcome::OwnAddress) => outcome.own += 1,
                    Err(reason) => outcome.failures.push((address, reason)),
                }
            }
        }
        outcome
    }

    /// Leaves the pool gracefully: other members see this node as leaving and then as left, not as failed. Returns once
    /// the leave has been broadcast.
    pub async fn leave(&self) {
        let (reply, response) = oneshot::channel();
        if self.shared.commands.send(EngineCommand::Leave { reply }).await.is_ok() {
            let _ = response.await;
        }
    }

    /// Forces a failed member to leave: marks it as left, or removes it immediately if `prune` is set. Returns whether
    /// a member with that name exists. Live members are unaffected.
    pub async fn force_leave(&self, name: &str, prune: bool) -> bool {
        let (reply, response) = oneshot::channel();
        let command = EngineCommand::ForceLeave { name: name.to_owned(), prune, reply };
        self.shared.commands.send(command).await.is_ok() && response.await.unwrap_or(false)
    }

    /// Sets or removes one tag of this node, and leaves the others as they are. Fails if the tags would exceed their
    /// limits. Does nothing once the pool has stopped.
    pub async fn set_tag(&self, name: &str, value: Option<String>) -> Result<(), Error> {
        let (reply, response) = oneshot::channel();
        let _ = self.shared.commands.send(EngineCommand::SetTag { name: name.to_owned(), value, reply }).await;
        response.await.unwrap_or(Ok(())).map_err(Error::Config)
    }

    /// Sets name-to-address mappings from a more authoritative source than gossip. An agent at its registered address
    /// reclaims its name from any agent that has taken it.
    pub async fn set_registered_addresses(&self, addresses: BTreeMap<FoldedName, IpAddr>) {
        let _ = self.shared.commands.send(EngineCommand::SetRegisteredAddresses(addresses)).await;
    }

    /// Broadcasts an event to all members. Returns the event with its Lamport time set.
    pub async fn fire_event(&self, event: UserEvent) -> Result<UserEvent, UserEventError> {
        let (reply, response) = oneshot::channel();
        self.shared
            .commands
            .send(EngineCommand::FireEvent { event, reply })
            .await
            .map_err(|_| UserEventError::Stopped)?;
        response.await.unwrap_or(Err(UserEventError::Stopped))
    }

    /// Returns the most recent events, oldest first.
    pub fn events(&self) -> Arc<[Arc<UserEvent>]> {
        Arc::clone(&self.shared.events.load())
    }

    /// Returns a receiver that is notified of each new event.
    pub fn event_changes(&self) -> watch::Receiver<u64> {
        self.shared.event_changes.subscribe()
    }

    /// Returns the key that encrypts gossip, in base64, for a host that enrolls.
    pub fn primary_key(&self) -> Option<String> {
        self.shared.stream_client.crypto.keyring().map(|keyring| keyring.primary().to_owned())
    }

    /// Encrypts a payload sent to other members outside gossip, proving that this node holds a key of the pool. Without
    /// a keyring, the payload stays in plaintext and proves nothing.
    pub fn seal_proof(&self, body: &[u8]) -> Bytes {
        self.shared.stream_client.crypto.seal_proof(body)
    }

    /// Decrypts the output of another member's [`GossipPool::seal_proof`], or returns the reason it is invalid.
    pub fn open_proof(&self, sealed: &[u8]) -> Result<Vec<u8>, String> {
        self.shared.stream_client.crypto.open_proof(sealed).map_err(|refusal| refusal.to_string())
    }

    /// Handles an inbound packet. Packets that are forged, truncated, meant for another pool or in excess of the queue
    /// capacity are counted and dropped.
    pub fn receive_packet(&self, packet: &[u8]) {
        metrics::counter!("memberlist.udp.received", "network" => "lan").increment(packet.len() as u64);
        match self.shared.stream_client.crypto.open_packet(packet) {
            Ok(body) => {
                if self.shared.packets.try_send(body).is_err() {
                    metrics::counter!("memberlist.queue.dropped", "network" => "lan").increment(1);
                }
            }
            Err(refusal) => self.shared.report_refused(&refusal, "packet"),
        }
    }

    /// Handles an inbound request and returns the response. Never fails: the response to a rejected request contains
    /// the reason.
    pub async fn receive_request(&self, request: Bytes) -> Bytes {
        let crypto = self.shared.stream_client.crypto.clone();
        if request.len() > EXCHANGE_BYTES_MAX {
            return crypto.encode_refusal(&GossipRefusal::Malformed);
        }

        let reader = crypto.clone();
        let read = run_off_runtime(request.len(), move || read_request(&reader, &request)).await;
        let (request, envelope) = match read.unwrap_or(Err(GossipRefusal::Malformed)) {
            Ok(read) => read,
            Err(refusal) => {
                self.shared.report_refused(&refusal, "request");
                return crypto.encode_refusal(&refusal);
            }
        };
        let response = self.dispatch_request(request, envelope.is_encrypted(), envelope.old_key).await;
        crypto.seal_response(&envelope, &encode_message(&response))
    }

    async fn dispatch_request(&self, request: GossipRequest, sealed: bool, old_key: bool) -> GossipResponse {
        match request {
            GossipRequest::Challenge => self.issue_challenge(),
            GossipRequest::Keyring { challenge, operation } => {
                self.handle_keyring_request(sealed, challenge, operation).await
            }
            GossipRequest::AnnounceKeyring { fingerprint } => self.handle_keyring_announcement(&fingerprint).await,
            GossipRequest::SyncCatalog => {
                self.shared.catalog_sync_requested.notify_one();
                GossipResponse::Noted
            }
            request => {
                let (reply, response) = oneshot::channel();
                let command = EngineCommand::HandleRequest { request, old_key, reply };
                let requests = async {
                    self.shared.commands.send(command).await.ok()?;
                    response.await.ok()
                };
                let response = timeout(self.shared.exchange_timeout, requests).await.ok().flatten();
                response.unwrap_or_else(|| GossipResponse::Refused(STOPPED.into()))
            }
        }
    }
}

fn read_request(crypto: &GossipCrypto, request: &[u8]) -> Result<(GossipRequest, ResponseBinding), GossipRefusal> {
    let opened = crypto.open_request(request)?;
    let request = decode_message(&opened.body).ok_or(GossipRefusal::Malformed)?;
    Ok((request, opened.envelope))
}

const STOPPED: &str = "the gossip pool has stopped or is overloaded";

impl GossipTasks {
    /// Stops the event loop, flushes in-flight packets, then stops the listeners. Leave first, or other members will
    /// declare this node failed.
    pub async fn stop(mut self) {
        self.stop.cancel();
        while self.engine.join_next().await.is_some() {}
        while self.packet_sender.join_next().await.is_some() {}
        if let Some(listeners) = self.listeners.take() {
            listeners.stop().await;
        }
        info!("gossip pool stopped");
    }
}

impl PoolShared {
    /// Returns the reason a member cannot share a pool with this node, or `None` if it can.
    pub(crate) fn incompatibility(&self, ours: &MemberMetadata, theirs: &MemberMetadata) -> Option<String> {
        self.datacenter_mismatch(&ours.datacenter, &theirs.datacenter).or_else(|| cluster_mismatch(ours, theirs))
    }

    fn datacenter_mismatch(&self, ours: &DatacenterName, theirs: &DatacenterName) -> Option<String> {
        (ours != theirs)
            .then(|| format!("Member '{}' part of wrong datacenter '{theirs}'; expected '{ours}'", self.name))
    }

    /// Counts rejected messages and logs them at most once per interval.
    pub(crate) fn report_refused(&self, refusal: &GossipRefusal, description: &'static str) {
        metrics::counter!("memberlist.refused", "network" => "lan", "reason" => refusal.reason()).increment(1);
        if *refusal == GossipRefusal::Undecryptable {
            self.keyring_signals.mismatched.notify_one();
        }
        let admitted = self.refusal_throttle.lock().admit((), Instant::now());
        if let Some(more) = admitted {
            warn!(what = description, reason = %refusal, more, "rejected gossip message");
        }
    }
}

fn cluster_mismatch(ours: &MemberMetadata, theirs: &MemberMetadata) -> Option<String> {
    let (local, remote) = ours.conflicting_clusters(theirs)?;
    Some(format!(
        "servers of different clusters cannot join: '{}' belongs to cluster {local}, '{}' to cluster {remote}; \
         correct the address (retry_join, start_join), or, to move a server to the other cluster, stop it, move its \
         data_dir aside and restart it with a server of that cluster in retry_join",
        ours.name, theirs.name
    ))
}
