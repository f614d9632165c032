//! Traffic rules as users see them: the body of `/v1/tribune/traffic`, the words for it, and `?traffic` in lists of
//! instances. The shares are computed in [`tribune_core::traffic`].

use std::fmt;
use std::sync::atomic::AtomicBool;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize, Serializer};
use smol_str::SmolStr;
use tribune_core::config_entry::ConfigKind;
use tribune_core::state::{InstanceView, View};
use tribune_core::traffic::{TagTraffic, TrafficRule, TrafficTagIndex, split_traffic};

use crate::agent::MemberBody;
use crate::diagnosis::{is_alive, list_names};
use crate::federation::DatacenterBody;

/// The flag that adds an [`ListedShare`] to each listed instance of a service that has a rule. Version 0.1 and Consul
/// ignore it.
pub const TRAFFIC_PARAMETER: &str = "traffic";

/// A rule, and what becomes of it with the instances that are healthy now.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TrafficRuleBody {
    /// The datacenter whose instances it steers.
    pub datacenter: String,
    /// The service.
    pub service: String,
    /// The tags, in the order of the rule.
    pub shares: Vec<TagShareBody>,
    /// The instances that have none of the tags. Its tag is empty, and its share is 0.
    pub others: TagShareBody,
}

/// One tag of a rule.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TagShareBody {
    /// The tag.
    pub tag: String,
    /// Its share, as it was set.
    pub share: u16,
    /// That share as a percentage of all.
    pub wanted_percent: f64,
    /// What it gets, or `None` if the caller may not read the nodes of all instances.
    #[serde(flatten)]
    pub effect: Option<TagEffect>,
}

/// The instances of one tag, and the traffic that they get.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct TagEffect {
    /// The percentage of the traffic.
    pub effective_percent: f64,
    /// The percentage of the A questions, if that differs because some tags have no IPv4 address.
    #[serde(rename = "IPv4Percent", default, skip_serializing_if = "Option::is_none")]
    pub ipv4_percent: Option<f64>,
    /// The same for AAAA questions and IPv6 addresses.
    #[serde(rename = "IPv6Percent", default, skip_serializing_if = "Option::is_none")]
    pub ipv6_percent: Option<f64>,
    /// Number of healthy instances.
    pub healthy: usize,
    /// Number of all instances.
    pub instances: usize,
}

impl TrafficRuleBody {
    /// Returns the rule of a service, unless it has none that the caller may read. With `only_passing`, an instance with
    /// a warning does not count as healthy.
    pub fn of_service(view: View<'_>, datacenter: &str, service: &str, only_passing: bool) -> Option<Self> {
        let entry = view.traffic_entry(service)?;
        let is_filtered = AtomicBool::new(false);
        let split = split_traffic(view.tracking_omissions(&is_filtered), service, only_passing)?;
        // The shares of some of the instances would pass for those of all.
        let is_complete = view.shows(!is_filtered.into_inner());
        let describe = |tag: &TagTraffic| TagShareBody {
            tag: tag.tag.to_string(),
            share: tag.share,
            wanted_percent: to_percent(tag.wanted),
            effect: is_complete.then(|| TagEffect {
                effective_percent: to_percent(tag.effective),
                ipv4_percent: tag.ipv4.map(to_percent).filter(|percent| *percent != to_percent(tag.effective)),
                ipv6_percent: tag.ipv6.map(to_percent).filter(|percent| *percent != to_percent(tag.effective)),
                healthy: tag.healthy,
                instances: tag.instances,
            }),
        };
        Some(Self {
            datacenter: datacenter.to_owned(),
            service: entry.value.name.to_string(),
            shares: split.tags.iter().map(describe).collect(),
            others: describe(&split.unlisted),
        })
    }

    /// Returns all rules that the caller may read, by service.
    pub fn list(view: View<'_>, datacenter: &str, only_passing: bool) -> Vec<Self> {
        let entries = view.state().config_entries(ConfigKind::ServiceTraffic);
        entries.filter_map(|entry| Self::of_service(view, datacenter, &entry.value.name, only_passing)).collect()
    }

    /// Returns the shares as `tribune traffic set` takes them, such as `blue=90 green=10`.
    pub fn describe_shares(&self) -> String {
        self.shares.iter().map(|row| format!("{}={}", row.tag, row.share)).collect::<Vec<_>>().join(" ")
    }

