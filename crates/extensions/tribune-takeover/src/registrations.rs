//! Compares the registrations of one node before and after a switch. Pure.
//!
//! Consul does not show what a check probes, so only the fields in its catalog are compared.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tribune_api::takeover::TakeoverRisk;
use tribune_core::{Check, CheckKind, FoldedName, HealthStatus, ServiceInstance};
use tribune_local::AgentSnapshot;
use tribune_snapshot::consul::service_definition;

use crate::messages::AgentWarning;
use crate::names::{list_many_names, list_names};

/// The tagged addresses that some versions derive from the address of an instance.
const DERIVED_ADDRESSES: [&str; 4] = ["lan_ipv4", "wan_ipv4", "lan_ipv6", "wan_ipv6"];

/// Maximum length of the output that explains a status, in characters.
const REASON_CHARS_MAX: usize = 160;

/// The instances and checks of one node.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct NodeRegistrations {
    pub(crate) instances: Vec<ServiceInstance>,
    pub(crate) checks: Vec<Check>,
}

/// What clients would see change, as names for the operator.
#[derive(Debug, Default)]
pub(crate) struct RegistrationChanges {
    lost: Vec<String>,
    changed: Vec<String>,
    added: Vec<String>,
    statuses: Vec<String>,
}

impl NodeRegistrations {
    /// Returns what an agent keeps in the catalog, with only the start of the output of failing checks.
    pub(crate) fn of(agent: &AgentSnapshot) -> Self {
        Self {
            instances: agent.services().map(|service| service.instance.clone()).collect(),
            checks: agent.checks().map(|check| with_short_output(check.to_check())).collect(),
        }
    }

    fn definitions(&self, is_compared: fn(&Check) -> bool) -> BTreeMap<(&'static str, FoldedName), Value> {
        let instances = self.instances.iter().map(|it| (("instance", it.id.folded()), instance_fields(it)));
        let checks =
            self.checks.iter().filter(|it| is_compared(it)).map(|it| (("check", it.id.folded()), check_fields(it)));
        instances.chain(checks).collect()
    }
}

impl RegistrationChanges {
    /// Adds the differences on one node.
    pub(crate) fn add(&mut self, node: &str, before: &NodeRegistrations, after: &NodeRegistrations) {
        self.add_statuses(node, &before.checks, &after.checks);
        let name = |(kind, id): &(&str, FoldedName)| format!("{kind} {id} on {node}");
        // `undo` names the host checks that end, and one that resumes changes nothing for clients while it passes.
        let mut after = after.definitions(|check| !is_host_check(check) || check.status != HealthStatus::Passing);
        for (key, old) in before.definitions(|check| !is_host_check(check)) {
            match after.remove(&key) {
                None => self.lost.push(name(&key)),
                Some(new) if new == old => {}
                Some(new) => self.changed.push(format!("{} ({})", name(&key), describe_change(&old, &new))),
            }
        }
        self.added.extend(after.keys().map(name));
    }

    /// Keeps only the differences of definitions that a `later` comparison has found too, and takes its statuses.
    pub(crate) fn confirm(&mut self, later: Self) {
        for (names, again) in
            [(&mut self.lost, later.lost), (&mut self.changed, later.changed), (&mut self.added, later.added)]
        {
            let again = BTreeSet::from_iter(again);
            names.retain(|name| again.contains(name));
        }
        self.statuses = later.statuses;
    }

    fn add_statuses(&mut self, node: &str, before: &[Check], after: &[Check]) {
        let before: BTreeMap<_, _> = before.iter().map(|check| (check.id.folded(), check.status)).collect();
        for check in after {
            if let Some(old) = before.get(&check.id.folded())
                && *old != check.status
            {
                let change = format!("{} to {}: {}", old.as_str(), check.status.as_str(), failure_reason(check));
                self.statuses.push(format!(
                    "{} on {node} ({})",
                    check.id.as_str(),
                    change.trim_end_matches([':', ' '])
                ));
            }
        }
    }

    /// Returns one warning for each kind of change that there is.
    pub(crate) fn warnings(&self) -> impl Iterator<Item = AgentWarning> {
        let statuses = (!self.statuses.is_empty()).then(|| {
            let names = list_many_names(&self.statuses);
            let advice = "If one has only just changed, repeat the command after its interval.";
            (TakeoverRisk::CheckStatus, format!("Checks whose status would change: {names}. {advice}"))
        });
        let advice = "Give both agents the same service files, and reload the one in charge.";
        [("Would be deregistered", &self.lost), ("Would change", &self.changed), ("Would be added", &self.added)]
            .into_iter()
            .filter(|(_, names)| !names.is_empty())
            .map(move |(heading, names)| {
                (TakeoverRisk::Registrations, format!("{heading}: {}. {advice}", list_names(names)))
            })
            .chain(statuses)
    }
}

