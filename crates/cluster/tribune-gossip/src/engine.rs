//! The event loop that drives the SWIM protocol (foca). It owns all mutable state, receives commands from the pool
//! handles and publishes the state that they read.
//!
//! ```text
//!  commands ──┐                                          ┌──▶ packet sender ──▶ transport (packets)
//!  packets ───┼──▶ loop: foca, member list, broadcasts ──┼──▶ exchanges ──▶ transport (requests) ──┐
//!  timers ────┤                                          └──▶ members, events (published)          │
//!  responses ─┴────────────────────────────────────────────────────────────────────────────────────┘
//! ```
//!
//! foca schedules timers through the loop. Timers that would declare a member failed are not passed back to it:
//! `engine/suspicion.rs` makes that decision after a final probe over a stream.

mod admission;
mod commands;
mod coordinates;
mod disputes;
mod exchanges;
mod maintenance;
mod packets;
mod publication;
mod push_pull;
mod refutation;
mod requests;
mod suspicion;
mod sweep;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::num::{NonZeroU8, NonZeroUsize};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use foca::{AccumulatingRuntime, Foca, Message, OwnedNotification, PeriodicParams, PostcardCodec, Timer};
use parking_lot::Mutex;
use rand::SeedableRng;
use rand::rngs::StdRng;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};
use tracing::{debug, info, warn};
use tribune_core::LogThrottle;
use tribune_core::coordinate::CoordinateEstimator;

use crate::broadcast::{BroadcastEffect, BroadcastReceiver, BroadcastStore, GuardedMetadata, METADATA_BYTES_IN_PACKET};
use crate::config::{Config, GossipTiming};
use crate::lifeguard::{Awareness, IsolationDetector};
use crate::member::{GossipPeer, MemberKey, MemberMetadata};
use crate::member_list::MemberList;
use crate::member_view::MemberView;
use crate::pool::{EngineCommand, PoolShared};
use crate::state_file::StateFile;
use crate::timer_queue::{TimedTask, TimerQueue};
use crate::version::{GossipVersion, VersionHorizon};
use crate::wire::{GossipBroadcast, encode_message};
use disputes::DisputeQueue;
use exchanges::CompletedExchange;
use packets::decode_header;
pub(crate) use push_pull::CHANGES_PER_REQUEST_MAX;
use refutation::Refutation;
use sweep::FailureSweep;

/// Maximum size of a foca packet, chosen so that it fits [`PACKET_BYTES_MAX`](crate::PACKET_BYTES_MAX) when encrypted.
const BODY_BYTES_MAX: usize = 1180;

/// Number of members used for an indirect probe.
const INDIRECT_PROBES: usize = 3;

/// Maximum number of queued broadcasts.
const BROADCASTS_MAX: usize = 4096;

type SwimProtocol = Foca<GossipPeer, PostcardCodec, StdRng, BroadcastReceiver>;

/// The channels of the loop.
pub(crate) struct EngineChannels {
    pub(crate) commands: mpsc::Receiver<EngineCommand>,
    pub(crate) packets: mpsc::Receiver<Vec<u8>>,
    /// To the packet sender.
    pub(crate) outgoing: mpsc::Sender<(SocketAddr, Bytes)>,
}

/// Lifeguard state, which keeps this node from declaring healthy members failed.
struct LifeguardState {
    awareness: Awareness,
    isolation: IsolationDetector,
    suspects: BTreeMap<MemberKey, suspicion::Suspicion>,
    /// The current probe failed.
    probe_failed: bool,
    /// The current probe, to measure the round trip.
    current_probe: Option<(GossipPeer, u8, Instant)>,
    /// The incarnation that this node last sent in a packet.
    sent_incarnation: u16,
}

/// Maximum number of per-member log lines of each type per minute. Enough for a burst of joins, but caps a flood.
const MEMBER_LINES_MAX: u32 = 128;

/// Throttles for log lines that peers can trigger.
struct EngineLogThrottles {
    joined: LogThrottle<Instant>,
    lost: LogThrottle<Instant>,
    suspected: LogThrottle<Instant>,
    forgotten: LogThrottle<Instant>,
    refuted: LogThrottle<Instant>,
    refused: LogThrottle<Instant>,
}

/// Progress of this node's graceful leave.
struct LeaveProgress {
    waiting: Vec<oneshot::Sender<()>>,
    started: bool,
    done: bool,
}