    /// Returns the rows of a table: the tags, and then the other instances if there are any.
    pub fn rows(&self) -> impl Iterator<Item = &TagShareBody> {
        let has_others = self.others.effect.is_some_and(|effect| effect.instances > 0);
        self.shares.iter().chain(has_others.then_some(&self.others))
    }

    /// Returns whether the service is known to have no instance.
    pub fn has_no_instances(&self) -> bool {
        self.rows().all(TagShareBody::has_no_instances)
    }

    /// Returns the tags that should get traffic, and have no healthy instance.
    pub fn unserved_tags(&self) -> Vec<String> {
        self.shares.iter().filter(|row| row.is_unserved()).map(|row| row.tag.clone()).collect()
    }

    /// Says why a row gets what it does. Empty if that is what the rule wants.
    pub fn explain(&self, row: &TagShareBody) -> String {
        let Some(effect) = row.effect else { return "the token may not read all nodes".to_owned() };
        if let Some(excess) = row.describe_family_excess() {
            return excess;
        }
        let reason = if effect.instances == 0 {
            "no instance has this tag"
        } else if effect.healthy == 0 {
            "no healthy instance"
        } else if row.share == 0 && effect.effective_percent > 0.0 {
            "takes over, because no tag with a share can"
        } else if row.tag.is_empty() {
            "none of the tags, so only a last resort"
        } else if row.share == 0 {
            "standby"
        } else if effect.effective_percent == 0.0 {
            "its weights are 0, or its health is unknown"
        } else {
            let gives_away =
                |it: &&TagShareBody| it.share > 0 && it.effect.is_some_and(|it| it.effective_percent == 0.0);
            let givers: Vec<String> = self.shares.iter().filter(gives_away).map(|it| it.tag.clone()).collect();
            return if givers.is_empty() { String::new() } else { format!("takes over from {}", list_names(givers)) };
        };
        reason.to_owned()
    }
}

impl TagShareBody {
    /// Returns whether the tag is known to have no instance.
    pub fn has_no_instances(&self) -> bool {
        self.effect.is_some_and(|effect| effect.instances == 0)
    }

    /// Returns whether the tag should get traffic, and is known to have no healthy instance.
    pub fn is_unserved(&self) -> bool {
        self.share > 0 && self.effect.is_some_and(|effect| effect.healthy == 0)
    }

    /// Says so if the tag gets more than its share of the clients of one address family.
    pub fn describe_family_excess(&self) -> Option<String> {
        let effect = self.effect?;
        let families = [("IPv4", effect.ipv4_percent), ("IPv6", effect.ipv6_percent)];
        families.into_iter().find_map(|(family, percent)| {
            let percent = format_percent(percent.filter(|percent| *percent > effect.effective_percent)?);
            Some(format!("gets {percent} of the {family} lookups, because another tag has no {family} address"))
        })
    }

    /// Returns the tag, or the words for the instances without one.
    pub fn label(&self) -> &str {
        if self.tag.is_empty() { "(others)" } else { &self.tag }
    }

    /// Formats the wanted share, the effective share and the healthy instances.
    pub fn cells(&self) -> [String; 3] {
        let wanted = format_percent(self.wanted_percent);
        match self.effect {
            Some(TagEffect { effective_percent, healthy, instances, .. }) => {
                [wanted, format_percent(effective_percent), format!("{healthy} of {instances}")]
            }
            None => [wanted, "unknown".to_owned(), "unknown".to_owned()],
        }
    }
}

/// Rounds away the error of the sums, which would show as 89.99999999999999. The smallest share stays above 0.
fn to_percent(fraction: f64) -> f64 {
    (fraction * 1e8).round() / 1e6
}

/// Formats with at most one decimal. Only nothing is 0%, and only everything is 100%.
fn format_percent(percent: f64) -> String {
    if percent > 0.0 && percent < 0.1 {
        "<0.1%".to_owned()
    } else if percent > 99.9 && percent < 100.0 {
        ">99.9%".to_owned()
    } else {
        format!("{}%", (percent * 10.0).round() / 10.0)
    }
}

