//! Inbound packet handling: checks the sender and filters the members that a packet names before passing it to foca.

use std::borrow::Cow;

use bytes::Buf;
use foca::{Codec, Header, Member, Message, PostcardCodec, State};
use tokio::time::{Duration, Instant};
use tracing::{debug, warn};

use super::GossipEngine;
use super::admission::MemberFilter;
use crate::member::GossipPeer;
use crate::version::GossipVersion;

/// Maximum number of packets handled in a batch before timers are checked again.
const PACKETS_AT_ONCE: usize = 64;

impl GossipEngine {
    /// Handles a packet and any queued behind it.
    pub(super) fn handle_packets(&mut self, first: Vec<u8>, now: Instant) {
        self.handle_packet(&first, now);
        for _ in 1..PACKETS_AT_ONCE {
            let Ok(packet) = self.channels.packets.try_recv() else { break };
            self.handle_packet(&packet, now);
        }
    }

    fn handle_packet(&mut self, packet: &[u8], now: Instant) {
        // After leaving, the broadcast of its own leave would make this node refute it and rejoin.
        if self.leaving.done {
            return;
        }

        let Some((header, rest)) = decode_header(packet) else { return self.count_unreadable() };
        if header.src.key == self.own_peer().key {
            self.report_duplicate_agent(header.src, now);
            return;
        }
        if !self.relays_probes && matches!(header.message, Message::PingReq { .. }) {
            return;
        }

        let Some(FilteredPacket { packet, own_generation }) = self.filter_packet(packet, &header, rest, now) else {
            return;
        };
        match header.message {
            Message::Ack(_) | Message::IndirectAck { .. } | Message::ForwardedAck { .. } => {
                self.lifeguard.isolation.record_response(now);
            }
            _ => self.check_isolation(header.src, now),
        }
        let round_trip = self.measure_round_trip(&header, now);
        let declared_failed = header.message == Message::TurnUndead && header.dst == self.own_peer();
        if declared_failed && !self.may_rejoin(now) {
            debug!(from = %header.src.address, "not rejoining again within a probe interval");
            // A new generation stops foca's timers until it hears from a member. Its next probe repeats the question.
            self.apply_changes([Member::new(header.src, header.src_incarnation, State::Alive)], true, now);
        } else if let Err(error) = self.foca.handle_data(&packet, &mut self.runtime) {
            debug!(%error, from = %header.src.address, "failed to handle packet");
        }

        let reported = self.broadcasts.lock().reported_coordinate.take();
        if let Some((reported, round_trip)) = reported.zip(round_trip) {
            self.update_coordinate(header.src.key, &reported, round_trip);
        }

        self.drain_protocol(now);
        if let Some(generation) = own_generation {
            self.refute_generation(generation, now);
        }
        if declared_failed {
            self.handle_declared_failed(header.src, now);
        }
    }

    /// Warns if `sender`, which has this node's key, is another agent.
    fn report_duplicate_agent(&mut self, sender: GossipPeer, now: Instant) {
        if sender.address != self.own_peer().address
            && let Some(more) = self.duplicate_throttle.admit((), now)
        {
            let local = self.own_peer().address;
            let remote = sender.address;
            warn!(here = %local, there = %remote, more, "another agent is using this agent's node name and node id");
        }
    }

    /// Records and returns the round trip of the current probe, if this packet is its ack.
    fn measure_round_trip(&mut self, header: &Header<GossipPeer>, now: Instant) -> Option<Duration> {
        let is_ack = |(peer, number, _): &mut (GossipPeer, u8, Instant)| {
            header.src == *peer && header.message == Message::Ack(*number)
        };
        let (peer, _, sent) = self.lifeguard.current_probe.take_if(is_ack)?;
        let round_trip = now.duration_since(sent);
        self.member_list.record_round_trip(peer.key, round_trip);
        metrics::histogram!("memberlist.probeNode", "network" => "lan").record(round_trip.as_secs_f64() * 1000.0);
        Some(round_trip)
    }

    fn count_unreadable(&self) {
        metrics::counter!("memberlist.msg.unreadable", "network" => "lan").increment(1);
    }

    /// Returns the packet with rejected members removed, or `None` if the sender is rejected. The packet is almost
    /// always unchanged.
    fn filter_packet<'a>(
        &mut self,
        packet: &'a [u8],
        header: &Header<GossipPeer>,
        mut rest: &'a [u8],
        now: Instant,
    ) -> Option<FilteredPacket<'a>> {
        let own = self.own_peer();
        let start = packet.len() - rest.len();
        let mut filter = self.packet_filter(now);
        let sender_admitted = filter.admits(&Member::new(header.src, header.src_incarnation, State::Alive));
        let mentions_others = sender_admitted && rest.len() >= 2 && header.message != Message::Broadcast;
        let count = if mentions_others { rest.get_u16() } else { 0 };
        let mut kept: Vec<&[u8]> = Vec::new();
        let mut own_generation = None;
        for _ in 0..count {
            let before = rest;
            let Some(member) = next_member(&mut rest) else {
                self.count_unreadable();
                return None;
            };
            if !filter.admits(&member) {
                continue;
            }

            let peer = member.id();
            if peer.key == own.key && peer.generation > own.generation {
                // foca would only deny it, but a refutation needs a generation above the one named.
                own_generation = own_generation.max(Some(peer.generation));
                continue;
            }
            kept.push(&before[..before.len() - rest.len()]);
        }

        let MemberFilter { admitted, refused, disputed, .. } = filter;
        self.dispute_states(disputed, now);
        self.count_newcomers(admitted, refused, now);
        let packet = if kept.len() == usize::from(count) {
            Cow::Borrowed(packet)
        } else {
            let count = (kept.len() as u16).to_be_bytes();
            Cow::Owned([&packet[..start], &count, &kept.concat(), rest].concat())
        };
        sender_admitted.then_some(FilteredPacket { packet, own_generation })
    }
}

/// A packet with rejected members removed.
struct FilteredPacket<'a> {
    packet: Cow<'a, [u8]>,
    /// A later generation of this node that the packet named.
    own_generation: Option<GossipVersion>,
}

fn next_member(rest: &mut &[u8]) -> Option<Member<GossipPeer>> {
    PostcardCodec.decode_member(rest).ok()
}

/// Decodes a packet's header (sender, receiver, message type) and returns it with the remaining bytes.
pub(super) fn decode_header(packet: &[u8]) -> Option<(Header<GossipPeer>, &[u8])> {
    let mut rest = packet;
    let header = PostcardCodec.decode_header(&mut rest).ok()?;
    Some((header, rest))
}
