//! Table tests over the states and events of a mirror.

use tribune_core::state::{ServiceOutline, SliceChanges, SnapshotRecord};
use tribune_core::{FoldedName, Index, ServiceName};

use super::*;
use crate::feed::FeedCursor;
use crate::mirror::catalog_copy::{CopyHeader, ListedService};

const SECOND: Duration = Duration::from_secs(1);
const LIMITS: MirrorLimits =
    MirrorLimits { max_stale: Duration::from_secs(3600), list_bytes_max: 1000, caches_only_used: false };
const STATES: [&str; 6] = ["Starting", "Live", "Unconfirmed", "Failing", "Denied", "Oversized"];

fn service(name: &str) -> Topic {
    Topic::Service(FoldedName::new(name))
}

fn complete_slice() -> FollowedSlice {
    let header = SnapshotRecord::Header { index: Index(1), node_floor: Index(0), service_floor: Index(0) };
    FollowedSlice::default().apply(&Topic::Nodes, SliceChanges::whole(vec![header])).unwrap()
}

/// Returns a full list at `index`, with the slice of each service.
fn changes(index: u64, names: &[&str], as_of: Instant) -> Box<ReceivedChanges> {
    let header = CopyHeader {
        cursor: FeedCursor::at(index),
        default_policy: None,
        acl_origin: None,
        lag: None,
        services_index: Index(1),
        nodes_index: Index(1),
        absent_index: Index(0),
        acl_index: Index(0),
    };
    let mut list = ServiceListUpdate { header, is_full: true, entries: Vec::new() };
    let mut pages = Vec::new();
    for text in names {
        let name = ServiceName::new(*text).unwrap();
        let outline = ServiceOutline { name, index: Index(index), tags: Vec::new(), counts: Default::default() };
        list.entries.push((FoldedName::new(text), ListedService::Present(outline)));
        pages.push(AppliedPage { topic: service(text), next: Some(complete_slice()), bytes: 0 });
    }
    Box::new(ReceivedChanges { list, pages, checksum: None, is_leaderless: false, as_of })
}

fn delta(index: u64, names: &[&str], as_of: Instant) -> Box<ReceivedChanges> {
    let mut delta = changes(index, names, as_of);
    delta.list.is_full = false;
    delta
}

fn outcome_for(state: &str, now: Instant) -> FeedCallOutcome {
    match state {
        "Failing" => FeedCallOutcome::Failed { loss: FeedLoss::InvalidData, has_route: true },
        "Denied" => FeedCallOutcome::Denied { may_keep_copy: true },
        "Oversized" => FeedCallOutcome::Changes(changes(1, &["a", "b", "c", "d", "e", "f"], now)),
        _ => {
            let mut changes = changes(1, &["web"], now);
            changes.is_leaderless = state == "Unconfirmed";
            FeedCallOutcome::Changes(changes)
        }
    }
}

fn call(mirror: &mut DatacenterMirror, outcome: FeedCallOutcome, now: Instant) -> Vec<MirrorAction> {
    mirror.start_call(now);
    mirror.handle(MirrorEvent::CallEnded(outcome), now)
}

/// Returns a mirror that has once cached `web`, unless it is starting.
fn mirror_in(state: &str, now: Instant) -> DatacenterMirror {
    let mut mirror = DatacenterMirror::new(LIMITS, 0, now);
    if state != "Starting" {
        call(&mut mirror, outcome_for("Live", now), now);
        call(&mut mirror, outcome_for(state, now), now);
    }
    mirror
}

fn variant(value: &impl std::fmt::Debug) -> String {
    format!("{value:?}").chars().take_while(char::is_ascii_alphabetic).collect()
}

fn tick(has_prompt_watcher: bool) -> MirrorEvent<'static> {
    MirrorEvent::Tick { share: 1 << 20, heartbeat: None, has_prompt_watcher }
}

fn store_partial_page(mirror: &mut DatacenterMirror, bytes: usize, sent: Instant, now: Instant) {
    let mut changes = delta(1, &[], now);
    changes.pages.push(AppliedPage { topic: Topic::Nodes, next: Some(FollowedSlice::default()), bytes });
    mirror.start_call(sent);
    mirror.handle(MirrorEvent::CallEnded(FeedCallOutcome::Changes(changes)), now);
}