/// The event loop and its state.
pub(crate) struct GossipEngine {
    shared: Arc<PoolShared>,
    timing: GossipTiming,
    reconnect_timeout: Duration,
    left_timeout: Duration,
    channels: EngineChannels,
    foca: SwimProtocol,
    runtime: AccumulatingRuntime<GossipPeer>,
    broadcasts: Arc<Mutex<BroadcastStore>>,
    member_list: MemberList,
    view: MemberView,
    coordinate: CoordinateEstimator,
    timers: TimerQueue,
    lifeguard: LifeguardState,
    sweep: FailureSweep,
    refutation: Refutation,
    disputes: DisputeQueue,
    /// Upper bound on accepted versions.
    horizon: VersionHorizon,
    /// Number of members without metadata: the last count plus those added by packets since.
    without_metadata: usize,
    leaving: LeaveProgress,
    exchanges: JoinSet<CompletedExchange>,
    /// The exchanges that are probes, which have a limit of their own.
    probes: JoinSet<CompletedExchange>,
    /// See [`Config::probes_max`].
    probes_max: usize,
    /// See [`Config::relays_probes`].
    relays_probes: bool,
    rng: StdRng,
    /// Addresses to try when no other member remains, taken from the state file and from joins.
    seeds: BTreeSet<SocketAddr>,
    state_file: Option<StateFile>,
    /// Failed members that foca tracks but the member list does not. Removed when found in two consecutive checks.
    orphans: BTreeSet<GossipPeer>,
    orphans_checked: Instant,
    /// Writes of the state file and the keyring file.
    file_writes: JoinSet<()>,
    fetching: bool,
    /// Whether a catch-up push-pull is scheduled because the last one discovered new members.
    catching_up: bool,
    /// Whether the members that this node finds were in the pool before it. That holds until its first push-pull is
    /// merged, because a packet can overtake the response, and while it merges one after having been alone.
    is_joining: bool,
    fetches: u64,
    /// Whether there are unpublished changes.
    dirty: bool,
    published: Instant,
    ticks: u64,
    duplicate_throttle: LogThrottle<Instant>,
    conflict_throttle: LogThrottle<Instant>,
    other_cluster_throttle: LogThrottle<Instant>,
    refused_join_throttle: LogThrottle<Instant>,
    throttles: EngineLogThrottles,
}

impl GossipEngine {
    pub(crate) fn new(
        config: &Config,
        shared: Arc<PoolShared>,
        channels: EngineChannels,
        state_file: Option<StateFile>,
    ) -> Self {
        let now = Instant::now();
        let metadata = own_metadata(config);
        let own = GossipPeer { key: metadata.key(), address: config.address, generation: metadata.version };
        let horizon = VersionHorizon::new(config.generation, now);
        let clock = state_file.as_ref().map_or(0, StateFile::event_clock);
        let mut broadcasts = BroadcastStore::new(metadata, clock, horizon.at(now));
        broadcasts.guarded = GuardedMetadata {
            role_tags: config.role_tags,
            harmful_tags: config.harmful_tags,
            departures: config.confirms_departures,
        };

        let broadcasts = Arc::new(Mutex::new(broadcasts));
        let mut rng = StdRng::seed_from_u64(config.seed);
        let protocol_rng = StdRng::from_rng(&mut rng);
        let timing = config.timing.clone();
        let received = metrics::histogram!("serf.msgs.received", "network" => "lan");
        let reader = BroadcastReceiver { store: broadcasts.clone(), received };
        let foca = Foca::with_custom_broadcast(own, protocol_config(&timing, 1), protocol_rng, PostcardCodec, reader);
        let mut member_list = MemberList::default();
        member_list.mark_up(own, now);
        Self {
            shared,
            reconnect_timeout: config.reconnect_timeout,
            left_timeout: config.left_timeout,
            channels,
            foca,
            runtime: AccumulatingRuntime::new(),
            broadcasts,
            member_list,
            view: MemberView::default(),
            coordinate: CoordinateEstimator::default(),
            timers: TimerQueue::default(),
            lifeguard: LifeguardState::new(now),
            sweep: FailureSweep::new(config.sweeps),
            refutation: Refutation::default(),
            disputes: DisputeQueue::default(),
            horizon,
            without_metadata: 0,
            leaving: LeaveProgress { waiting: Vec::new(), started: false, done: false },
            exchanges: JoinSet::new(),
            probes: JoinSet::new(),
            probes_max: config.probes_max,
            relays_probes: config.relays_probes,
            rng,
            seeds: state_file.as_ref().map(|it| it.seed_addresses().collect()).unwrap_or_default(),
            state_file,
            orphans: BTreeSet::new(),
            orphans_checked: now,
            file_writes: JoinSet::new(),
            fetching: false,
            catching_up: false,
            is_joining: true,
            fetches: 0,
            dirty: true,
            published: now,
            ticks: 0,
            duplicate_throttle: LogThrottle::per_minute(1),
            conflict_throttle: LogThrottle::per_minute(1),
            other_cluster_throttle: LogThrottle::per_minute(1),
            refused_join_throttle: LogThrottle::per_minute(1),
            throttles: EngineLogThrottles::new(),
            timing,
        }
    }

