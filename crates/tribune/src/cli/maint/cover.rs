//! Decides whether a service keeps a healthy instance when some are drained.

use tribune_api::failure_cause::is_maintenance_check;
use tribune_client::health::{HealthCheck, HealthEntry};

/// The instances that a drain takes out of service.
#[derive(Debug)]
pub(super) struct DrainTarget {
    pub(super) node: String,
    /// `None` stands for all instances of the node.
    pub(super) id: Option<String>,
}

/// What remains of a service without the drained instances.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ServiceCover {
    /// Another instance is at least as healthy, or the drained ones served nobody.
    Covered,
    /// The others entered maintenance after the target. If they are being drained, they see `Last` and return.
    Contested,
    Last,
}

/// Worst first. Clients that ask for `?passing` do not get an instance with a warning.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum DrainStanding {
    Critical,
    Warning,
    Passing,
}

impl DrainTarget {
    /// Returns whether this is the check that puts the target into maintenance.
    pub(super) fn is_held_by(&self, check: &HealthCheck) -> bool {
        is_maintenance_check(&check.check_id)
            && check.status == "critical"
            && check.node.eq_ignore_ascii_case(&self.node)
            && check.service_id.eq_ignore_ascii_case(self.id.as_deref().unwrap_or_default())
    }

    pub(super) fn includes(&self, node: &str, id: &str) -> bool {
        node.eq_ignore_ascii_case(&self.node) && self.id.as_ref().is_none_or(|own| own.eq_ignore_ascii_case(id))
    }

    /// Judges the instances of one service. `since` is the index at which the target entered maintenance, if it has.
    /// The log orders two simultaneous drains, so exactly one of them is the later.
    pub(super) fn cover_in(&self, entries: &[HealthEntry], since: Option<u64>) -> ServiceCover {
        let (drained, others): (Vec<_>, Vec<_>) =
            entries.iter().partition(|entry| self.includes(&entry.node.node, &entry.service.id));
        let lost = best_standing(&drained, |check| self.is_held_by(check));
        let is_later = |check: &HealthCheck| {
            is_maintenance_check(&check.check_id) && since.is_some_and(|since| check.create_index > since)
        };
        if best_standing(&others, |_| false) >= lost {
            ServiceCover::Covered
        } else if best_standing(&others, is_later) >= lost {
            ServiceCover::Contested
        } else {
            ServiceCover::Last
        }
    }
}

fn best_standing(entries: &[&HealthEntry], is_ignored: impl Fn(&HealthCheck) -> bool) -> DrainStanding {
    let of_check = |check: &HealthCheck| match check.status.as_str() {
        "passing" => DrainStanding::Passing,
        "warning" => DrainStanding::Warning,
        _ => DrainStanding::Critical,
    };
    let of_entry = |entry: &&HealthEntry| {
        let checks = entry.checks.iter().filter(|check| !is_ignored(check));
        checks.map(of_check).min().unwrap_or(DrainStanding::Passing)
    };
    entries.iter().map(of_entry).max().unwrap_or(DrainStanding::Critical)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::ServiceCover::{Contested, Covered, Last};
    use super::*;

    /// Parses `NODE/ID/STATUS`, which `/INDEX` follows if the instance has been in maintenance since then.
    fn entry(text: &str) -> HealthEntry {
        let parts: Vec<&str> = text.split('/').collect();
        let mut checks = vec![json!({"Node": parts[0], "CheckID": "own", "ServiceID": parts[1], "Status": parts[2]})];
        if let Some(index) = parts.get(3) {
            checks.push(json!({
                "Node": parts[0], "CheckID": format!("_service_maintenance:{}", parts[1]), "ServiceID": parts[1],
                "Status": "critical", "CreateIndex": index.parse::<u64>().unwrap(),
            }));
        }
        let entry = json!({"Node": {"Node": parts[0]}, "Service": {"ID": parts[1]}, "Checks": checks});
        serde_json::from_value(entry).unwrap()
    }

    #[test]
    fn a_drain_must_leave_an_instance_that_is_as_healthy() {
        for (id, since, instances, expected) in [
            (Some("web"), None, "a/web/passing b/web/passing", Covered),
            (Some("WEB"), None, "A/web/passing", Last),
            (Some("web"), None, "a/web/passing b/web/critical", Last),
            (Some("web"), None, "a/web/passing b/web/warning", Last),
            (Some("web"), None, "a/web/warning b/web/warning", Covered),
            (Some("web"), None, "a/web/critical", Covered),
            (Some("web"), None, "a/web/passing b/web/passing/5", Last),
            (Some("web"), None, "a/web/passing a/web-2/passing", Covered),
            (None, None, "a/web/passing a/web-2/passing", Last),
            (None, None, "a/web/passing/5", Covered),
            (Some("web"), Some(7), "a/web/passing/7 b/web/passing", Covered),
            (Some("web"), Some(7), "a/web/passing/7 b/web/passing/6", Last),
            (Some("web"), Some(7), "a/web/passing/7 b/web/passing/8", Contested),
            (Some("web"), Some(7), "a/web/passing/7 b/web/critical/8", Last),
        ] {
            let target = DrainTarget { node: "a".to_owned(), id: id.map(str::to_owned) };
            let entries: Vec<_> = instances.split(' ').map(entry).collect();
            assert_eq!(target.cover_in(&entries, since), expected, "{id:?} in {instances}");
        }
    }
}
