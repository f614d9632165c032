//! Serves link calls. A certificate of the federation's CA lets a datacenter join, unless its name is taken or banned.

use std::time::Duration;

use bytes::Bytes;
use http::StatusCode;
use tokio::time::{Instant, sleep, timeout};
use tribune_core::federation::DatacenterEntry;
use tribune_core::{Authority, DatacenterName, Topic};
use tribune_rpc::calls::{decode_message, encode_message, wait_ms};
use tribune_rpc::forward::error::ForwardError;

use super::message::{LinkCursor, LinkRequest, LinkResponse, LinkUpdate, PrimaryLineage};
use super::{HEARTBEAT_MAX, Links, no_state_error};
use crate::feed::last_feed_change;
use crate::topology::WanTopology;

/// Time for which changes are collected before a waiting call returns. Changes come in bursts when a datacenter joins.
const BATCH_TIME: Duration = Duration::from_millis(100);

impl Links {
    pub(super) async fn respond(&self, from: &DatacenterName, request: &[u8]) -> Result<Bytes, ForwardError> {
        let request: LinkRequest = decode_message(request)?;
        let received = Instant::now();
        if self.identity().is_none() {
            return Err(ForwardError::refused(StatusCode::SERVICE_UNAVAILABLE, no_state_error().reason()));
        }
        if let Some(own) = &request.own {
            if own.name != *from || own.cluster.as_ref() != Some(&request.cluster) || !own.is_within_limits() {
                let text =
                    format!("the caller's description does not match its certificate for {from}, or is too large");
                return Err(ForwardError::refused(StatusCode::FORBIDDEN, text));
            }
            Box::pin(self.record_newcomer(own)).await;
            if let Err(rejection) =
                self.update(|table| table.directory.claim(own, Instant::now(), tribune_clock::now().into()))
            {
                return encode_message(&LinkResponse::Rejected(rejection));
            }
        }

        let owns_name =
            || self.entry(from).is_some_and(|entry: DatacenterEntry| entry.cluster.as_ref() == Some(&request.cluster));
        if !owns_name() {
            return encode_message(&LinkResponse::UnknownCaller);
        }

        self.note_call(from, request.own.is_some());
        let process = self.0.config.seed;
        let known = request.cursor.filter(|cursor| cursor.0 == process).map_or(0, |cursor| cursor.1);
        let wait = Duration::from_millis(request.wait_ms).min(HEARTBEAT_MAX);
        if !wait.is_zero() {
            let changed = self.wait_for(|table| (table.directory.urgent_sequence > known).then_some(()));
            if timeout(wait, changed).await.is_ok() {
                sleep(BATCH_TIME).await;
            }
        }

        if !owns_name() {
            return encode_message(&LinkResponse::UnknownCaller);
        }
        let update = self.update_for_caller(from, &request, known, received);
        encode_message(&LinkResponse::Update(Box::new(update)))
    }

    /// Returns the changes after the sequence number `known`, for a call that arrived at `received`.
    fn update_for_caller(
        &self,
        from: &DatacenterName,
        request: &LinkRequest,
        known: u64,
        received: Instant,
    ) -> LinkUpdate {
        let is_leaderless = !self.0.catalog.is_current(&Topic::Catalog, &Authority::Unrestricted);
        let held_ms = wait_ms(received.elapsed());
        let feed = match self.state() {
            Some(state) if !is_leaderless => Some((held_ms, last_feed_change(&state))),
            _ => None,
        };
        let log = self.0.log.cluster_id();

        let table = self.0.table.read();
        let cursor = Some(LinkCursor(self.0.config.seed, table.directory.sequence));
        let mut changes = table.update_after(known, from, request.digest.as_ref(), Instant::now());
        let has_decisions = !changes.entries.is_empty() || changes.restrictions.is_some();
        if has_decisions && table.is_primary() {
            changes.primary = log.map(|log| PrimaryLineage { log, acl_origin: table.acl_origin.clone() });
        }
        LinkUpdate { cursor, is_leaderless, feed, ..changes }
    }

    /// Probes a datacenter that calls while the link to it is not up. If that fails, it needs a reverse tunnel.
    fn note_call(&self, from: &DatacenterName, is_announcement: bool) {
        let mut table = self.0.table.write();
        let Some(link) = table.links.get_mut(from) else { return };
        link.called_at = Some(Instant::now());
        if link.endpoint().is_none() && (is_announcement || link.needs_tunnel != Some(true)) {
            link.wake.notify_one();
        }
    }
}
