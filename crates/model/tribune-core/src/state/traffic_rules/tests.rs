//! Who may change a rule, and how a change reaches slices, feeds and provisional catalogs.

use std::sync::Arc;

use super::*;
use crate::acl::{AccessLevel, DefaultPolicy, Rights, Rule, TokenSecret};
use crate::authority::{Authority, TokenAuthority};
use crate::command::{Command, CommandOutcome, CommandRefusal, Registration};
use crate::config_entry::{CONFIG_ENTRIES_MAX, ConfigChange, ConfigRefusal, SamenessGroup, TRAFFIC_RULES_MAX};
use crate::feature_level::FeatureLevel;
use crate::ids::{DatacenterName, NodeName};
use crate::model::Node;
use crate::state::{CommandEffect, ProvisionalCatalog, RestoreMark, SliceCursor, SliceError, SliceQuery, SliceReplica};
use crate::traffic::tests::{catalog, rule, set_rule};

fn apply(state: &mut State, command: &Command) -> CommandEffect {
    state.apply(Index(state.index().0 + 1), command)
}

fn web() -> FoldedName {
    FoldedName::new("web")
}

fn caller(default: DefaultPolicy, service: &str, level: AccessLevel) -> Authority {
    let rules = [Rule::exact(Resource::Service, service, level), Rule::prefix(Resource::Node, "", AccessLevel::Read)];
    let rights = Arc::new(Rights::new(default, &rules));
    Authority::Token(Arc::new(TokenAuthority::configured(TokenSecret::new("s"), rights)))
}

/// Returns the next version of a replica of `web`, and the number of instances that were sent for it.
fn follow(replica: &SliceReplica, source: &State, authority: &Authority) -> (SliceReplica, usize) {
    let topic = Topic::Service(web());
    let cursor = SliceCursor { position: replica.position().cloned(), wants_checksum: true };
    let changes = source.view(authority).slice_changes(SliceQuery::new(&topic, &cursor));
    let sent = changes.records.iter().filter(|record| matches!(record, SnapshotRecord::Instance(_))).count();
    (replica.apply(&topic, changes).unwrap(), sent)
}

#[test]
fn a_rule_changes_its_service_but_not_the_other_entries() {
    let mut state = catalog("", 0, "blue");
    let touched = apply(&mut state, &set_rule("WEB", "blue=1")).touched;
    assert_eq!(touched, [Topic::Catalog, Topic::Service(web()), Topic::Traffic]);
    assert_eq!(apply(&mut state, &set_rule("WEB", "blue=1")).outcome, CommandOutcome::Unchanged);
    assert_eq!(apply(&mut state, &set_rule("absent", "blue=1")).touched, [Topic::Traffic]);
    for shares in ["blue=1", ""] {
        assert_eq!(set_rule("web", shares).feature_level(), FeatureLevel::TRAFFIC_RULES);
    }
}

#[test]
fn a_rule_needs_only_the_permissions_of_its_service() {
    let state = catalog("blue=1", 0, "blue");
    let owner = caller(DefaultPolicy::Deny, "web", AccessLevel::Write);
    let reader = caller(DefaultPolicy::Deny, "web", AccessLevel::Read);
    let namesake = caller(DefaultPolicy::Allow, "web", AccessLevel::Deny);
    for command in [set_rule("web", "green=1"), set_rule("web", "")] {
        assert!(state.permit(&owner, &command).is_ok() && state.permit(&reader, &command).is_err());
    }
    for command in [set_rule("WEB", "green=1"), set_rule("WEB", "")] {
        assert!(state.permit(&namesake, &command).is_err());
    }
    assert!(state.permit(&owner, &set_rule("db", "green=1")).is_err());
    assert!(state.view(&reader).traffic_entry("web").is_some() && state.view(&namesake).traffic_entry("WEB").is_none());
    assert_eq!(follow(&SliceReplica::default(), &state, &namesake).0.state().traffic_rule("web"), None);
}

