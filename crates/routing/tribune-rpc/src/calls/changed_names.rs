//! The watch of all names of a token. It is a form of `/rpc/slice`, so that it is routed like the slices it is about.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use tribune_core::state::{CatalogPosition, ChangedNames};
use tribune_core::{Index, Topic};

use super::{CallErrorMessage, CallRequest, NodeCall, SliceRequest};

/// A request for the names that have changed since a position.
#[derive(Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ChangedNamesRequest(SliceRequest);

/// The response to a [`ChangedNamesRequest`].
#[derive(Debug, Serialize, Deserialize)]
pub struct ChangedNamesResponse {
    /// The position for the next call.
    pub position: CatalogPosition,
    /// `None` if any name may have changed.
    pub changed: Option<ChangedNames>,
    /// The staleness of the server, in whole seconds rounded up.
    pub staleness_secs: u64,
}

impl ChangedNamesRequest {
    /// Returns a request that waits at most `wait` for a change that the caller may see.
    pub fn new(known: CatalogPosition, wait: Duration) -> Self {
        // This topic has no slice, so version 0.1 rejects the call at once instead of holding it.
        let request = SliceRequest { changed_since: Some(known), ..SliceRequest::new(&Topic::Config) };
        // Any index but zero makes it a blocking call.
        Self(if wait.is_zero() { request } else { request.blocking(Index(1), wait) })
    }
}

impl CallRequest for ChangedNamesRequest {
    const CALL: NodeCall = NodeCall::Slice;
    type Reply = Result<ChangedNamesResponse, CallErrorMessage>;

    fn wait(&self) -> Option<Duration> {
        self.0.wait()
    }
}
