//! What a Tribune agent says about itself in the `Stats` of `/v1/agent/self`, beyond Consul's statistics.
//!
//! A new fact is a field here. An agent omits a section that would be empty, and so does an older one that does not
//! know it. An empty field therefore means that nothing was reported, so act only on what is present.

use std::collections::BTreeMap;

use crate::diagnosis::{AlertStatus, NacosStatus, XdsStatus};

/// One section of `Stats`.
pub type StatsSection = BTreeMap<String, String>;

/// How `Stats` spells the port of a server without a listener.
const NO_PORT: &str = "-1";

/// An agent's own facts.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AgentFacts {
    /// The version of Tribune.
    pub version: String,
    /// Its Nacos server.
    pub nacos: Option<NacosStatus>,
    /// Its xDS server.
    pub xds: Option<XdsStatus>,
    /// The zone whose instances its DNS prefers.
    pub preferred_zone: Option<String>,
    /// Its alerts, if it has a webhook.
    pub alerts: Option<AlertStatus>,
    /// An agent that has a webhook, if this one is a server without one.
    pub webhook_elsewhere: Option<String>,
    /// Why its host is no longer enrolled.
    pub lost_enrollment: Option<String>,
    /// Whether its last reload has failed.
    pub reload_failed: bool,
    /// Whether it is enrolled, and yet has the default policy `allow`.
    pub allows_anonymous: bool,
    /// Why it has recently refused connections, by address.
    pub refused_connections: StatsSection,
    /// The failed servers at whose address another datacenter responds, with that address.
    pub foreign_servers: StatsSection,
    /// Its node, with the reason, if ACLs deny its registration.
    pub blocked_node: StatsSection,
    /// Its services and checks that ACLs deny, with the reasons.
    pub blocked_by_acls: StatsSection,
    /// The definitions that it skipped as invalid, by location or ID, with the reasons.
    pub left_out: StatsSection,
    /// How it reaches each other datacenter during a migration.
    pub takeover_routes: StatsSection,
    /// The changed keys that a reload could not apply, with the remedies.
    pub unapplied_keys: StatsSection,
    /// The names of the services that it syncs without a token, by ID.
    pub without_token: StatsSection,
}

impl AgentFacts {
    /// Reads the facts, and ignores all other sections. Returns `None` if the agent is not Tribune, because nothing is
    /// then known about it.
    pub fn from_stats(stats: &BTreeMap<String, StatsSection>) -> Option<Self> {
        let entry = |section: &str, name: &str| stats.get(section)?.get(name).cloned();
        let mut facts = Self {
            version: entry("build", "tribune")?,
            nacos: stats.get("nacos").and_then(read_nacos),
            xds: stats.get("xds").and_then(read_xds),
            preferred_zone: entry("dns", "preferred_zone"),
            alerts: stats.get("alerts").map(read_alerts),
            webhook_elsewhere: entry("missing_webhook", "set_on"),
            lost_enrollment: entry("enrollment", "lost"),
            reload_failed: stats.contains_key("reload"),
            allows_anonymous: entry("anonymous", "allowed").is_some(),
            ..Self::default()
        };
        for (name, list) in facts.lists() {
            *list = stats.get(name).cloned().unwrap_or_default();
        }
        Some(facts)
    }

    /// Adds the facts to Consul's statistics.
    pub fn add_to(mut self, stats: &mut BTreeMap<String, StatsSection>) {
        let mut put = |section: &str, name: &str, value: String| {
            stats.entry(section.to_owned()).or_default().insert(name.to_owned(), value);
        };
        for (section, list) in self.lists() {
            for (name, value) in std::mem::take(list) {
                put(section, &name, value);
            }
        }
        put("build", "tribune", self.version);
        if let Some(nacos) = self.nacos {
            put("nacos", "port", format_port(nacos.port));
            put("nacos", "connections", nacos.connections.to_string());
            put("nacos", "ephemeral_instances", nacos.ephemeral_instances.to_string());
            put("nacos", "watches", nacos.watches.to_string());
        }
        if let Some(xds) = self.xds {
            put("xds", "port", format_port(xds.port));
            put("xds", "streams", xds.streams.to_string());
            put("xds", "watches", xds.watches.to_string());
        }
        if let Some(zone) = self.preferred_zone {
            put("dns", "preferred_zone", zone);
        }
        if let Some(alerts) = self.alerts {
            put("alerts", "open", alerts.open.map_or("unknown".to_owned(), |count| count.to_string()));
            put("alerts", "error", alerts.error.unwrap_or_default());
        }
        if let Some(node) = self.webhook_elsewhere {
            put("missing_webhook", "set_on", node);
        }
        if let Some(reason) = self.lost_enrollment {
            put("enrollment", "lost", reason);
        }
        if self.allows_anonymous {
            put("anonymous", "allowed", "true".to_owned());
        }
        // Released versions take the section itself for a failure, so it must never say `false`.
        if self.reload_failed {
            put("reload", "failed", "true".to_owned());
        }
    }