fn copy_between(from: &DatacenterMirror, to: &mut DatacenterMirror, now: Instant) {
    if let Some(offer) = to.held_copy(now).and_then(|held| from.offer_copy(&held, now)) {
        to.handle(MirrorEvent::SiblingResponded(Box::new(offer), now), now);
    }
}

#[test]
fn a_read_fetches_other_services_unless_only_used_ones_are_cached() {
    let now = Instant::now();
    for caches_only_used in [false, true] {
        let mut mirror = DatacenterMirror::new(MirrorLimits { caches_only_used, ..LIMITS }, 0, now);
        let mut list = changes(1, &["db", "web"], now);
        list.pages.clear();
        call(&mut mirror, FeedCallOutcome::Changes(list), now);
        mirror.handle(tick(false), now);
        mirror.handle(MirrorEvent::Read(&service("web"), MirrorReadPurpose::Lookup), now);
        mirror.handle(MirrorEvent::UsedBySibling(&Topic::Nodes), now);
        assert_eq!(mirror.due(), [&service("web")]);
        assert_eq!(mirror.unread().any(|topic| *topic == service("db")), !caches_only_used);
    }
}

#[test]
fn the_outcome_of_a_call_decides_the_next_state() {
    let now = Instant::now();
    for from in STATES {
        for to in &STATES[1..] {
            let mut mirror = mirror_in(from, now);
            call(&mut mirror, outcome_for(to, now), now);
            assert_eq!(variant(&mirror.state), *to, "from {from}");
        }
    }
}

#[test]
fn an_outdated_slice_with_a_reader_is_fetched_first() {
    let now = Instant::now();
    let mut mirror = mirror_in("Starting", now);
    call(&mut mirror, FeedCallOutcome::Changes(changes(1, &["a", "b"], now)), now);
    let mut only_names = delta(2, &["a", "b"], now);
    only_names.pages.clear();
    call(&mut mirror, FeedCallOutcome::Changes(only_names), now);
    assert_eq!(mirror.start_call(now).bases[0].0, service("a"));

    mirror.handle(MirrorEvent::Read(&service("b"), MirrorReadPurpose::Lookup), now);
    assert_eq!(mirror.start_call(now).bases[0].0, service("b"));
}

#[test]
fn other_events_keep_the_state_except_that_a_new_origin_ends_a_denial() {
    let now = Instant::now();
    let web = service("web");
    let acls = LocalAclTerms { origin: Some(ClusterId("other".into())), stamp: None };
    for state in STATES {
        let mut mirror = mirror_in(state, now);
        for event in [
            MirrorEvent::Read(&web, MirrorReadPurpose::Lookup),
            MirrorEvent::Watched(&web, MirrorReadPurpose::Lookup),
            MirrorEvent::UsedBySibling(&web),
            MirrorEvent::Needed,
            tick(true),
            MirrorEvent::AclsCaughtUp,
            MirrorEvent::SiblingSearchEnded,
            MirrorEvent::BulkCopied(Vec::new()),
            MirrorEvent::BulkEnded,
            MirrorEvent::Evicted(&web),
            MirrorEvent::Saved { is_first: true, bytes: None },
        ] {
            mirror.handle(event, now + 10 * SECOND);
            assert_eq!(variant(&mirror.state), state);
        }
        mirror.handle(MirrorEvent::LocalAcls(&acls), now + 10 * SECOND);
        assert_eq!(variant(&mirror.state), if state == "Denied" { "Starting" } else { state });
    }
}