    /// Runs until the stop token is canceled.
    pub(crate) async fn run(mut self) {
        self.start_timers(Instant::now());
        self.publish_members(Instant::now());
        let stop = self.shared.stop.clone();
        loop {
            let wake_up = self.next_wake_up();
            tokio::select! {
                biased;
                () = stop.cancelled() => break,
                () = sleep_until(wake_up) => self.run_due_tasks(Instant::now()),
                Some(order) = self.channels.commands.recv() => self.handle_command(order, Instant::now()),
                Some(done) = self.exchanges.join_next() => self.finish_exchange(done, Instant::now()),
                Some(done) = self.probes.join_next() => self.finish_exchange(done, Instant::now()),
                Some(packet) = self.channels.packets.recv() => self.handle_packets(packet, Instant::now()),
            }
            self.finish_iteration(Instant::now());
        }
        self.exchanges.shutdown().await;
        self.probes.shutdown().await;
        self.save_state().await;
    }

    /// Returns the time at which the loop must wake up even without input.
    fn next_wake_up(&self) -> Instant {
        let next_timer = self.timers.next_due().unwrap_or_else(|| Instant::now() + Duration::from_secs(1));
        if self.dirty { next_timer.min(self.next_publication()) } else { next_timer }
    }

    /// The current identity of this node.
    fn own_peer(&self) -> GossipPeer {
        *self.foca.identity()
    }

    /// Runs all expired timers.
    fn run_due_tasks(&mut self, now: Instant) {
        while let Some(task) = self.timers.take_due(now) {
            match task {
                TimedTask::ProtocolTimer(timer) => self.handle_protocol_timer(timer, now),
                TimedTask::SuspicionTimeout { peer, incarnation } => {
                    self.handle_suspicion_timeout(peer, incarnation, now)
                }
                TimedTask::PushPull => self.run_periodic_push_pull(now),
                TimedTask::CatchUp => self.catch_up(now),
                TimedTask::Reconnect => self.reconnect_to_failed(now),
                TimedTask::Tick => self.tick(now),
                TimedTask::BroadcastLeave(remaining) => self.broadcast_leave(remaining, now),
            }
        }
    }

    fn handle_protocol_timer(&mut self, timer: Timer<GossipPeer>, now: Instant) {
        let gossip_started = matches!(timer, Timer::PeriodicGossip(_)).then(Instant::now);
        let probe_over = matches!(timer, Timer::ProbeRandomMember(_));
        self.lifeguard.probe_failed = false;
        if let Err(error) = self.foca.handle_timer(timer, &mut self.runtime) {
            debug!(%error, "protocol timer failed");
        }
        self.drain_protocol(now);
        if let Some(started) = gossip_started {
            metrics::histogram!("memberlist.gossip", "network" => "lan")
                .record(started.elapsed().as_secs_f64() * 1000.0);
        }
        if probe_over && !self.lifeguard.probe_failed {
            self.lifeguard.awareness.record_probe_ack();
        }
    }

    /// Processes foca's pending packets, timers and notifications.
    fn drain_protocol(&mut self, now: Instant) {
        while self.runtime.backlog() > 0 {
            while let Some((to, packet)) = self.runtime.to_send() {
                self.send_packet(to, packet, now);
            }
            while let Some((after, timer)) = self.runtime.to_schedule() {
                self.schedule_protocol_timer(timer, after, now);
            }
            while let Some(notification) = self.runtime.to_notify() {
                self.handle_notification(notification, now);
            }
        }
    }