/// The live agents and the datacenters that run version 0.1, whose answers ignore rules. The end of support for 0.1
/// deletes this.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct UnsteeredAgents {
    /// The names of the agents.
    pub nodes: Vec<String>,
    /// The names of the other datacenters that have such a server.
    pub datacenters: Vec<String>,
}

impl UnsteeredAgents {
    /// Finds them among the members of a gossip pool and of a federation.
    pub fn find(members: &[MemberBody], datacenters: &[DatacenterBody]) -> Self {
        let is_old = |versions: &str| versions.split(',').any(|version| version.trim().starts_with("0.1."));
        let mut found = Self::default();
        for member in members {
            if is_alive(member) && member.tags.get("tribune").is_some_and(|version| is_old(version)) {
                found.nodes.push(member.name.clone());
            }
        }
        for datacenter in datacenters {
            let has_old_server = datacenter.details.as_ref().is_some_and(|details| is_old(&details.version));
            if has_old_server && !datacenter.removed && !datacenter.is_local() {
                found.datacenters.push(datacenter.name.clone());
            }
        }
        found
    }

    /// Returns the name of the first, or `None` if there is none.
    pub fn first(&self) -> Option<&String> {
        self.nodes.first().or(self.datacenters.first())
    }
}

/// A sentence that names them.
impl fmt::Display for UnsteeredAgents {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut places = Vec::new();
        for (preposition, names) in [("on", &self.nodes), ("in", &self.datacenters)] {
            if !names.is_empty() {
                places.push(format!("{preposition} {}", list_names(names.clone())));
            }
        }
        write!(f, "Lookups {} ignore traffic rules, because version 0.1 answers them.", places.join(" and "))
    }
}

/// Describes a change of the history as `blue=100 → blue=90 green=10`, if its `object` is a rule. Both versions are in
/// base64.
pub fn describe_rule_change(object: &str, previous: Option<&str>, value: Option<&str>) -> Option<String> {
    if object != ConfigKind::ServiceTraffic.as_str() {
        return None;
    }
    let describe = |version: Option<&str>| {
        let Some(version) = version else { return Some("no rule".to_owned()) };
        let text = String::from_utf8(STANDARD.decode(version).ok()?).ok()?;
        let shares = text.lines().take_while(|line| !line.is_empty()).filter_map(|line| line.rsplit_once(": "));
        Some(shares.map(|(tag, share)| format!("{tag}={share}")).collect::<Vec<_>>().join(" "))
    };
    Some(format!("{} → {}", describe(previous)?, describe(value)?))
}

/// The part of a rule that applies to one instance. Together, those of a list are enough to steer it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ListedShare {
    /// The tag that the instance counts for, or empty if it has none of the rule's.
    pub tag: SmolStr,
    /// The share of that tag, which all its instances divide.
    pub share: u16,
}

/// Adds the rule of a service to the entries of its instances.
pub struct ShareMarker<'a>(Option<(&'a TrafficRule, TrafficTagIndex)>);

/// An entry of a list, with the field `Traffic` if a rule applies.
#[derive(Debug)]
pub struct MarkedEntryJson<T> {
    entry: T,
    share: Option<ListedShare>,
}

impl<'a> ShareMarker<'a> {
    /// Creates a marker that leaves all entries unchanged unless it `is_requested` and the service has a rule.
    pub fn new(view: View<'a>, service: &str, is_requested: bool) -> Self {
        let rule = if is_requested { view.state().traffic_rule(service) } else { None };
        Self(rule.map(|rule| (rule, rule.tag_index())))
    }

    /// Marks the entry of an instance, which the caller may read.
    pub fn mark<T>(&self, instance: InstanceView<'_>, entry: T) -> MarkedEntryJson<T> {
        let share = self.0.as_ref().map(|(rule, tags)| {
            let listed = tags.position_of(&instance.service.value.tags).and_then(|position| rule.shares.get(position));
            listed.map(|it| ListedShare { tag: it.tag.clone(), share: it.share }).unwrap_or_default()
        });
        MarkedEntryJson { entry, share }
    }
}