#[test]
fn each_state_has_its_answers_and_its_problem() {
    let now = Instant::now();
    // The answers are for a cached service, an absent one, and a `?stale` read of the cached one.
    for (state, answers, problem, asks_siblings) in [
        ("Starting", ["AwaitsSiblings"; 3], None, true),
        ("Live", ["Found"; 3], None, false),
        ("Unconfirmed", ["Found", "Failed", "Failed"], None, false),
        ("Failing", ["Found", "Failed", "Found"], Some(CacheProblem::Stalled), true),
        ("Denied", ["Found", "Failed", "Failed"], Some(CacheProblem::Denied), true),
        ("Oversized", ["Failed"; 3], Some(CacheProblem::ListTooLarge), false),
    ] {
        let mut mirror = mirror_in(state, now);
        let reads = [("web", MirrorReadMode::Cached), ("db", MirrorReadMode::Cached), ("web", MirrorReadMode::Stale)];
        assert_eq!(reads.map(|(name, mode)| variant(&mirror.look_up(&service(name), mode, now))), answers, "{state}");
        assert_eq!(mirror.problem(now + 2 * STALL_MAX), problem, "{state}");
        let actions = mirror.handle(tick(false), now + SECOND);
        assert_eq!(actions.contains(&MirrorAction::SearchSiblings), asks_siblings, "{state}");
    }
}

#[test]
fn a_stale_read_finds_a_name_absent_unless_the_list_has_diverged() {
    let now = Instant::now();
    let mut mirror = mirror_in("Failing", now);
    assert_eq!(variant(&mirror.look_up(&service("db"), MirrorReadMode::Stale, now)), "Found");
    mirror.copy.verify(0);
    assert_eq!(variant(&mirror.look_up(&service("db"), MirrorReadMode::Stale, now)), "Failed");
}

/// Returns a mirror that has `web`, and whose waiting call has just had a message that left its source at `as_of`.
fn mirror_after_push(as_of: Instant, now: Instant) -> DatacenterMirror {
    let mut mirror = mirror_in("Live", as_of);
    assert_eq!(mirror.start_call(as_of).pushed, Some(PushedSlices::Only(vec![service("web")])));
    mirror.handle(MirrorEvent::CallEnded(FeedCallOutcome::Changes(delta(2, &["web"], as_of))), now);
    mirror
}

#[test]
fn a_waiting_call_stays_open_until_it_lacks_something() {
    let start = Instant::now();
    let now = start + 10 * SECOND;
    let acls = LocalAclTerms { origin: Some(ClusterId("other".into())), stamp: None };
    let web = service("web");
    let absent = service("absent");
    let read = |topic| MirrorEvent::Read(topic, MirrorReadPurpose::Inspection);
    // The last column says whether the next call blocks, if the waiting one is kept.
    for (case, event, expected) in [
        ("time", tick(false), Some(true)),
        ("a confirmation", read(&web), Some(false)),
        ("an absent name", read(&absent), Some(false)),
        ("a slice", read(&Topic::Nodes), None),
        ("other ACLs", MirrorEvent::LocalAcls(&acls), None),
    ] {
        let mut mirror = mirror_after_push(start, start);
        mirror.handle(event, now);
        assert_eq!(mirror.resume_wait(now).map(|call| call.blocks), expected, "{case}");
    }
    assert!(mirror_after_push(start, start + 2 * SECOND).resume_wait(now).is_none(), "a late push");
}

#[test]
fn a_pushed_page_applies_only_to_a_current_or_wanted_slice() {
    let now = Instant::now();
    let mut mirror = mirror_after_push(now, now);
    let takes = |mirror: &DatacenterMirror, name, is_named| mirror.push_base(&service(name), is_named).is_some();
    assert!(takes(&mirror, "web", false));
    assert!(!takes(&mirror, "new", true), "without room");
    mirror.handle(tick(false), now);
    assert_eq!([takes(&mirror, "new", true), takes(&mirror, "new", false)], [true, false]);

    let mut only_names = delta(3, &["web"], now);
    only_names.pages.clear();
    call(&mut mirror, FeedCallOutcome::Changes(only_names), now);
    assert!(!takes(&mirror, "web", true), "outdated");
}

#[test]
fn a_message_that_a_confirmation_has_overtaken_does_not_take_the_copy_back() {
    let now = Instant::now();
    let mut mirror = mirror_after_push(now, now);
    call(&mut mirror, FeedCallOutcome::Changes(delta(1, &[], now)), now);
    assert_eq!(mirror.copy().cursor(), Some(&FeedCursor::at(2)));
}

