//! Periodic maintenance: reaping, adapting to the pool size, writing the state file and updating gauges.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use foca::{State, Timer};
use rand::RngExt;
use rand::seq::IteratorRandom;
use tokio::time::{Duration, Instant};
use tracing::{info, warn};

use super::{BROADCASTS_MAX, GossipEngine, protocol_config};
use crate::member::GossipPeer;
use crate::state_file::{SavedMember, SavedPoolState, StateFile};
use crate::timer_queue::TimedTask;

/// Maximum number of seed addresses retained for when no other member remains.
const SEEDS_MAX: usize = 64;

/// Maximum number of members in the state file.
const SAVED_MAX: usize = 256;

/// Ticks between two rounds of the slower maintenance.
const TICKS_PER_MAINTENANCE: u64 = 8;

/// Time between checks for failed members that only foca still tracks. A member found twice is removed.
const ORPHAN_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Maximum number of unknown members whose broadcasts are retained beyond a tick. Such broadcasts are easy to forge and
/// must not displace those about real members.
const UNKNOWN_MEMBERS_MAX: usize = 1024;

/// Number of seed addresses tried at startup.
const SEEDS_AT_START: usize = 3;

impl GossipEngine {
    /// Starts the periodic timers, each at a random time, and joins the members known before the restart.
    pub(super) fn start_timers(&mut self, now: Instant) {
        let mut within = |time: Duration| now + time.mul_f64(self.rng.random_range(0.1..1.0));
        let sync = within(self.timing.push_pull_interval);
        let reconnect = within(self.timing.reconnect_interval);
        self.timers.schedule(sync, TimedTask::PushPull);
        self.timers.schedule(reconnect, TimedTask::Reconnect);
        self.timers.schedule(now + self.tick_pause(), TimedTask::Tick);
        let seeds: Vec<SocketAddr> = self.seeds.iter().copied().sample(&mut self.rng, SEEDS_AT_START);
        if !seeds.is_empty() {
            info!(addresses = self.seeds.len(), "rejoining the members known before the restart");
        }
        for seed in seeds {
            self.join_address(seed, None, now);
        }
    }

    fn tick_pause(&self) -> Duration {
        self.timing.gossip_interval * 2
    }

    pub(super) fn tick(&mut self, now: Instant) {
        self.ticks += 1;
        self.evict_departed_members(now);
        self.sweep_if_due(now);
        self.publish_suspicions();
        self.fetch_missing_metadata();
        self.recount_without_metadata();
        if self.broadcasts.lock().len() > self.member_list.len() + UNKNOWN_MEMBERS_MAX {
            self.forget_unknown_members();
        }

        self.broadcasts.lock().set_queue_room(BROADCASTS_MAX.saturating_sub(self.foca.custom_broadcast_backlog()));
        if self.ticks.is_multiple_of(TICKS_PER_MAINTENANCE) {
            self.run_maintenance(now);
        } else if self.state_file.as_ref().is_some_and(StateFile::has_no_members) {
            // A node that is killed seconds after its first join must still be able to rejoin.
            self.write_state();
        }
        self.timers.schedule(now + self.tick_pause(), TimedTask::Tick);
    }

    fn run_maintenance(&mut self, now: Instant) {
        self.adapt_to_pool_size();
        self.reap_members(now);
        self.remove_orphans(now);
        self.record_gauges();
        self.store_visible_members();
        self.write_state();
    }

    /// Adapts the protocol to the number of members.
    pub(super) fn adapt_to_pool_size(&mut self) {
        if let Err(error) = self.foca.set_config(protocol_config(&self.timing, self.member_list.active_count())) {
            warn!(%error, "failed to update SWIM protocol settings");
        }
    }

    /// Removes members that have been gone too long, or whose name a live member now uses.
    fn reap_members(&mut self, now: Instant) {
        let broadcasts = self.broadcasts.lock();
        let overdue = self.member_list.expired_peers(now, &broadcasts, self.reconnect_timeout, self.left_timeout);
        let succeeded = self.member_list.replaced_peers(&broadcasts);
        drop(broadcasts);
        self.reap_peers([overdue, succeeded].concat(), now);
    }

