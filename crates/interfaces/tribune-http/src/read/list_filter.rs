//! Filters lists by ACLs, and tells the caller that entries are missing.
//!
//! The response cache records omissions by itself. A handler that bypasses it uses a [`ListFilter`]. The access matrix
//! in the tests covers every route, and fails for one that omits an entry without the mark.
//!
//! ACLs apply before `?filter` and other criteria, because the mark would otherwise tell what a hidden entry matches.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use axum::response::{IntoResponse, Response};
use http::{HeaderMap, HeaderName, HeaderValue};
use tracing::debug;
use tribune_api::headers;
use tribune_core::acl::{Access, Resource};
use tribune_core::state::View;
use tribune_core::{Authority, FoundRecords, State};

pub(super) const RESULTS_FILTERED: HeaderName = HeaderName::from_static(headers::RESULTS_FILTERED);

/// A caller's permissions, and whether they have hidden anything from one response. Clones share that record.
#[derive(Debug, Clone)]
pub(crate) struct ListFilter {
    pub(crate) caller: Authority,
    omission: Arc<AtomicBool>,
}

impl ListFilter {
    pub(crate) fn new(caller: &Authority) -> Self {
        Self { caller: caller.clone(), omission: Arc::default() }
    }

    /// Returns `is_visible`, and records an omission if it is false.
    pub(crate) fn shows(&self, is_visible: bool) -> bool {
        if !is_visible {
            self.omission.store(true, Ordering::Relaxed);
        }
        is_visible
    }

    /// Returns whether the caller may read a name, and records an omission if not.
    pub(crate) fn may_read(&self, resource: Resource, name: &str) -> bool {
        self.shows(self.caller.allows(resource, name, Access::Read))
    }

    /// Returns the caller's view of a state, whose omissions are recorded.
    pub(crate) fn view<'a>(&'a self, state: &'a State) -> View<'a> {
        state.view(&self.caller).tracking_omissions(&self.omission)
    }

    /// Like [`Self::view`], for records with their own authority: that in another datacenter, or of a stored token.
    pub(crate) fn view_of<'a>(&'a self, records: &'a FoundRecords) -> View<'a> {
        records.state.view(&records.authority).tracking_omissions(&self.omission)
    }

    /// Records an omission if the authority of `records` hides an instance of a service.
    pub(crate) fn note_hidden_instances(&self, records: &FoundRecords, service: &str) {
        if !records.authority.may_read_whole_catalog() {
            self.view_of(records).instances(service).for_each(drop);
        }
    }

    /// Builds the response, with the mark if anything was omitted.
    pub(crate) fn respond(&self, body: impl IntoResponse) -> Response {
        let mut response = body.into_response();
        if self.omission.load(Ordering::Relaxed) {
            debug!(caller = %self.caller, filtered_by_acls = true, "ACLs hide entries from the caller");
            mark_filtered(response.headers_mut(), &self.caller);
        }
        response
    }
}

/// Marks a response from which ACLs have removed entries. An anonymous caller does not learn that they exist.
pub(crate) fn mark_filtered(headers: &mut HeaderMap, caller: &Authority) {
    if caller.secret().is_some() || caller.is_delegated() {
        headers.insert(RESULTS_FILTERED, HeaderValue::from_static("true"));
    }
}