    /// Returns the facts that are a whole section each, with its name.
    fn lists(&mut self) -> [(&'static str, &mut StatsSection); 8] {
        [
            ("refused_connections", &mut self.refused_connections),
            ("foreign_servers", &mut self.foreign_servers),
            ("node_blocked_by_acls", &mut self.blocked_node),
            ("blocked_by_acls", &mut self.blocked_by_acls),
            ("left_out", &mut self.left_out),
            ("takeover_routes", &mut self.takeover_routes),
            ("unapplied_keys", &mut self.unapplied_keys),
            ("without_token", &mut self.without_token),
        ]
    }
}

fn read_nacos(section: &StatsSection) -> Option<NacosStatus> {
    Some(NacosStatus {
        port: read_port(section)?,
        connections: read_number(section, "connections")?,
        ephemeral_instances: read_number(section, "ephemeral_instances")?,
        watches: read_number(section, "watches")?,
    })
}

fn read_xds(section: &StatsSection) -> Option<XdsStatus> {
    Some(XdsStatus {
        port: read_port(section)?,
        streams: read_number(section, "streams")?,
        watches: read_number(section, "watches")?,
    })
}

fn read_alerts(section: &StatsSection) -> AlertStatus {
    let error = section.get("error").filter(|error| !error.is_empty()).cloned();
    AlertStatus { open: read_number(section, "open"), error }
}

fn read_number(section: &StatsSection, name: &str) -> Option<u64> {
    section.get(name)?.parse().ok()
}

fn read_port(section: &StatsSection) -> Option<u64> {
    if section.get("port")? == NO_PORT { Some(0) } else { read_number(section, "port") }
}

fn format_port(port: u64) -> String {
    if port == 0 { NO_PORT.to_owned() } else { port.to_string() }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn read(stats: Value) -> Option<AgentFacts> {
        AgentFacts::from_stats(&serde_json::from_value(stats).unwrap())
    }

    fn check_round_trip(facts: AgentFacts, expected: Value) {
        let mut stats = BTreeMap::new();
        facts.clone().add_to(&mut stats);
        assert_eq!(json!(stats), expected);
        assert_eq!(read(expected), Some(facts));
    }

    #[test]
    fn every_fact_survives_the_round_trip_under_its_released_name() {
        let list = |name: &str| StatsSection::from([(name.to_owned(), "x".to_owned())]);
        // Without a default, so that a new field must be added here.
        let facts = AgentFacts {
            version: "0.1.0".to_owned(),
            nacos: Some(NacosStatus { port: 8848, connections: 1, ephemeral_instances: 2, watches: 3 }),
            xds: Some(XdsStatus { port: 0, streams: 4, watches: 5 }),
            preferred_zone: Some("a".to_owned()),
            alerts: Some(AlertStatus { open: Some(6), error: Some("timeout".to_owned()) }),
            webhook_elsewhere: Some("s1".to_owned()),
            lost_enrollment: Some("expelled".to_owned()),
            reload_failed: true,
            allows_anonymous: true,
            refused_connections: list("a"),
            foreign_servers: list("b"),
            blocked_node: list("c"),
            blocked_by_acls: list("d"),
            left_out: list("e"),
            takeover_routes: list("f"),
            unapplied_keys: list("g"),
            without_token: list("h"),
        };
        let stats = json!({
            "anonymous": {"allowed": "true"},
            "build": {"tribune": "0.1.0"},
            "nacos": {"port": "8848", "connections": "1", "ephemeral_instances": "2", "watches": "3"},
            "xds": {"port": "-1", "streams": "4", "watches": "5"},
            "dns": {"preferred_zone": "a"},
            "alerts": {"open": "6", "error": "timeout"},
            "missing_webhook": {"set_on": "s1"},
            "enrollment": {"lost": "expelled"},
            "reload": {"failed": "true"},
            "refused_connections": {"a": "x"},
            "foreign_servers": {"b": "x"},
            "node_blocked_by_acls": {"c": "x"},
            "blocked_by_acls": {"d": "x"},
            "left_out": {"e": "x"},
            "takeover_routes": {"f": "x"},
            "unapplied_keys": {"g": "x"},
            "without_token": {"h": "x"},
        });
        check_round_trip(facts, stats);
    }

    #[test]
    fn empty_facts_add_no_section() {
        let facts = AgentFacts { version: "0.1.0".to_owned(), ..AgentFacts::default() };
        check_round_trip(facts, json!({"build": {"tribune": "0.1.0"}}));
    }

    #[test]
    fn nothing_is_known_about_consul() {
        assert_eq!(read(json!({"agent": {"checks": "0"}, "build": {"version": "1.21.4"}})), None);
        assert_eq!(read(json!({})), None);
    }

    #[test]
    fn a_missing_or_malformed_number_is_not_zero() {
        let stats = json!({
            "build": {"tribune": "0.1.0"},
            "dns": {"limited_client": "10.0.0.1"},
            "nacos": {"port": "8848"},
            "xds": {"port": "8502", "streams": "many", "watches": "0"},
        });
        assert_eq!(read(stats), Some(AgentFacts { version: "0.1.0".to_owned(), ..AgentFacts::default() }));
    }
}