    /// Removes departed members, and logs that.
    pub(super) fn reap_peers(&mut self, peers: Vec<GossipPeer>, now: Instant) {
        for peer in peers {
            // This node is in the list too, once it has left.
            if peer.key != self.own_peer().key {
                if let Some(more) = self.throttles.forgotten.admit((), now) {
                    info!(member = %self.member_name(peer.key), address = %peer.address, more, "member reaped");
                }
                self.remove_member(peer);
            }
        }
    }

    /// Removes all state of a member.
    pub(super) fn remove_member(&mut self, peer: GossipPeer) {
        self.member_list.remove(peer.key);
        self.broadcasts.lock().forget_member(peer.key);
        self.lifeguard.suspects.remove(&peer.key);
        let _ = self.foca.handle_timer(Timer::RemoveDown(peer), &mut self.runtime);
        self.dirty = true;
    }

    /// Removes from foca the failed members that the member list has dropped. foca would retain them forever.
    fn remove_orphans(&mut self, now: Instant) {
        if now.duration_since(self.orphans_checked) < ORPHAN_CHECK_INTERVAL {
            return;
        }
        self.orphans_checked = now;
        let own = self.own_peer().key;
        let dead = self.foca.iter_membership_state().filter(|member| member.state() == State::Down);
        let dead = dead.map(|member| *member.id());
        let orphans: BTreeSet<GossipPeer> =
            dead.filter(|peer| peer.key == own || self.member_list.get(peer.key).is_none()).collect();
        for peer in orphans.intersection(&self.orphans) {
            let _ = self.foca.handle_timer(Timer::RemoveDown(*peer), &mut self.runtime);
        }
        self.orphans = orphans;
        self.coordinate.retain_peers(|name| self.view.snapshot.get(name).is_some());
        self.forget_unknown_members();
    }

    /// Removes broadcasts about unknown members. They are retained for a while because they can arrive before the
    /// member.
    fn forget_unknown_members(&self) {
        let known: BTreeSet<_> = self.foca.iter_membership_state().map(|member| member.id().key).collect();
        self.broadcasts.lock().retain_members(|key| known.contains(&key) || self.member_list.get(key).is_some());
    }

    fn record_gauges(&self) {
        metrics::gauge!("memberlist.health.score", "network" => "lan").set(f64::from(self.lifeguard.awareness.score()));
        metrics::gauge!("memberlist.nodes", "network" => "lan").set(self.member_list.active_count() as f64);
        metrics::histogram!("serf.queue.Event", "network" => "lan").record(self.foca.custom_broadcast_backlog() as f64);
        metrics::histogram!("serf.queue.Intent", "network" => "lan").record(self.foca.updates_backlog() as f64);
    }

    /// Records an address at which a member responded.
    pub(super) fn remember_seed(&mut self, address: SocketAddr) {
        if self.seeds.len() < SEEDS_MAX {
            self.seeds.insert(address);
        }
    }

    /// Writes the state file in the background if it would change.
    pub(super) fn write_state(&mut self) {
        while self.file_writes.try_join_next().is_some() {}
        if !self.file_writes.is_empty() {
            return;
        }
        let saved = self.state_to_save();
        let draft = self.state_file.as_mut().and_then(|file| file.prepare_write(saved));
        if let Some(draft) = draft {
            self.file_writes.spawn_blocking(move || draft.write());
        }
    }

    /// Writes the state file one last time.
    pub(super) async fn save_state(&mut self) {
        while self.file_writes.join_next().await.is_some() {}
        self.write_state();
        while self.file_writes.join_next().await.is_some() {}
    }

    fn state_to_save(&self) -> SavedPoolState {
        let broadcasts = self.broadcasts.lock();
        let own = self.own_peer().key;
        let left = self.leaving.started;
        let others = self.member_list.iter().filter(|entry| entry.active && entry.peer.key != own);
        let members = others.filter_map(|entry| {
            let metadata = broadcasts.metadata(entry.peer.key)?;
            Some(SavedMember { name: metadata.name.clone(), address: entry.peer.address })
        });
        SavedPoolState {
            clock: broadcasts.event_log().lamport_clock(),
            left,
            members: members.take(SAVED_MAX).collect(),
        }
    }
}
