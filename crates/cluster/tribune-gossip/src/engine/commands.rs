//! Handlers for commands from the pool handles: join, leave, force-leave, set tags and fire an event.

use std::collections::BTreeMap;
use std::sync::Arc;

use rand::seq::IteratorRandom;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tracing::{debug, info};
use tribune_core::FoldedName;

use super::GossipEngine;
use super::exchanges::PendingExchange;
use crate::event::{EVENT_BYTES_MAX, UserEvent, UserEventError};
use crate::member::{GossipPeer, MemberMetadata, check_tags};
use crate::pool::EngineCommand;
use crate::timer_queue::TimedTask;
use crate::wire::{GossipBroadcast, GossipRequest, encode_message};

/// Number of gossip rounds for which this node is marked as leaving before it leaves.
const LEAVING_ROUNDS: u32 = 5;

/// Number of gossip rounds in which the leave itself is broadcast.
const LEAVE_BROADCASTS: u32 = 3;

/// Number of members notified directly over a stream.
const DIRECT_LEAVE_NOTICES: usize = 3;

impl GossipEngine {
    pub(super) fn handle_command(&mut self, command: EngineCommand, now: Instant) {
        match command {
            EngineCommand::Join { reply, .. } if self.leaving.started => {
                let _ = reply.send(Err("this agent is leaving".into()));
            }
            EngineCommand::Join { address, reply } => self.join_address(address, Some(reply), now),
            EngineCommand::HandleRequest { request, old_key, reply } => {
                self.handle_request(request, old_key, reply, now)
            }
            EngineCommand::Leave { reply } => self.start_leave(reply, now),
            EngineCommand::ForceLeave { name, prune, reply } => {
                let _ = reply.send(self.force_leave(&name, prune));
            }
            EngineCommand::SetTag { name, value, reply } => {
                let _ = reply.send(self.set_tag(name, value));
            }
            EngineCommand::SetRegisteredAddresses(addresses) => {
                if self.member_list.set_registered_addresses(addresses) {
                    self.view.contested_members().for_each(|key| self.member_list.mark_changed(key));
                    self.dirty = true;
                }
            }
            EngineCommand::FireEvent { event, reply } => {
                let _ = reply.send(self.fire_event(event));
            }
        }
    }

    fn set_tag(&mut self, name: String, value: Option<String>) -> Result<(), String> {
        let metadata = MemberMetadata::clone(self.broadcasts.lock().own_metadata());
        let mut tags = BTreeMap::clone(&metadata.tags);
        tags.remove(&name);
        tags.extend(value.map(|value| (name, value)));
        check_tags(&tags)?;
        if *metadata.tags != tags {
            self.update_own_metadata(MemberMetadata {
                tags: Arc::new(tags),
                version: metadata.version.next(),
                ..metadata
            });
        }
        Ok(())
    }

    fn fire_event(&mut self, mut event: UserEvent) -> Result<UserEvent, UserEventError> {
        event.lamport_time = self.broadcasts.lock().event_log().next_time();
        let broadcast = encode_message(&GossipBroadcast::Event(event.clone()));
        if broadcast.len() > EVENT_BYTES_MAX {
            return Err(UserEventError::TooLarge { bytes: broadcast.len() });
        }
        self.broadcasts.lock().take_event(event.clone());
        self.queue_broadcast(&broadcast);
        Ok(event)
    }

    /// Forces a failed member to leave. Returns whether there is a member of that name.
    fn force_leave(&mut self, name: &str, prune: bool) -> bool {
        let name = FoldedName::new(name);
        let broadcasts = self.broadcasts.lock();
        let named = |peer: GossipPeer| {
            broadcasts.metadata(peer.key).is_some_and(|metadata| FoldedName::new(&metadata.name) == name)
        };
        let found: Vec<_> = self.member_list.iter().filter(|entry| named(entry.peer)).cloned().collect();
        drop(broadcasts);
        for entry in &found {
            let peer = entry.peer;
            if entry.active {
                info!(member = %name, address = %peer.address, "ignoring force-leave of a live member; stop the agent or have it leave");
                continue;
            }
            let mut broadcasts = self.broadcasts.lock();
            let peer = broadcasts.force_leave_target(peer);
            let is_new = broadcasts.take_force_leave(peer, prune);
            drop(broadcasts);
            if is_new {
                self.queue_broadcast(&encode_message(&GossipBroadcast::ForceLeave { peer, prune }));
            }
        }
        !found.is_empty()
    }

    /// Applies a force-leave that was broadcast.
    pub(super) fn apply_force_leave(&mut self, peer: GossipPeer, prune: bool, now: Instant) {
        let Some(entry) = self.member_list.get(peer.key) else { return };
        if entry.active || entry.peer.generation > peer.generation {
            return;
        }
        if let Some(more) = self.throttles.lost.admit((), now) {
            info!(member = %self.member_name(peer.key), address = %peer.address, prune, more, "member was forced to leave");
        }
        if self.member_list.force_leave(peer.key, peer.generation, now) {
            metrics::counter!("serf.member.left", "network" => "lan").increment(1);
        }

        if prune {
            // foca retains this generation for a while, so that stale broadcasts cannot revive it.
            self.member_list.remove(peer.key);
        }
        self.dirty = true;
    }

    fn start_leave(&mut self, reply: oneshot::Sender<()>, now: Instant) {
        self.leaving.waiting.push(reply);
        if self.leaving.started {
            return self.finish_leave();
        }
        self.leaving.started = true;
        let metadata = MemberMetadata::clone(self.broadcasts.lock().own_metadata());
        self.update_own_metadata(MemberMetadata { leaving: true, version: metadata.version.next(), ..metadata });
        if self.member_list.active_count() <= 1 {
            return self.broadcast_leave(0, now);
        }
        self.announce_leaving();
        self.timers
            .schedule(now + self.timing.gossip_interval * LEAVING_ROUNDS, TimedTask::BroadcastLeave(LEAVE_BROADCASTS));
    }

    fn announce_leaving(&mut self) {
        let own = MemberMetadata::clone(self.broadcasts.lock().own_metadata());
        let recipients: Vec<GossipPeer> =
            self.foca.iter_members().map(|member| *member.id()).sample(&mut self.rng, DIRECT_LEAVE_NOTICES);
        for peer in recipients {
            let request = GossipRequest::Push { metadata: vec![own.clone()], events: Vec::new() };
            let to = peer.address;
            self.start_exchange(PendingExchange::PushMetadata, to, request, self.timing.stream_timeout);
        }
    }

    /// Broadcasts the leave over several rounds to tolerate packet loss. The leave is complete after the last round.
    pub(super) fn broadcast_leave(&mut self, remaining: u32, now: Instant) {
        let announced = if self.leaving.done {
            self.foca.gossip(&mut self.runtime)
        } else {
            self.leaving.done = true;
            self.foca.leave_cluster(&mut self.runtime)
        };

        if let Err(error) = announced {
            debug!(%error, "failed to broadcast leave");
        }
        self.drain_protocol(now);
        if remaining > 0 {
            self.timers.schedule(now + self.timing.gossip_interval, TimedTask::BroadcastLeave(remaining - 1));
            return;
        }

        self.member_list.mark_down(self.own_peer(), now);
        self.dirty = true;
        info!("left the pool");
        self.finish_leave();
    }

    fn finish_leave(&mut self) {
        let gone = self.member_list.get(self.own_peer().key).is_none_or(|entry| !entry.active);
        if gone {
            for reply in self.leaving.waiting.drain(..) {
                let _ = reply.send(());
            }
        }
    }
}
