//! The division of traffic, and the fixtures that the tests of its protocols share.

use proptest::prelude::*;

use super::*;
use crate::config_entry::{ConfigChange, ConfigContent, ConfigEntry, ConfigKind};
use crate::instance_rank::PRIORITY_KEY;
use crate::state::LIVENESS_CHECK;
use crate::{
    Authority, Check, CheckId, Command, HealthStatus, Index, InstanceId, Node, NodeName, Registration, ServiceInstance,
    ServiceName, ServiceWeights, SmallMap, State,
};

/// Takes `tag=share` for each tag, separated by spaces.
pub(crate) fn rule(shares: &str) -> TrafficRule {
    let pairs = shares.split_whitespace().map(|pair| pair.split_once('=').unwrap());
    TrafficRule {
        shares: pairs.map(|(tag, share)| TagShare { tag: tag.into(), share: share.parse().unwrap() }).collect(),
    }
}

/// Returns the command that sets the rule of a service, or deletes it if `shares` is empty.
pub(crate) fn set_rule(service: &str, shares: &str) -> Command {
    let content = ConfigContent::ServiceTraffic(rule(shares));
    let change = if shares.is_empty() {
        ConfigChange::Delete { kind: ConfigKind::ServiceTraffic, name: FoldedName::new(service), expected: None }
    } else {
        ConfigChange::Put {
            entry: ConfigEntry { name: service.into(), meta: SmallMap::default(), content },
            expected: None,
        }
    };
    Command::Config(Box::new(change))
}

/// Returns a state with a rule and instances of `web`, which are separated by commas. Each is written as
/// `TAG[+TAG] [at=address] [zone=z] [priority=p] [weight=w] [unknown] [critical]`. Its position, from 1, plus
/// `first_port` is its port, and by default the end of its address.
pub(crate) fn catalog(shares: &str, first_port: u16, instances: &str) -> State {
    let mut state = State::default();
    state.apply(Index(1), &set_rule("web", shares));
    for (port, text) in (first_port + 1..).zip(instances.split(", ").filter(|text| !text.is_empty())) {
        let words: Vec<&str> = text.split(' ').collect();
        let value = |key: &str| words.iter().find_map(|word| word.strip_prefix(key));
        let address = value("at=").map_or_else(|| format!("10.0.{}.{}", port / 256, port % 256), str::to_owned);
        let mut node = Node::new(NodeName::new(format!("n{port:04}")).unwrap(), address);
        node.meta = value("zone=").map(|zone| ("zone".into(), zone.into())).into_iter().collect();

        let mut service = ServiceInstance::new(InstanceId::new("web").unwrap(), ServiceName::new("web").unwrap());
        service.port = port;
        service.tags = words[0].split('+').map(SmolStr::new).collect();
        service.meta = value("priority=").map(|it| (PRIORITY_KEY.into(), it.into())).into_iter().collect();
        let weight = value("weight=").map_or(1, |weight| weight.parse().unwrap());
        service.weights = ServiceWeights { passing: weight, warning: weight };

        let status = if words.contains(&"critical") { HealthStatus::Critical } else { HealthStatus::Passing };
        let kind = if words.contains(&"unknown") { "unreachable" } else { "" };
        let check = Check { kind: kind.into(), ..Check::new(CheckId::new(LIVENESS_CHECK).unwrap(), "alive", status) };
        let registration = Registration { service: Some(service), checks: vec![check], ..Registration::new(node) };
        state.apply(Index(state.index().0 + 1), &registration.into());
    }
    state
}

/// Takes the percentage of each instance.
#[track_caller]
fn check(shares: &str, instances: &str, expected: &[u32]) {
    let state = catalog(shares, 0, instances);
    let split = split_traffic(state.view(&Authority::Unrestricted), "Web", false).unwrap();
    assert_eq!(split.instances.iter().map(|it| (it.fraction * 100.0).round() as u32).collect::<Vec<_>>(), expected);
}

#[test]
fn each_address_family_is_reported_on_its_own() {
    let families = |instances| {
        let state = catalog("blue=1 green=0", 0, instances);
        let split = split_traffic(state.view(&Authority::Unrestricted), "web", false).unwrap();
        split.tags.iter().map(|tag| (tag.ipv4, tag.ipv6)).collect::<Vec<_>>()
    };
    assert_eq!(families("blue, green"), [(Some(1.0), None), (Some(0.0), None)]);
    assert_eq!(families("blue, green at=::2"), [(Some(1.0), Some(0.0)), (Some(0.0), Some(1.0))]);
    assert_eq!(families("blue at=a.example, green at=::2"), [(None, Some(1.0)), (None, Some(0.0))]);
}

