//! Finds a node in the other entries of the cache while its own cannot be fetched.
//!
//! An SRV answer names the nodes of its instances, and a client may first ask for their addresses during an outage. The
//! entry behind that answer, the node's *source*, has them. It is read under its own rules, so both names last equally
//! long. It lacks the node's other services and checks, so only DNS may use it.

use std::time::Duration;

use tokio::time::{Instant, timeout};
use tracing::debug;
use tribune_core::federation::FederatedRecords;
use tribune_core::{CallError, FoundRecords};

use super::{CatalogCache, SliceKey};

/// Maximum wait for a node that another entry has. HAProxy repeats a query after a second.
const NODE_FETCH_TIMEOUT: Duration = Duration::from_millis(750);

impl CatalogCache {
    /// Returns the entry that has newer records of a node than its own. `None` if `key` is not that of a node.
    pub(crate) fn node_source(&self, key: &SliceKey) -> Option<SliceKey> {
        key.node()?;
        if self.is_current(key) {
            return None;
        }
        let newest = self.0.table().newest_with_node(key, Instant::now())?;
        if newest == *key { None } else { Some(newest) }
    }

    /// Returns a node from its source, if that is cached.
    pub(crate) fn peek_source(&self, key: &SliceKey, source: &SliceKey) -> Option<FederatedRecords> {
        select_node(key, source, &self.peek_records(source).ok()?)
    }

    /// Like [`Self::peek_records`], but takes a node from its source during a known outage.
    pub(crate) fn peek_with_node_fallback(&self, key: &SliceKey) -> Option<FederatedRecords> {
        let Some(source) = self.node_source(key) else { return self.peek_records(key).ok() };
        let records = self.peek_source(key, &source)?;
        // That a third datacenter's query is stale says nothing about the way to this node.
        let shares_route = source.datacenter == key.datacenter || source.datacenter.as_str() == key.owner();
        if shares_route && records.age().is_some() { Some(records) } else { None }
    }

    /// Like [`Self::get_records`], but takes a node from its source unless current records arrive in time.
    pub(crate) async fn get_with_node_fallback(&self, key: SliceKey) -> Result<FederatedRecords, CallError> {
        let Some(source) = self.node_source(&key) else { return self.get_records(key).await };
        if let Some(records) = self.peek_with_node_fallback(&key) {
            return Ok(records);
        }
        match timeout(NODE_FETCH_TIMEOUT, self.get_records(key.clone())).await {
            Ok(Ok(records)) if records.age().is_none() => return Ok(records),
            // A refusal is not an outage.
            Ok(Err(refusal @ CallError::Refused(_))) => return Err(refusal),
            _ => {}
        }
        if let Ok(records) = self.get_records(source.clone()).await
            && let Some(records) = select_node(&key, &source, &records)
        {
            return Ok(records);
        }
        // The source has expired or lost the node, which does not show that the node is absent.
        self.get_records(key).await
    }
}

fn select_node(key: &SliceKey, source: &SliceKey, records: &FederatedRecords) -> Option<FederatedRecords> {
    let part = records.parts.iter().find(|part| key.has_node_in(part))?;
    debug!(subject = %key, %source, "found a node that has no current entry in the records of another name");
    Some(FederatedRecords::of(FoundRecords { query: None, ..part.clone() }))
}
