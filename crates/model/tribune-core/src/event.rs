//! User events: small messages broadcast to all agents of a datacenter, with their filters and the buffer of recent
//! events. They spread by gossip and are not part of the replicated state.

use std::collections::VecDeque;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use crate::ids::Index;
use crate::name_pattern::NamePattern;

/// Maximum number of events that an agent retains. Older ones are dropped.
pub const EVENTS_MAX: usize = 256;

/// Maximum length of a filter pattern, in bytes.
const PATTERN_BYTES_MAX: usize = 512;

/// One event.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Event {
    /// A UUID in lower case.
    pub id: SmolStr,
    /// The event name.
    pub name: SmolStr,
    /// The payload; may be empty.
    pub payload: Vec<u8>,
    /// Only nodes whose name matches; empty means all.
    pub node_filter: String,
    /// Only nodes that run a service whose name matches; empty means all.
    pub service_filter: String,
    /// Only nodes where that service has a matching tag; empty means all.
    pub tag_filter: String,
    /// The gossip Lamport time at which it was sent.
    pub ltime: u64,
}

/// An event validation error.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidEvent {
    /// The event has no name.
    #[error("Missing name")]
    Nameless,
    /// The event has a tag filter but no service filter.
    #[error("Cannot provide tag filter without service filter")]
    TagWithoutService,
    /// A filter is not a valid regular expression. The first field names the filter.
    #[error("Invalid {0} filter: error parsing regexp: {1}")]
    Pattern(&'static str, String),
}

impl Event {
    /// Checks the name and the filters.
    pub fn validate(&self) -> Result<(), InvalidEvent> {
        if self.name.is_empty() {
            return Err(InvalidEvent::Nameless);
        }
        if !self.tag_filter.is_empty() && self.service_filter.is_empty() {
            return Err(InvalidEvent::TagWithoutService);
        }
        self.parse_filters().map(|_| ())
    }

    /// The filters for nodes, services and tags.
    fn parse_filters(&self) -> Result<[Option<NamePattern>; 3], InvalidEvent> {
        Ok([
            parse_filter("node", &self.node_filter)?,
            parse_filter("service", &self.service_filter)?,
            parse_filter("tag", &self.tag_filter)?,
        ])
    }

    /// Returns whether the event targets a node with this name and these services, each given with its tags.
    pub fn is_for_node<'a, S, T>(&self, node: &str, services: S) -> bool
    where
        S: IntoIterator<Item = (&'a str, T)>,
        T: IntoIterator<Item = &'a str>,
    {
        let Ok([node_filter, service_filter, tag_filter]) = self.parse_filters() else { return false };
        let matches = |filter: &Option<NamePattern>, text: &str| filter.as_ref().is_none_or(|it| it.is_match(text));
        if !matches(&node_filter, node) {
            return false;
        }
        service_filter.is_none()
            || services.into_iter().any(|(name, tags)| {
                let tagged = || tags.into_iter().any(|tag| matches(&tag_filter, tag));
                matches(&service_filter, name) && (tag_filter.is_none() || tagged())
            })
    }

    /// Returns the index for blocking queries: the XOR of both halves of the ID, as clients compute it. It is
    /// not monotonic. The IDs that agents generate need no truncation to [`Index::MAX`].
    pub fn index(&self) -> u64 {
        let digits: String = self.id.chars().filter(|c| *c != '-').collect();
        let half = |range| digits.get(range).and_then(|half| u64::from_str_radix(half, 16).ok()).unwrap_or(0);
        (half(0..16) ^ half(16..32)) & Index::MAX.0
    }
}

/// Parses the node, service or tag pattern that `field` names. Returns `None` for the empty pattern, which matches
/// everything.
pub fn parse_filter(field: &'static str, text: &str) -> Result<Option<NamePattern>, InvalidEvent> {
    if text.is_empty() {
        return Ok(None);
    }
    let refused = |reason| InvalidEvent::Pattern(field, reason);
    if text.len() > PATTERN_BYTES_MAX {
        return Err(refused(format!("pattern is longer than {PATTERN_BYTES_MAX} bytes")));
    }
    NamePattern::new(text).map(Some).map_err(|error| refused(error.to_string()))
}

/// The latest events, the oldest first.
#[derive(Debug, Clone, Default)]
pub struct EventLog(VecDeque<Arc<Event>>);

impl EventLog {
    /// Adds an event, unless it is known already; returns whether it was new.
    pub fn push(&mut self, event: Event) -> bool {
        if self.0.iter().any(|known| known.id == event.id) {
            return false;
        }
        if self.0.len() == EVENTS_MAX {
            self.0.pop_front();
        }
        self.0.push_back(Arc::new(event));
        true
    }

    /// Iterates over the events, oldest first.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Event>> {
        self.0.iter()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(node: &str, service: &str, tag: &str) -> Event {
        let node_filter = node.into();
        let service_filter = service.into();
        let tag_filter = tag.into();
        Event { name: "deploy".into(), node_filter, service_filter, tag_filter, ..Event::default() }
    }

    #[test]
    fn event_filters_select_nodes() {
        let services = || [("web", vec!["v1", "blue"]), ("db", vec![])];
        let applies = |event: &Event| event.is_for_node("node7", services());
        assert!(applies(&event("", "", "")));
        assert!(applies(&event("^node", "", "")) && !applies(&event("^x", "", "")));
        assert!(applies(&event("", "w.b", "")) && !applies(&event("", "cache", "")));
        assert!(applies(&event("", "web", "^v")) && !applies(&event("", "db", "^v")));
        assert!(!applies(&event("", "web", "green")));
        assert!(!applies(&event("(", "", "")));
    }

    #[test]
    fn invalid_events_are_rejected() {
        assert_eq!(Event::default().validate(), Err(InvalidEvent::Nameless));
        assert_eq!(event("", "", "x").validate(), Err(InvalidEvent::TagWithoutService));
        let text = event("(", "", "").validate().unwrap_err().to_string();
        assert!(text.starts_with("Invalid node filter: error parsing regexp:"), "{text}");
        assert!(event(&"x".repeat(600), "", "").validate().is_err());
        assert!(event("", &"a{1000}".repeat(60), "").validate().is_err(), "pattern complexity must be limited");
        assert_eq!(event("n", "s", "t").validate(), Ok(()));
    }

    #[test]
    fn the_index_is_made_of_both_halves_of_the_id() {
        let event = Event { id: "f11345b7-2d3e-6498-e649-3adc785bbca5".into(), ..Event::default() };
        assert_eq!(event.index(), 1_682_797_509_747_267_645 % (1 << 53));
        assert_eq!(Event::default().index(), 0);
    }

    #[test]
    fn event_log_is_bounded_and_deduplicated() {
        let mut log = EventLog::default();
        for number in 0..EVENTS_MAX + 3 {
            let event = Event { id: number.to_string().into(), ..Event::default() };
            assert!(log.push(event.clone()));
            assert!(!log.push(event));
        }
        let ids: Vec<&str> = log.iter().map(|event| event.id.as_str()).collect();
        assert_eq!((ids.len(), ids[0], ids[EVENTS_MAX - 1]), (256, "3", "258"));
    }
}