impl<T: Serialize> Serialize for MarkedEntryJson<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        #[derive(Serialize)]
        struct EntryWithShare<'a, T> {
            #[serde(flatten)]
            entry: &'a T,
            #[serde(rename = "Traffic")]
            share: &'a ListedShare,
        }
        match &self.share {
            Some(share) => EntryWithShare { entry: &self.entry, share }.serialize(serializer),
            None => self.entry.serialize(serializer),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn row(tag: &str, share: u16, effective_percent: f64, healthy: usize, instances: usize) -> TagShareBody {
        let effect = Some(TagEffect { effective_percent, ipv4_percent: None, ipv6_percent: None, healthy, instances });
        TagShareBody { tag: tag.to_owned(), share, wanted_percent: share.into(), effect }
    }

    #[track_caller]
    fn check(shares: &[TagShareBody], others: TagShareBody, expected: &[&str]) {
        let rule = TrafficRuleBody { shares: shares.to_vec(), others, ..TrafficRuleBody::default() };
        assert_eq!(rule.rows().map(|row| rule.explain(row)).collect::<Vec<_>>(), expected);
    }

    #[test]
    fn every_difference_from_the_wanted_share_has_a_reason() {
        let none = || row("", 0, 0.0, 0, 0);
        check(&[row("a", 90, 90.0, 1, 2), row("b", 10, 10.0, 1, 1)], none(), &["", ""]);
        check(
            &[row("a", 90, 100.0, 1, 1), row("b", 10, 0.0, 0, 1)],
            none(),
            &["takes over from b", "no healthy instance"],
        );
        check(
            &[row("a", 100, 0.0, 0, 0), row("b", 0, 100.0, 1, 1)],
            row("", 0, 0.0, 1, 1),
            &[
                "no instance has this tag",
                "takes over, because no tag with a share can",
                "none of the tags, so only a last resort",
            ],
        );
        check(&[row("a", 100, 100.0, 1, 1), row("b", 0, 0.0, 1, 1)], none(), &["", "standby"]);
    }

    #[test]
    fn a_standby_that_gets_an_address_family_is_not_shown_as_idle() {
        let mut standby = row("b", 0, 0.0, 1, 1);
        standby.effect.as_mut().unwrap().ipv6_percent = Some(100.0);
        let reason = "gets 100% of the IPv6 lookups, because another tag has no IPv6 address";
        check(&[row("a", 100, 100.0, 1, 1), standby], row("", 0, 0.0, 0, 0), &["", reason]);
    }

    #[test]
    fn hidden_instances_are_unknown_and_not_absent() {
        let shares = json!([{"Tag": "a", "Share": 1, "WantedPercent": 100}]);
        let rule: TrafficRuleBody = serde_json::from_value(json!({"Shares": shares})).unwrap();
        assert_eq!(rule.shares[0].cells(), ["100%", "unknown", "unknown"]);
        assert!(rule.unserved_tags().is_empty() && !rule.has_no_instances());
    }

    #[test]
    fn a_small_share_is_not_rounded_to_nothing() {
        let shown = [0.0, 0.000_01, 1.0 / 3.0, 0.3 + 0.3 + 0.3, 0.999_99, 1.0].map(|it| format_percent(to_percent(it)));
        assert_eq!(shown, ["0%", "<0.1%", "33.3%", "90%", ">99.9%", "100%"]);
    }

    #[test]
    fn a_change_has_the_old_and_the_new_shares() {
        let old = STANDARD.encode("a: b: 100\n");
        let new = STANDARD.encode("blue: 90\ngreen: 10\n");
        let describe = |previous, value| describe_rule_change("service-traffic", previous, value).unwrap();
        assert_eq!(describe(Some(&old), Some(&new)), "a: b=100 → blue=90 green=10");
        assert_eq!(describe(Some(&new), None), "blue=90 green=10 → no rule");
        assert_eq!(describe_rule_change("sameness-group", None, Some(&new)), None);
    }

    #[test]
    fn only_running_agents_of_version_0_1_are_unsteered() {
        let member = |(name, version, status): (&str, &str, u8)| MemberBody {
            name: name.to_owned(),
            status,
            tags: [("tribune".to_owned(), version.to_owned())].into(),
            ..MemberBody::default()
        };
        let members = [("old", "0.1.0", 1), ("failed", "0.1.0", 4), ("new", "0.10.1", 1)].map(member);
        let found = UnsteeredAgents::find(&members, &[]);
        assert_eq!(found.to_string(), "Lookups on old ignore traffic rules, because version 0.1 answers them.");
        assert_eq!(UnsteeredAgents::find(&members[1..], &[]).first(), None);
    }
}