#[test]
fn a_share_is_divided_among_the_healthy_instances_by_weight() {
    check("blue=90 green=10", "blue, blue weight=2, blue critical, green, green", &[30, 60, 0, 5, 5]);
    check("blue=3 green=1", "blue, green weight=9000", &[75, 25]);
}

#[test]
fn a_tag_without_a_healthy_instance_gives_its_share_away() {
    check("a=60 b=30 c=10 d=5", "a critical, b, c", &[0, 75, 25]);
    check("a=90 b=10", "a unknown, b", &[0, 100]);
    check("a=90 b=10", "a weight=0, b", &[0, 100]);
    check("a=90 b=10", "a unknown, b unknown", &[90, 10]);
}

#[test]
fn standbys_and_then_unlisted_instances_are_the_last_resort() {
    let shares = "blue=1 green=0 red=0";
    check(shares, "blue, green, red, other", &[100, 0, 0, 0]);
    check(shares, "blue critical, green, red weight=3, other", &[0, 25, 75, 0]);
    check(shares, "blue critical, green critical, other, more", &[0, 0, 50, 50]);
}

#[test]
fn an_instance_counts_for_its_first_tag_in_the_rule_regardless_of_case() {
    check("canary=10 WEB=90", "web, web+Canary", &[90, 10]);
    check("web=90 canary=10", "web, web+canary", &[50, 50]);
}

#[test]
fn a_priority_chooses_only_within_a_tag() {
    check("a=90 b=10", "a, a priority=2, b priority=2, b priority=3", &[90, 0, 10, 0]);
    check("a=0 b=1", "a priority=0, b priority=9", &[0, 100]);
}

#[test]
fn the_split_has_wanted_and_effective_shares() {
    let state = catalog("blue=9 green=1", 0, "blue, blue critical, green critical, other");
    let split = split_traffic(state.view(&Authority::Unrestricted), "web", false).unwrap();
    let rows = split.tags.iter().chain([&split.unlisted]);
    let rows: Vec<_> = rows.map(|it| (it.tag.as_str(), it.wanted, it.effective, it.healthy, it.instances)).collect();
    assert_eq!(rows, [("blue", 0.9, 1.0, 1, 2), ("green", 0.1, 0.0, 0, 1), ("", 0.0, 0.0, 1, 1)]);
    assert_eq!(split_traffic(state.view(&Authority::Unrestricted), "db", false), None);
}

prop_compose! {
    fn any_candidate()(
        tag in prop::option::of(0..4_usize),
        weight in 0..4_u16,
        priority in 0..3_u16,
        has_unknown_health in prop::bool::weighted(0.2),
        is_elsewhere in any::<bool>(),
        is_usable in prop::bool::weighted(0.8),
    ) -> TrafficCandidate {
        let has_no_weight = weight == 0;
        let rank = InstanceRank { has_unknown_health, has_no_weight, priority, is_elsewhere, ..InstanceRank::NEUTRAL };
        TrafficCandidate { tag, rank, weight, is_usable }
    }
}

proptest! {
    #[test]
    fn all_traffic_goes_to_the_best_rank_in_the_ratio_of_the_shares(
        shares in prop::collection::vec(0..4_u16, 4),
        candidates in prop::collection::vec(any_candidate(), 0..12),
    ) {
        let rule = TrafficRule { shares: shares.iter().map(|&share| TagShare { tag: "".into(), share }).collect() };
        let standings = rule.steer(&candidates);
        let fractions = traffic_fractions(standings.iter().map(|it| it.share));
        let usable = || standings.iter().zip(&candidates).filter(|(_, it)| it.is_usable).map(|(it, _)| it);
        let best = usable().map(|it| it.rank).min();
        prop_assert!(usable().all(|it| it.share.is_some() == (Some(it.rank) == best)));
        prop_assert!((fractions.iter().sum::<f64>() - f64::from(u8::from(best.is_some()))).abs() < 1e-9);

        let is_healthy = |it: &&TrafficCandidate| it.is_usable && !it.rank.has_unknown_health && it.weight > 0;
        let live = |tag: usize| candidates.iter().filter(is_healthy).any(|it| it.tag == Some(tag));
        let live_shares: Vec<f64> = (0..4).map(|tag| if live(tag) { shares[tag].into() } else { 0.0 }).collect();
        let total: f64 = live_shares.iter().sum();
        for (tag, share) in live_shares.iter().enumerate() {
            let of_tag = candidates.iter().zip(&fractions).filter(|(it, _)| it.tag == Some(tag));
            let effective: f64 = of_tag.map(|(_, fraction)| fraction).sum();
            prop_assert!(total == 0.0 || (effective - share / total).abs() < 1e-9);
        }
    }
}
