//! Handlers for `/v1/event/…`: fires user events to all agents of the datacenter, and lists those that this agent
//! received.

use std::sync::Arc;
use std::time::Duration;

use axum::response::Response;
use axum::{Extension, Router};
use bytes::Bytes;
use futures::future::BoxFuture;
use http::HeaderValue;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};
use tribune_api::event::EventBody as Shown;
use tribune_api::query_parameters::WaitLimits;
use tribune_api::{ApiError, json};
use tribune_core::acl::{Access, Resource};
use tribune_core::event::{Event, EventLog, InvalidEvent};
use tribune_core::reauthorize_after;

use crate::agent_operations::OperationError;
use crate::error::Error;
use crate::extract::{Authorized, Guarded, PathTail, Query};
use crate::read::blocking::INDEX;
use crate::read::list_filter::ListFilter;
use crate::response::JsonBody;
use crate::routing::{get, put};
use crate::service_context::ServiceContext;

/// Wait time of a blocking list: Consul's ten minutes, regardless of the limits configured for other queries.
const EVENT_WAIT_LIMITS: WaitLimits = WaitLimits { default: Duration::from_secs(600), max: Duration::from_secs(600) };

/// Sends and receives user events. Implemented by the binary.
pub trait UserEvents: Send + Sync + 'static {
    /// Sends an event with a caller-chosen ID to all agents of the datacenter, and returns it as sent. An oversized
    /// event is rejected with [`OperationError::Failed`].
    fn fire_event(&self, event: Event) -> BoxFuture<'_, Result<Event, OperationError>>;

    /// Returns the received events.
    fn received_events(&self) -> &ReceivedEvents;
}

/// The received events that apply to this agent. Clones share the same log.
#[derive(Debug, Clone, Default)]
pub struct ReceivedEvents {
    log: watch::Sender<EventLog>,
    is_closed: watch::Sender<bool>,
}

impl ReceivedEvents {
    /// Adds a received event that applies to this agent, ignoring duplicates.
    pub fn add_event(&self, event: Event) {
        self.log.send_if_modified(|log| log.push(event));
    }

    /// Removes all events.
    pub fn clear(&self) {
        self.log.send_replace(EventLog::default());
    }

    /// Wakes all blocking queries because the agent is shutting down.
    pub fn close(&self) {
        self.is_closed.send_replace(true);
    }
}

pub(crate) fn routes() -> Router<Guarded<dyn UserEvents>> {
    Router::new().route("/v1/event/fire/{*name}", put(fire_event)).route("/v1/event/list", get(list_received_events))
}

async fn fire_event(
    events: Authorized<dyn UserEvents>,
    name: PathTail,
    query: Query,
    payload: Bytes,
) -> Result<JsonBody, Error> {
    let name = name.require("Missing name")?;
    events.authority.require(Resource::Event, name, Access::Write)?;

    let text = |name| query.get(name).unwrap_or_default().to_owned();
    let event = Event {
        id: new_event_id().to_string().into(),
        name: name.into(),
        payload: payload.to_vec(),
        node_filter: text("node"),
        service_filter: text("service"),
        tag_filter: text("tag"),
        ltime: 0,
    };
    event.validate().map_err(invalid_event_error)?;

    let sent = events.fire_event(event).await?;
    // As in Consul the response has no Lamport time: the event may not have arrived anywhere yet.
    let shown = Shown { ltime: 0, ..Shown::from(&sent) };
    Ok(json::to_vec(&shown, query.layout)?.into())
}

/// Returns a random ID whose [`Event::index`] fits in 31 bits and is above 1, the index of an empty list.
fn new_event_id() -> uuid::Uuid {
    let (first, second) = uuid::Uuid::new_v4().as_u64_pair();
    let index = (second % (1 << 31)).max(2);
    uuid::Uuid::from_u64_pair(first, first ^ index)
}

fn invalid_event_error(error: InvalidEvent) -> ApiError {
    match error {
        InvalidEvent::Nameless => ApiError::bad_request(error.to_string()),
        InvalidEvent::TagWithoutService | InvalidEvent::Pattern(..) => ApiError::server_error(error.to_string()),
    }
}

async fn list_received_events(
    Extension(service): Extension<Arc<ServiceContext>>,
    events: Authorized<dyn UserEvents>,
    query: Query,
) -> Result<Response, Error> {
    let options = query.read_options(EVENT_WAIT_LIMITS)?;
    // Filter by name only: list requests may carry `node`, `service` and `tag`, but those apply only to firing.
    let name = query.get_non_empty("name");
    let until = Instant::now() + options.wait;
    let received = events.received_events();
    let mut authority = events.authority.clone();
    let mut log = received.log.subscribe();
    let mut is_closed = received.is_closed.subscribe();
    let mut is_over = false;
    loop {
        let acls = ListFilter::new(&authority);
        // A name that may not be read counts as hidden whether or not it has events.
        let is_readable = name.is_none_or(|name| acls.may_read(Resource::Event, name));
        let is_match = |event: &&Arc<Event>| {
            is_readable
                && name.is_none_or(|name| name == event.name.as_str())
                && acls.may_read(Resource::Event, &event.name)
        };
        let events: Vec<_> = log.borrow_and_update().iter().filter(is_match).cloned().collect();
        // The index is nonzero even without events, because clients interpret zero as a non-blocking query.
        let index = events.last().map_or(1, |event| event.index()).max(1);
        if is_over || options.index != index {
            let shown = events.iter().map(|event| Shown::from(event.as_ref()));
            let body = JsonBody::from(json::list_to_vec(shown, query.layout)?);
            return Ok(acls.respond(([(INDEX, HeaderValue::from(index))], body)));
        }

        let wait = async {
            tokio::select! {
                changed = timeout_at(until, log.changed()) => !matches!(changed, Ok(Ok(()))),
                _ = is_closed.wait_for(|is_closed| *is_closed) => true,
            }
        };
        let (has_ended, renewed) = reauthorize_after(&*service.authorizer, &authority, wait).await?;
        is_over = has_ended == Some(true);
        authority = renewed;
    }
}