/// Returns the whole definition, except for what the catalog owns.
fn instance_fields(instance: &ServiceInstance) -> Value {
    let mut definition = service_definition(instance);
    definition.tagged_addresses.retain(|tag, tagged| {
        let is_own = tagged.address == instance.address.as_str() && tagged.port == instance.port;
        !(tag.starts_with("consul-") || is_own && DERIVED_ADDRESSES.contains(&tag.as_str()))
    });
    if instance.enable_tag_override {
        definition.tags.clear();
    }
    json!(definition)
}

fn is_host_check(check: &Check) -> bool {
    check.kind == CheckKind::Host.as_str()
}

fn with_short_output(check: Check) -> Check {
    Check { output: failure_reason(&check).as_str().into(), ..check }
}

/// Returns the start of the output, unless the check passes.
fn failure_reason(check: &Check) -> String {
    if check.status == HealthStatus::Passing {
        return String::new();
    }
    check.output.lines().next().unwrap_or_default().chars().take(REASON_CHARS_MAX).collect()
}

fn check_fields(check: &Check) -> Value {
    json!({"Name": check.name, "Notes": &*check.notes, "ServiceID": check.service_id})
}

fn describe_change(old: &Value, new: &Value) -> String {
    let fields: BTreeSet<_> = [old, new].into_iter().filter_map(Value::as_object).flat_map(|it| it.keys()).collect();
    let changed = fields.into_iter().filter(|field| old[*field] != new[*field]);
    let describe = |field: &String| {
        let [from, to] = [old, new].map(|fields| fields[field].to_string());
        format!("{field} {from:.200} to {to:.200}")
    };
    changed.map(describe).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use tribune_snapshot::consul::{check_from_json, instance_from_json};

    use super::*;

    fn compare(before: Value, after: Value) -> String {
        let [before, after] = [before, after].map(|mut fields| {
            fields["ID"] = "a".into();
            fields["Service"] = "web".into();
            NodeRegistrations { instances: vec![instance_from_json(fields).unwrap()], checks: Vec::new() }
        });
        let mut changes = RegistrationChanges::default();
        changes.add("n", &before, &after);
        changes.changed.concat()
    }

    #[test]
    fn a_change_of_any_field_is_named() {
        let fields = json!({
            "Address": "10.0.0.1", "Port": 1, "Tags": ["primary"], "Meta": {"a": "b"}, "EnableTagOverride": true,
            "Weights": {"Passing": 2}, "TaggedAddresses": {"wan_ipv4": {"Address": "1.1.1.1"}},
        });
        for (field, value) in fields.as_object().unwrap() {
            let text = compare(json!({}), json!({field: value}));
            assert!(text.starts_with(&format!("instance a on n ({field} ")), "{text}");
        }
    }

    #[test]
    fn a_change_of_status_is_a_risk_of_its_own() {
        let [before, after] = ["passing", "critical"].map(|status| {
            let fields = json!({"CheckID": "c", "Name": "c", "Status": status, "Output": "refused\nmore"});
            NodeRegistrations { instances: Vec::new(), checks: vec![check_from_json(fields).unwrap()] }
        });
        let mut changes = RegistrationChanges::default();
        changes.add("same", &after, &after);
        changes.add("n", &before, &after);
        let (risks, texts): (Vec<_>, Vec<_>) = changes.warnings().unzip();
        assert_eq!(risks, [TakeoverRisk::CheckStatus]);
        assert!(texts[0].contains("change: c on n (passing to critical: refused)."), "{texts:?}");
    }

    #[test]
    fn a_difference_that_does_not_last_is_not_confirmed() {
        let [mut first, later] = ["rolling-1", "rolling-2"].map(|transient| {
            let instances =
                ["lasting", transient].map(|id| instance_from_json(json!({"ID": id, "Service": "web"})).unwrap());
            let some = NodeRegistrations { instances: instances.into(), checks: Vec::new() };
            let mut changes = RegistrationChanges::default();
            changes.add("a", &some, &NodeRegistrations::default());
            changes.add("b", &NodeRegistrations::default(), &some);
            changes
        });
        first.confirm(later);
        assert_eq!(first.lost, ["instance lasting on a"]);
        assert_eq!(first.added, ["instance lasting on b"]);
    }

    #[test]
    fn fields_that_the_catalog_owns_are_ignored() {
        let addresses = json!({"consul-virtual": {"Address": "240.0.0.1"}, "lan_ipv4": {"Address": "10.0.0.1"}});
        let before =
            json!({"Address": "10.0.0.1", "EnableTagOverride": true, "Tags": ["a"], "TaggedAddresses": addresses});
        assert_eq!(compare(before, json!({"Address": "10.0.0.1", "EnableTagOverride": true})), "");
    }
}