#[test]
fn changes_without_a_cursor_are_rejected() {
    let now = Instant::now();
    let mut mirror = mirror_in("Starting", now);
    call(&mut mirror, FeedCallOutcome::Changes(delta(1, &["web"], now)), now);
    assert_eq!((variant(&mirror.state).as_str(), mirror.age(now)), ("Failing", None));
}

#[test]
fn watchers_wake_once_for_a_silent_partition_and_once_for_expiry() {
    let start = Instant::now();
    let mut mirror = mirror_in("Live", start);
    for (seconds, is_prompt, expected) in [
        (60, false, vec![]),
        (61, true, vec![MirrorAction::CallSource]),
        (62, true, vec![MirrorAction::WakeAll]),
        (63, true, vec![]),
        (3600, true, vec![MirrorAction::WakeAll]),
    ] {
        assert_eq!(mirror.handle(tick(is_prompt), start + Duration::from_secs(seconds)), expected, "{seconds}");
    }
}

#[test]
fn a_sibling_passes_on_its_copy_with_its_age_but_not_one_that_was_discarded() {
    let start = Instant::now();
    let now = start + 100 * SECOND;
    let mut sibling = mirror_in("Live", start);
    call(&mut sibling, FeedCallOutcome::Changes(delta(2, &["db"], start + 40 * SECOND)), start + 40 * SECOND);
    for state in ["Starting", "Failing", "Denied"] {
        let mut mirror = mirror_in(state, start);
        mirror.handle(MirrorEvent::Needed, now);
        mirror.handle(tick(false), now);
        // The list comes first, and then the slices.
        copy_between(&sibling, &mut mirror, now);
        copy_between(&sibling, &mut mirror, now);
        assert!(mirror.copy().content(&service("db")).is_some(), "{state}");
        assert_eq!(mirror.age(now), Some(60 * SECOND), "{state}");

        call(&mut mirror, FeedCallOutcome::Denied { may_keep_copy: false }, now);
        copy_between(&sibling, &mut mirror, now);
        assert_eq!(mirror.age(now), None, "{state}");
    }
}

#[test]
fn a_slice_wakes_the_watchers_of_the_list_if_that_was_ahead_of_it() {
    let now = Instant::now();
    for (case, name, services_index, wakes) in
        [("an instance", "web", 2, true), ("a first copy", "db", 1, true), ("a check", "web", 1, false)]
    {
        let change = || {
            let mut change = delta(2, &[name], now);
            change.list.header.services_index = Index(services_index);
            change
        };
        let wake = MirrorAction::WakeTopic(Topic::Services);

        let mut sibling = mirror_in("Live", now);
        let mut summaries = change();
        summaries.pages.clear();
        call(&mut sibling, FeedCallOutcome::Changes(summaries), now);
        let actions = call(&mut sibling, FeedCallOutcome::Changes(change()), now);
        assert_eq!(actions.contains(&wake), wakes, "{case} from the source");

        let mut mirror = mirror_in("Failing", now);
        mirror.handle(MirrorEvent::Needed, now);
        mirror.handle(tick(false), now);
        copy_between(&sibling, &mut mirror, now);
        let slices = sibling.offer_copy(&mirror.held_copy(now).unwrap(), now).unwrap();
        let actions = mirror.handle(MirrorEvent::SiblingResponded(Box::new(slices), now), now);
        assert_eq!(actions.contains(&wake), wakes, "{case} from a sibling");
    }
}

#[test]
fn bulk_data_are_not_served_and_their_rejection_ends_the_copying() {
    let start = Instant::now();
    let now = start + SECOND;
    let mut mirror = mirror_in("Live", start);
    store_partial_page(&mut mirror, 1, start, now);
    assert!(mirror.start_call(now).bases.is_empty());

    mirror.handle(MirrorEvent::BulkCopied(vec![(Topic::Nodes, complete_slice())]), now);
    assert!(mirror.copy().content(&Topic::Nodes).is_none());
    assert!(mirror.start_call(now).bases[0].1.cursor().wants_checksum);

    store_partial_page(&mut mirror, 1, now, now);
    assert_eq!(mirror.bulk_source, BulkSource::Datacenter);
    assert_eq!(mirror.start_call(now).bases.len(), 1);
}