    fn send_packet(&mut self, to: GossipPeer, mut packet: Bytes, now: Instant) {
        if let Some((header, _)) = decode_header(&packet) {
            match header.message {
                Message::Ping(number) => self.lifeguard.current_probe = Some((to, number, now)),
                Message::Ack(_) => packet = self.append_coordinate(packet),
                _ => {}
            }
            // A higher incarnation is this node's refutation of a suspicion.
            if header.src_incarnation > self.lifeguard.sent_incarnation {
                self.lifeguard.awareness.increase_score();
            }
            self.lifeguard.sent_incarnation = header.src_incarnation;
        }

        let sealed = self.shared.stream_client.crypto.seal_packet(&packet);
        metrics::counter!("memberlist.udp.sent", "network" => "lan").increment(sealed.len() as u64);
        if self.channels.outgoing.try_send((to.address, sealed)).is_err() {
            metrics::counter!("memberlist.queue.dropped", "network" => "lan").increment(1);
        }
    }

    fn schedule_protocol_timer(&mut self, timer: Timer<GossipPeer>, after: Duration, now: Instant) {
        match timer {
            Timer::ChangeSuspectToDown { member_id, incarnation, .. } => {
                self.lifeguard.probe_failed = true;
                self.suspect_member(member_id, incarnation, now);
                self.probe_sample(now);
            }
            // The member list decides which members are removed, and when.
            Timer::RemoveDown(_) => {}
            Timer::SendIndirectProbe { .. } | Timer::ProbeRandomMember(_) => {
                let after = self.lifeguard.awareness.scale_timeout(after);
                self.timers.schedule(now + after, TimedTask::ProtocolTimer(timer));
            }
            other => self.timers.schedule(now + after, TimedTask::ProtocolTimer(other)),
        }
    }

    fn handle_notification(&mut self, notification: OwnedNotification<GossipPeer>, now: Instant) {
        match notification {
            OwnedNotification::MemberUp(peer) => self.handle_member_up(peer, now),
            OwnedNotification::MemberDown(peer) => self.handle_member_down(peer, now),
            OwnedNotification::Rename(_, peer) => {
                self.member_list.update_peer(peer);
                self.dirty = true;
            }
            OwnedNotification::Rejoin(own) => {
                info!(generation = own.generation.get(), "rejoined after other members declared this agent failed");
                self.member_list.note_rejoin(own, now);
                self.dirty = true;
            }
            OwnedNotification::Defunct | OwnedNotification::Active | OwnedNotification::Idle => {}
        }
    }

    fn handle_member_up(&mut self, peer: GossipPeer, now: Instant) {
        let before = self.member_list.mark_up(peer, now);
        self.adapt_to_pool_size();
        self.dirty = true;
        if self.is_joining {
            // They were there before, and "joined the pool" gives their number.
            debug!(member = %self.member_name(peer.key), address = %peer.address, "found a member while joining");
        } else if let Some(more) = self.throttles.joined.admit((), now) {
            info!(member = %self.member_name(peer.key), address = %peer.address, more, "member joined");
        }
        metrics::counter!("serf.member.join", "network" => "lan").increment(1);
        metrics::counter!("memberlist.msg.alive", "network" => "lan").increment(1);
        // Recovery within a minute indicates a flapping link or node.
        if before.is_some_and(|it| !it.active && now.duration_since(it.since) < Duration::from_secs(60)) {
            metrics::counter!("serf.member.flap", "network" => "lan").increment(1);
        }
    }

    fn handle_member_down(&mut self, peer: GossipPeer, now: Instant) {
        self.lifeguard.suspects.remove(&peer.key);
        if !self.member_list.mark_down(peer, now) {
            return;
        }

        self.dirty = true;
        let admitted = self.throttles.lost.admit((), now);
        metrics::counter!("memberlist.msg.dead", "network" => "lan").increment(1);
        if self.broadcasts.lock().metadata(peer.key).is_some_and(|metadata| metadata.leaving) {
            if let Some(more) = admitted {
                info!(member = %self.member_name(peer.key), address = %peer.address, more, "member left");
            }
            metrics::counter!("serf.member.left", "network" => "lan").increment(1);
            return;
        }

        if let Some(more) = admitted {
            warn!(member = %self.member_name(peer.key), address = %peer.address, more, "member failed");
        }
        metrics::counter!("serf.member.failed", "network" => "lan").increment(1);
    }

    /// Applies the effects of received broadcasts and publishes changes. Runs at the end of each loop iteration.
    fn finish_iteration(&mut self, now: Instant) {
        let mut broadcasts = self.broadcasts.lock();
        broadcasts.set_horizon(self.horizon.at(now));
        let effects = broadcasts.take_effects();
        drop(broadcasts);
        for effect in effects {
            self.apply_broadcast_effect(effect, now);
        }
        self.start_disputes(now);
        self.drain_protocol(now);
        if self.dirty && now >= self.next_publication() {
            self.publish_members(now);
        }
    }

