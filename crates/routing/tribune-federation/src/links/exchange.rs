//! One call on a link, and the effect of its response on the directory.

use std::net::SocketAddr;
use std::time::Duration;

use http::StatusCode;
use tokio::time::Instant;
use tribune_core::CallError;
use tribune_core::federation::{DatacenterTrust, NameConflict};
use tribune_net::{BODY_STALL_MAX, NodeEndpoint, REQUEST_TIME_MAX, WAN_SILENCE_MAX, collect_body};
use tribune_rpc::calls::{RESPONSE_BYTES_MAX, decode_message, encode_message, responded_at, wait_ms};

use super::belief::ReportingPeer;
use super::message::{LinkCursor, LinkRequest, LinkResponse, LinkUpdate};
use super::table::PeerQuality;
use super::{Links, no_state_error};
use crate::exit::LinkChannel;
use crate::topology::{FeedHeartbeat, WanTopology};

/// Maximum number of servers that a rejected datacenter contacts in addition to the join address.
const ANNOUNCED_SERVERS_MAX: usize = 8;
/// Maximum length of a peer's error message, in bytes.
pub(super) const REASON_BYTES_MAX: usize = 1024;
/// Maximum size of the response of a peer that is not trusted, in bytes. A probe reads one from each server that the
/// peer lists.
const UNTRUSTED_BYTES_MAX: usize = 4 << 20;

/// The reason a call on a link failed.
#[derive(Debug, Default)]
pub(super) struct LinkFailure {
    pub(super) reason: String,
    pub(super) is_rejected: bool,
    /// Whether the datacenter says that it has gone back to Consul.
    pub(super) is_withdrawn: bool,
    /// The name conflict for which either side rejects the other.
    pub(super) conflict: Option<Box<NameConflict>>,
    /// The servers of a datacenter that rejects this one's identity.
    pub(super) servers: Vec<SocketAddr>,
}

impl From<CallError> for LinkFailure {
    fn from(error: CallError) -> Self {
        let is_rejected = matches!(error, CallError::Refused(_));
        Self { reason: error.reason().to_owned(), is_rejected, ..Self::default() }
    }
}

impl Links {
    /// Makes one link call and applies the response. `introduces` sends this datacenter's entry.
    pub(super) async fn exchange(
        &self,
        transport: &LinkChannel,
        to: &NodeEndpoint,
        wait: Duration,
        introduces: bool,
    ) -> Result<PeerQuality, LinkFailure> {
        let bytes_max = response_bytes_max(self.trust(&to.datacenter), self.0.config.via.contains(&to.datacenter));
        self.exchange_within(transport, to, wait, introduces, bytes_max).await
    }

    /// Makes the first link call to a server whose address an operator has given.
    pub(super) async fn exchange_to_join(&self, to: &NodeEndpoint) -> Result<PeerQuality, LinkFailure> {
        let bytes_max = response_bytes_max(self.trust(&to.datacenter), true);
        self.exchange_within(&self.0.transports.direct, to, Duration::ZERO, true, bytes_max).await
    }

    async fn exchange_within(
        &self,
        transport: &LinkChannel,
        to: &NodeEndpoint,
        wait: Duration,
        introduces: bool,
        bytes_max: usize,
    ) -> Result<PeerQuality, LinkFailure> {
        let cursor = self.0.table.read().links.get(&to.datacenter).and_then(|link| link.cursor);
        let sent = Instant::now();
        let mut response = self.call(transport, to, cursor, wait, introduces, bytes_max).await?;
        if matches!(response, LinkResponse::UnknownCaller) {
            response = self.call(transport, to, cursor, Duration::ZERO, true, bytes_max).await?;
        }

        match response {
            LinkResponse::Update(update) => {
                if let Some(claimed) = update.claim_of(&to.datacenter) {
                    Box::pin(self.record_newcomer(claimed)).await;
                }
                self.apply_update(to, cursor, &update, sent)
            }
            LinkResponse::UnknownCaller => Err(CallError::Refused("the directory is full".to_owned()).into()),
            LinkResponse::Withdrawn(mut reason) => {
                reason.truncate(reason.floor_char_boundary(REASON_BYTES_MAX));
                Err(LinkFailure { reason, is_withdrawn: true, ..LinkFailure::default() })
            }
            LinkResponse::Rejected(mut rejection) => {
                let identity = self.identity();
                let about_us = rejection.conflict.take().filter(|it| Some(&it.claimant) == identity.as_ref());
                let conflict = about_us.filter(|it| it.to_string().len() <= REASON_BYTES_MAX).map(Box::new);
                if let Some(conflict) = &conflict {
                    self.0.table.write().directory.note_conflict(conflict, Instant::now());
                    if self.trust(&to.datacenter) != DatacenterTrust::Restricted {
                        Box::pin(self.reclaim_name(conflict)).await;
                    }
                }
                rejection.reason.truncate(rejection.reason.floor_char_boundary(REASON_BYTES_MAX));
                rejection.servers.truncate(ANNOUNCED_SERVERS_MAX);
                Err(LinkFailure {
                    reason: rejection.reason,
                    is_rejected: true,
                    is_withdrawn: false,
                    conflict,
                    servers: rejection.servers,
                })
            }
        }
    }