#[test]
fn a_change_and_a_removal_pass_through_replicas_without_the_instances() {
    let mut state = catalog("blue=1", 0, "blue, green");
    let everything = Authority::Unrestricted;
    let (mut mirror, _) = follow(&SliceReplica::default(), &state, &everything);
    let (mut agent, _) = follow(&SliceReplica::default(), mirror.state(), &everything);
    for shares in ["blue=1", "blue=9 green=1", "", "green=1"] {
        apply(&mut state, &set_rule("web", shares));
        let (next_mirror, sent_to_mirror) = follow(&mirror, &state, &everything);
        let (next_agent, sent_to_agent) = follow(&agent, next_mirror.state(), &everything);
        (mirror, agent) = (next_mirror, next_agent);
        assert_eq!(agent.state().traffic_rule("web"), state.traffic_rule("web"));
        assert_eq!(agent.state().index_of(&Topic::Service(web())), state.index_of(&Topic::Service(web())));
        assert_eq!((sent_to_mirror, sent_to_agent), (0, 0));
    }
}

#[test]
fn a_slice_with_the_rule_of_another_service_is_rejected() {
    let topic = Topic::Service(web());
    let state = catalog("", 0, "blue");
    let mut changes =
        state.view(&Authority::Unrestricted).slice_changes(SliceQuery::new(&topic, &SliceCursor::default()));
    changes.records.push(SnapshotRecord::SliceTraffic(FoldedName::new("db"), rule("blue=1")));
    assert_eq!(SliceReplica::default().apply(&topic, changes).err(), Some(SliceError::ForeignRecord));
}

#[test]
fn feeds_and_permitted_watchers_of_names_learn_of_a_change() {
    let own = DatacenterName::new("dc1").unwrap();
    let mut state = catalog("blue=1", 0, "blue");
    for shares in ["green=1", ""] {
        let old = state.clone();
        apply(&mut state, &set_rule("web", shares));
        assert_eq!(state.services_changed_after(old.index()), Some([web()].into()));
        for (readable, count) in [("web", 1), ("db", 0)] {
            let reader = caller(DefaultPolicy::Deny, readable, AccessLevel::Read);
            let changed = state.view(&reader).names_changed_since(&old.view(&reader).catalog_position(&own), &own);
            assert_eq!(changed.unwrap().services.len(), count);
        }
    }
}

#[test]
fn a_provisional_catalog_follows_the_rules_of_the_log() {
    let own = DatacenterName::new("dc1").unwrap();
    let mut log = catalog("blue=1", 0, "blue");
    let mut provisional = ProvisionalCatalog::new(&log, 7);
    provisional.apply(&Registration::new(Node::new(NodeName::new("new").unwrap(), "10.0.0.9")).into());
    for shares in ["green=1", ""] {
        let known = provisional.state().view(&Authority::Unrestricted).catalog_position(&own);
        apply(&mut log, &set_rule("web", shares));
        assert!(provisional.follow_log(&log, &[]).contains(&Topic::Service(web())));
        assert_eq!(provisional.state().traffic_rule("web"), log.traffic_rule("web"));
        let changed = provisional.state().view(&Authority::Unrestricted).names_changed_since(&known, &own);
        assert_eq!(changed.unwrap().services, [web()].into());
    }
}

#[test]
fn a_snapshot_has_the_rules_and_a_restore_raises_their_index() {
    let state = catalog("blue=1", 0, "blue");
    assert_eq!(State::from_records(state.records()).as_ref(), Ok(&state));

    let mut restored = State::default();
    restored.take_over_from(&state, RestoreMark { at: Index(9), ..RestoreMark::default() });
    assert_eq!((restored.traffic_rule("web"), restored.index_of(&Topic::Traffic)), (None, Index(9)));
}

#[test]
fn rules_have_a_limit_of_their_own() {
    let mut state = State::default();
    for number in 1..TRAFFIC_RULES_MAX {
        state.insert_slice_rule(&FoldedName::new(&number.to_string()), TrafficRule::default());
    }
    assert!(state.config.entries.len() > CONFIG_ENTRIES_MAX);
    let content = ConfigContent::SamenessGroup(SamenessGroup::default());
    let entry = ConfigEntry { name: "sites".into(), meta: SmallMap::default(), content };
    let group = Command::Config(Box::new(ConfigChange::Put { entry, expected: None }));
    for command in [group, set_rule("web", "a=1"), set_rule("web", "a=2")] {
        assert_eq!(apply(&mut state, &command).outcome, CommandOutcome::Applied);
    }
    let refusal = CommandOutcome::Refused(CommandRefusal::Config(ConfigRefusal::TooManyRules));
    assert_eq!(apply(&mut state, &set_rule("db", "a=1")).outcome, refusal);
}