    fn apply_broadcast_effect(&mut self, effect: BroadcastEffect, now: Instant) {
        match effect {
            BroadcastEffect::MetadataChanged(key) => self.mark_changed(key),
            BroadcastEffect::TagsChanged => {
                metrics::counter!("serf.member.update", "network" => "lan").increment(1);
            }
            BroadcastEffect::FetchMetadata { key, from } => self.fetch_metadata_from(from, vec![key]),
            BroadcastEffect::RefuteMetadata { version } => self.refute_metadata(version),
            BroadcastEffect::DisputeMetadata(metadata) => self.dispute_metadata(*metadata),
            BroadcastEffect::EventAdded => {
                let list = self.broadcasts.lock().event_log().visible_events();
                self.shared.events.store(Arc::new(list));
                self.shared.event_changes.send_modify(|count| *count += 1);
                metrics::counter!("serf.events", "network" => "lan").increment(1);
            }
            BroadcastEffect::ForceLeave { peer, prune } => self.apply_force_leave(peer, prune, now),
        }
    }

    /// Updates this node's metadata and broadcasts it.
    fn update_own_metadata(&mut self, metadata: MemberMetadata) {
        self.broadcasts.lock().set_own_metadata(metadata.clone());
        self.broadcast_metadata(&metadata);
        self.mark_changed(metadata.key());
    }

    /// Broadcasts metadata in full, or only its version if it is large.
    fn broadcast_metadata(&mut self, metadata: &MemberMetadata) {
        let whole = encode_message(&GossipBroadcast::Metadata(metadata.clone()));
        if whole.len() <= METADATA_BYTES_IN_PACKET {
            self.queue_broadcast(&whole);
        } else {
            self.queue_broadcast(&encode_message(&GossipBroadcast::Newer {
                key: metadata.key(),
                version: metadata.version,
            }));
        }
    }

    fn queue_broadcast(&mut self, broadcast: &[u8]) {
        if let Err(error) = self.foca.add_broadcast(broadcast) {
            debug!(%error, "failed to queue broadcast");
        }
        metrics::histogram!("serf.msgs.sent", "network" => "lan").record(broadcast.len() as f64);
    }

    /// Returns a member's name for logging.
    fn member_name(&self, key: MemberKey) -> String {
        self.broadcasts.lock().metadata(key).map_or_else(|| format!("{key:?}"), |metadata| metadata.name.clone())
    }
}

impl EngineLogThrottles {
    fn new() -> Self {
        let [joined, lost, suspected, forgotten] = [(); 4].map(|()| LogThrottle::per_minute(MEMBER_LINES_MAX));
        Self {
            joined,
            lost,
            suspected,
            forgotten,
            refuted: LogThrottle::per_minute(1),
            refused: LogThrottle::per_minute(1),
        }
    }
}

impl LifeguardState {
    fn new(now: Instant) -> Self {
        Self {
            awareness: Awareness::default(),
            isolation: IsolationDetector::new(now),
            suspects: BTreeMap::new(),
            probe_failed: false,
            current_probe: None,
            sent_incarnation: 0,
        }
    }
}

fn own_metadata(config: &Config) -> MemberMetadata {
    MemberMetadata {
        name: config.name.clone(),
        id: config.id.clone(),
        datacenter: config.datacenter.clone(),
        tags: Arc::new(config.tags.clone()),
        leaving: false,
        version: GossipVersion::new(config.generation),
    }
}

/// Returns the foca configuration for a pool of this size.
fn protocol_config(timing: &GossipTiming, members: usize) -> foca::Config {
    let some = |count: usize| NonZeroUsize::new(count.max(1)).unwrap_or(NonZeroUsize::MIN);
    foca::Config {
        probe_period: timing.probe_interval,
        probe_rtt: timing.probe_timeout,
        num_indirect_probes: some(INDIRECT_PROBES),
        max_transmissions: NonZeroU8::new(timing.retransmit_limit(members)).unwrap_or(NonZeroU8::MIN),
        suspect_to_down_after: timing.suspicion_timeout(members),
        remove_down_after: None,
        max_packet_size: some(BODY_BYTES_MAX),
        notify_down_members: true,
        // Push-pull supersedes announcements and also reaches failed members.
        periodic_announce: None,
        periodic_announce_to_down_members: None,
        periodic_gossip: Some(PeriodicParams {
            frequency: timing.gossip_interval,
            num_members: some(timing.gossip_nodes),
        }),
    }
}
