//! The subject of a watch, as given by command-line flags or configuration fields, and its query.

use anyhow::{anyhow, bail};
use serde_json::value::RawValue;
use tribune_client::{ApiQuery, agent, catalog, event, health, kv};

use super::format::WatchFormat;

/// A query whose response is passed on as raw JSON.
pub type RawQuery = ApiQuery<Box<RawValue>>;

/// The subject of a watch. An empty string means that a field is not set.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WatchSubject {
    /// key, keyprefix, services, nodes, service, agent_service, checks or event.
    pub kind: String,
    /// The service name. Required for type service, optional for type checks.
    pub service: String,
    /// The ID of a service on the queried agent, for type agent_service.
    pub service_id: String,
    /// Only instances with all of these tags, for type service.
    pub tags: Vec<String>,
    /// Only instances whose checks pass, for type service.
    pub passing_only: bool,
    /// Only checks in this state, for type checks.
    pub state: String,
    /// Only events of this name, for type event.
    pub name: String,
    /// The key, for type key.
    pub key: String,
    /// The key prefix, for type keyprefix.
    pub prefix: String,
    /// A filter expression, for the types services, nodes, service and checks.
    pub filter: String,
}

impl WatchSubject {
    /// Builds the query to watch. Returns Consul's error message for missing or conflicting fields.
    pub fn build_query(&self) -> anyhow::Result<RawQuery> {
        let state = non_empty(&self.state);
        let query = match (self.kind.as_str(), non_empty(&self.service)) {
            ("key", _) => kv::get(relative(require(&self.key, "Must specify a single key to watch")?)).raw(),
            ("keyprefix", _) => {
                kv::get_tree(relative(require(&self.prefix, "Must specify a single prefix to watch")?)).raw()
            }
            ("services", _) => catalog::services().raw(),
            ("nodes", _) => catalog::nodes().raw(),
            ("service", None) => bail!("Must specify a single service to watch"),
            ("service", Some(name)) => {
                let query = self.tags.iter().fold(health::service(name), |query, tag| query.tag(tag));
                if self.passing_only { query.passing().raw() } else { query.raw() }
            }
            ("agent_service", _) => {
                agent::service(require(&self.service_id, "Must specify a single service_id to watch")?).raw()
            }
            ("checks", Some(_)) if state.is_some() => bail!("Cannot specify service and state"),
            ("checks", Some(name)) => health::checks(name).raw(),
            ("checks", None) => health::state(state.unwrap_or("any")).raw(),
            ("event", _) => event::list(non_empty(&self.name)).raw(),
            ("", _) => {
                bail!("Watch type must be specified: key, keyprefix, services, nodes, service, checks or event")
            }
            (kind, _) => bail!("Unsupported watch type: {kind}"),
        };
        let Some(filter) = non_empty(&self.filter) else { return Ok(query) };
        // The other endpoints would ignore the filter, and run the handler for everything.
        if !matches!(self.kind.as_str(), "services" | "nodes" | "service" | "checks") {
            bail!("Only watches of type services, nodes, service and checks can have a filter");
        }
        Ok(query.filter(filter))
    }

    /// Returns the output format for this type of watch.
    pub fn output_format(&self) -> WatchFormat {
        match self.kind.as_str() {
            "key" => WatchFormat::Key,
            "keyprefix" => WatchFormat::Keys,
            "event" => WatchFormat::NewEvents { last: None },
            _ => WatchFormat::Raw,
        }
    }
}

fn non_empty(text: &str) -> Option<&str> {
    Some(text).filter(|text| !text.is_empty())
}

/// Strips the leading slash of a key or prefix, as Consul's client does. The prefix `/` thus matches all keys.
fn relative(key: &str) -> &str {
    key.strip_prefix('/').unwrap_or(key)
}

fn require<'a>(text: &'a str, missing: &'static str) -> anyhow::Result<&'a str> {
    non_empty(text).ok_or_else(|| anyhow!(missing))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn subject(kind: &str) -> WatchSubject {
        WatchSubject { kind: kind.into(), ..WatchSubject::default() }
    }

    #[test]
    fn invalid_subjects_are_rejected_with_consuls_messages() {
        let error_of = |subject: WatchSubject| subject.build_query().unwrap_err().to_string();
        assert!(error_of(WatchSubject::default()).starts_with("Watch type must be specified"));
        assert_eq!(error_of(subject("foo")), "Unsupported watch type: foo");
        assert_eq!(error_of(subject("key")), "Must specify a single key to watch");
        assert_eq!(error_of(subject("keyprefix")), "Must specify a single prefix to watch");
        assert_eq!(error_of(subject("service")), "Must specify a single service to watch");
        assert_eq!(error_of(subject("agent_service")), "Must specify a single service_id to watch");
        let both = WatchSubject { service: "a".into(), state: "b".into(), ..subject("checks") };
        assert_eq!(error_of(both), "Cannot specify service and state");
        assert!(error_of(WatchSubject { filter: "a == b".into(), ..subject("event") }).ends_with("can have a filter"));
    }

    #[test]
    fn valid_subjects_build_a_query() {
        for kind in ["services", "nodes", "checks", "event"] {
            assert!(subject(kind).build_query().is_ok());
        }
        let one = WatchSubject { service: "a".into(), passing_only: true, ..subject("service") };
        assert!(one.build_query().is_ok());
    }
}