#[test]
fn endless_pages_are_a_stall_but_a_slow_transfer_is_not() {
    let start = Instant::now();
    let late = start + 2 * STALL_MAX;
    let mut mirror = mirror_in("Live", start);
    store_partial_page(&mut mirror, 1000, start, start);
    assert_eq!(mirror.problem(late), None);

    store_partial_page(&mut mirror, 100_000, start, start);
    assert_eq!([mirror.problem(start), mirror.problem(late)], [None, Some(CacheProblem::Stalled)]);
    mirror.copy.store_page(&Topic::Nodes, Some(complete_slice()), 0, late);
    assert_eq!(mirror.problem(late), None);
}

#[test]
fn a_service_is_reported_at_its_first_lookup_and_once_per_interval_of_use() {
    let start = Instant::now();
    for (purpose, expected) in [(MirrorReadPurpose::Lookup, [1, 0, 1, 0]), (MirrorReadPurpose::Inspection, [0; 4])] {
        let mut mirror = mirror_in("Live", start);
        mirror.handle(MirrorEvent::Read(&service("web"), purpose), start + SECOND);
        let reports =
            [2, 30, 60, 120].map(|seconds| mirror.start_call(start + Duration::from_secs(seconds)).read.len());
        assert_eq!(reports, expected);
    }
}

#[test]
fn silence_counts_from_the_first_call_without_a_response() {
    let start = Instant::now();
    let asked = start + 60 * SECOND;
    for state in ["Live", "Unconfirmed"] {
        let mut mirror = mirror_in(state, start);
        assert!(!mirror.contact(asked).is_lost(), "{state}");
        call(&mut mirror, outcome_for("Failing", asked), asked);
        for (seconds, is_lost) in [(9, false), (10, true)] {
            let now = asked + seconds * SECOND;
            call(&mut mirror, outcome_for("Failing", now), now);
            assert_eq!(mirror.contact(now).is_lost(), is_lost, "{state}");
        }
        let now = asked + 11 * SECOND;
        assert!(call(&mut mirror, outcome_for(state, now), now).contains(&MirrorAction::WakeAll), "{state}");
        assert!(!mirror.contact(now).is_lost(), "{state}");
    }
}

#[test]
fn a_slow_call_is_no_silence_while_the_link_responds() {
    let start = Instant::now();
    let mut mirror = mirror_in("Live", start);
    mirror.handle(tick(true), start + SECOND);
    mirror.start_call(start + SECOND);
    let heartbeat = Some(FeedHeartbeat { at: start + 9 * SECOND, index: Index(2) });
    mirror.handle(MirrorEvent::Tick { share: 1 << 20, heartbeat, has_prompt_watcher: true }, start + 9 * SECOND);
    assert!(!mirror.contact(start + 18 * SECOND).is_lost());
    assert!(mirror.handle(tick(true), start + 19 * SECOND).contains(&MirrorAction::WakeAll));
    assert!(mirror.contact(start + 19 * SECOND).is_lost());
}

#[test]
fn only_a_server_that_has_had_no_response_takes_the_silence_of_a_sibling() {
    let start = Instant::now();
    let now = start + 60 * SECOND;
    let sibling = mirror_in("Failing", start);
    let mut new = mirror_in("Starting", now);
    copy_between(&sibling, &mut new, now);
    assert!(new.contact(now).is_lost());

    let mut idle = mirror_in("Live", start);
    call(&mut idle, outcome_for("Failing", now), now);
    copy_between(&sibling, &mut idle, now);
    assert!(!idle.contact(now).is_lost());
}

#[test]
fn a_datacenter_is_called_for_its_rank_only_for_a_while() {
    let start = Instant::now();
    for (seconds, is_called) in [(1, true), (14 * 60, true), (15 * 60, false)] {
        let mut mirror = mirror_in("Live", start);
        mirror.handle(MirrorEvent::Ranked, start);
        let actions = mirror.handle(tick(false), start + seconds * SECOND);
        assert_eq!(actions.contains(&MirrorAction::CallSource), is_called, "{seconds}");
    }
}