    async fn call(
        &self,
        transport: &LinkChannel,
        to: &NodeEndpoint,
        cursor: Option<LinkCursor>,
        wait: Duration,
        introduces: bool,
        bytes_max: usize,
    ) -> Result<LinkResponse, CallError> {
        let request = {
            let table = self.0.table.read();
            let cluster = table.directory.identity().ok_or_else(no_state_error)?.clone();
            let own = if introduces { table.directory.own_entry().cloned() } else { None };
            let digest = if wait.is_zero() { table.directory.digest().cloned() } else { None };
            LinkRequest { cluster, own, cursor, digest, wait_ms: wait_ms(wait) }
        };

        let request = encode_message(&request)?;
        let due = Instant::now() + wait;
        let exchange = async {
            let response =
                transport.send(to, request, due + REQUEST_TIME_MAX).await.map_err(|it| it.without_peer(to))?;
            let status = response.status();
            // The peer may have been restricted during the wait.
            let bytes_max = bytes_max.min(response_bytes_max(self.trust(&to.datacenter), true));
            let body = collect_body(response.into_body(), bytes_max, BODY_STALL_MAX).await;
            Ok::<_, CallError>((status, body.map_err(|error| CallError::Unknown(error.to_string()))?))
        };

        let silence = WAN_SILENCE_MAX + 3 * self.round_trip(&to.datacenter).min(WAN_SILENCE_MAX);
        let (status, body) = tokio::select! {
            biased;
            result = exchange => result?,
            () = transport.disconnect_when_silent(to, due, silence) => {
                return Err(CallError::NotSent(format!("no response within {} s", silence.as_secs())));
            }
        };

        let text = || String::from_utf8_lossy(&body[..body.len().min(REASON_BYTES_MAX)]).into_owned();
        match status {
            StatusCode::OK => Ok(decode_message(&body)?),
            StatusCode::GONE => Ok(LinkResponse::Withdrawn(text())),
            StatusCode::FORBIDDEN => Err(CallError::Refused(text())),
            _ => Err(CallError::NotSent(text())),
        }
    }

    fn apply_update(
        &self,
        from: &NodeEndpoint,
        requested: Option<LinkCursor>,
        update: &LinkUpdate,
        sent: Instant,
    ) -> Result<PeerQuality, LinkFailure> {
        let peer = &from.datacenter;
        let now = Instant::now();
        if let Some(own) = update.claim_of(peer) {
            let claimed = self.update(|table| table.directory.claim(own, now, tribune_clock::now().into()));
            claimed.map_err(|rejection| LinkFailure {
                reason: rejection.reason,
                is_rejected: true,
                conflict: rejection.conflict.map(Box::new),
                ..LinkFailure::default()
            })?;
        } else if update.position_of(requested).is_none() {
            // Another cluster of the same name could otherwise take the link over by not identifying itself.
            return Err(CallError::Refused("the server did not describe its datacenter".to_owned()).into());
        }

        self.update(|table| {
            if let Some(state) = self.state() {
                let trust = self.judge(Some(&*state), &table.restrictions, peer);
                let primary = self.primary_in(&state);
                table.believe(ReportingPeer { name: peer, trust, primary, via: &self.0.config.via }, update, now);
            }
            // A datacenter that has not met a rebuild still accepts its former servers.
            if table.links.contains_key(peer) && !table.is_rejected_by_other_than(peer) {
                table.directory.forget_own_rejection();
            }
            table.apply_reports(from, requested, update, now);
            if let Some(link) = table.links.get_mut(peer).filter(|link| link.endpoint() == Some(from)) {
                link.heartbeat =
                    update.feed.map(|(held_ms, index)| FeedHeartbeat { at: responded_at(sent, held_ms), index });
            }
        });
        Ok(if update.is_leaderless { PeerQuality::Leaderless } else { PeerQuality::Current })
    }
}

/// Returns the size limit for a peer's response. `is_chosen` says that an operator has named the peer as the source of
/// the whole directory, in a join or in `federation.via`. Others send only what differs from this server's digest.
fn response_bytes_max(trust: DatacenterTrust, is_chosen: bool) -> usize {
    match trust {
        DatacenterTrust::Trusted => RESPONSE_BYTES_MAX,
        DatacenterTrust::NotAdded if is_chosen => RESPONSE_BYTES_MAX,
        DatacenterTrust::NotAdded | DatacenterTrust::Restricted => UNTRUSTED_BYTES_MAX,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_trusted_or_chosen_peer_may_send_a_large_response() {
        let is_large =
            |trust| [false, true].map(|is_chosen| response_bytes_max(trust, is_chosen) > UNTRUSTED_BYTES_MAX);
        assert_eq!(is_large(DatacenterTrust::Trusted), [true, true]);
        assert_eq!(is_large(DatacenterTrust::NotAdded), [false, true]);
        assert_eq!(is_large(DatacenterTrust::Restricted), [false, false]);
    }
}
