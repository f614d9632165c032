//! Tests when a failover leaves a datacenter, and that a server without a copy replaces no answer.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use tokio::time::{Instant, sleep};
use tribune_core::config_entry::{ConfigChange, ConfigContent, ConfigEntry, SamenessGroup};
use tribune_core::federation::{FederatedRecords, SearchScope};
use tribune_core::lookup::{Lookup, LookupPlan, LookupScope, LookupSubject, Resolver};
use tribune_core::prepared_query::{PreparedQueryDefinition, ServiceQuery};
use tribune_core::{
    Authority, Command, Deregistration, DeregistrationTarget, FoldedName, FoundRecords, NodeName, SmallMap,
};
use tribune_federation::MirrorConfig;

use crate::change_stream::uplink;
use crate::mirror::{MemoryMirrorStore, RunningMirror, config, partition, query_lookup, start, world};
use crate::world::{FakeStore, Link, World, dc, no_leader};

const SECOND: Duration = Duration::from_secs(1);
const POLL: Duration = Duration::from_millis(100);

/// `hub` has the primary of `db`, and `office` its standby.
fn primary_and_standby() -> (World, Arc<FakeStore>) {
    let (world, hub) = world();
    let office = Arc::new(FakeStore::default());
    office.register("db", "standby");
    world.put_server("office", "office", office, Router::new());
    (world, hub)
}

/// Returns the datacenter that a failover from `hub` to `office` chooses.
async fn chosen(shop: &RunningMirror) -> String {
    let local = FoundRecords::new(dc("shop-1"), Arc::default(), Authority::anonymous());
    let mut plan = LookupPlan::for_service(local, &FoldedName::new("db"), &LookupScope::Default, None).unwrap();
    plan.order = vec![dc("hub"), dc("office")];
    let records = plan.run(Some(&shop.mirror), &|found| plan.matches(found)).await;
    records.parts[0].datacenter.to_string()
}

async fn stays(shop: &RunningMirror, expected: &str, time: Duration) {
    let started = Instant::now();
    while started.elapsed() < time {
        assert_eq!(chosen(shop).await, expected, "after {:?}", started.elapsed());
        sleep(POLL).await;
    }
}

/// Returns a catalog with the sameness group `both` and the prepared query `q`, which fail over to these datacenters.
fn home_with_failover(datacenters: &[&str]) -> Arc<FakeStore> {
    let home = Arc::new(FakeStore::default());
    let members = datacenters.iter().map(|name| (*name).into()).collect();
    let content = ConfigContent::SamenessGroup(SamenessGroup { members, ..SamenessGroup::default() });
    let entry = ConfigEntry { name: "both".into(), meta: SmallMap::default(), content };
    home.apply(&Command::Config(Box::new(ConfigChange::Put { entry, expected: None })));

    let datacenters = datacenters.iter().map(|name| (*name).to_owned()).collect();
    let service = ServiceQuery { service: "db".into(), datacenters, ..ServiceQuery::default() };
    let query = PreparedQueryDefinition { id: "id".into(), name: "q".into(), service, ..Default::default() };
    home.apply(&Command::PutQuery { query: Box::new(query), is_new: true });
    home
}

/// Replaces the agents' server with one that starts during a partition.
fn restart_in_partition(
    world: &World,
    old: RunningMirror,
    config: MirrorConfig,
    home: &Arc<FakeStore>,
) -> RunningMirror {
    drop(old);
    partition(world);
    world.remove_nodes("agents");
    let new = start(world, config);
    drop(uplink(world, &new, home));
    new
}

fn count_db(records: &FederatedRecords) -> usize {
    records.parts.iter().map(|part| part.state.view(&part.authority).instances("db").count()).sum()
}

#[tokio::test(start_paused = true)]
async fn a_short_cut_moves_no_name_however_long_the_link_was_idle() {
    for idle in [0, 5, 60] {
        let (world, _) = primary_and_standby();
        let shop = start(&world, MirrorConfig { replicate_from: vec![dc("hub"), dc("office")], ..config() });
        sleep(2 * SECOND).await;
        sleep(idle * SECOND).await;
        world.link("hub", Link::Cut);
        stays(&shop, "hub", 2 * SECOND).await;
        world.link("hub", Link::Up(Duration::from_millis(1)));
        stays(&shop, "hub", 20 * SECOND).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_datacenter_without_a_leader_keeps_its_rank() {
    let (world, hub) = primary_and_standby();
    let shop = start(&world, config());
    stays(&shop, "hub", SECOND).await;
    *hub.refuses.lock().unwrap() = Some(no_leader());
    stays(&shop, "hub", 25 * SECOND).await;
}

#[tokio::test(start_paused = true)]
async fn a_dead_datacenter_is_left_between_ten_and_twelve_seconds() {
    // The datacenter may die at any point between two confirmations.
    for idle_ms in [0, 300, 600, 900, 20_000] {
        for (silence_ms, expected) in [(9_900, "hub"), (11_500, "office")] {
            let (world, _) = primary_and_standby();
            let shop = start(&world, config());
            stays(&shop, "hub", SECOND).await;
            sleep(Duration::from_millis(idle_ms)).await;
            world.link("hub", Link::Cut);
            sleep(Duration::from_millis(silence_ms)).await;
            assert_eq!(chosen(&shop).await, expected, "idle for {idle_ms} ms, silent for {silence_ms} ms");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_first_lookup_skips_a_dead_preferred_datacenter() {
    let (world, _) = primary_and_standby();
    let shop = RunningMirror::start(config(), home_with_failover(&["hub", "office"]), world.forwarder("shop-1"));
    sleep(30 * SECOND).await;
    world.link("hub", Link::Cut);
    sleep(12 * SECOND).await;
    assert_eq!(chosen(&shop).await, "office");
}

#[tokio::test(start_paused = true)]
async fn a_restart_of_the_reading_server_moves_no_name() {
    let (world, _) = primary_and_standby();
    let store = Arc::new(MemoryMirrorStore::default());
    let config =
        || MirrorConfig { replicate_from: vec![dc("hub"), dc("office")], store: Some(store.clone()), ..config() };
    let shop = start(&world, config());
    sleep(60 * SECOND).await;
    drop(shop);

    world.link("hub", Link::Cut);
    let shop = start(&world, config());
    stays(&shop, "hub", 9 * SECOND).await;
    sleep(10 * SECOND).await;
    stays(&shop, "office", SECOND).await;
    drop(shop);
    stays(&start(&world, config()), "office", 20 * SECOND).await;
}

#[tokio::test(start_paused = true)]
async fn a_restart_of_the_reading_server_does_not_restart_the_count() {
    let (world, _) = primary_and_standby();
    let store = Arc::new(MemoryMirrorStore::default());
    let config = || MirrorConfig { store: Some(store.clone()), ..config() };
    let shop = start(&world, config());
    stays(&shop, "hub", SECOND).await;
    world.link("hub", Link::Cut);
    sleep(7 * SECOND).await;
    shop.mirror.save().await;
    drop(shop);

    let shop = start(&world, config());
    sleep(5 * SECOND).await;
    assert_eq!(chosen(&shop).await, "office");
}

#[tokio::test(start_paused = true)]
async fn a_name_stays_where_it_was_when_the_last_datacenter_is_cut_off() {
    for (lost_earlier, expected) in [(0, "hub"), (20, "office")] {
        let (world, _) = primary_and_standby();
        let shop = start(&world, MirrorConfig { replicate_from: vec![dc("office")], ..config() });
        stays(&shop, "hub", 2 * SECOND).await;
        world.link("hub", Link::Cut);
        if lost_earlier > 0 {
            sleep(lost_earlier * SECOND).await;
            stays(&shop, "office", SECOND).await;
        }
        world.link("office", Link::Cut);
        stays(&shop, expected, 30 * SECOND).await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_agent_keeps_a_remote_answer_that_its_server_has_no_copy_of() {
    let db = |scope| Lookup::new(LookupSubject::Service(FoldedName::new("db")), scope);
    for lookup in [
        db(LookupScope::of(&dc("hub"))),
        db(LookupScope::Search(SearchScope::All)),
        db(LookupScope::Search(SearchScope::Group(FoldedName::new("both")))),
        query_lookup("agents", "q"),
    ] {
        let (world, hub) = world();
        let home = home_with_failover(&["hub"]);
        let shop = start(&world, config());
        let agent = uplink(&world, &shop, &home).catalog();
        let resolve = async || agent.resolve(&lookup, &Authority::Anonymous).await;
        assert_eq!(count_db(&resolve().await.unwrap()), 1, "{lookup:?}");

        let _shop = restart_in_partition(&world, shop, config(), &home);
        for _ in 0..20 {
            sleep(2 * SECOND).await;
            assert_eq!(resolve().await.as_ref().map(count_db), Ok(1), "{lookup:?}");
        }
        let age = resolve().await.unwrap().age();
        assert!(age > Some(30 * SECOND), "{age:?} of {lookup:?}");

        hub.register("db", "second");
        world.link("hub", Link::Up(Duration::from_millis(1)));
        world.topology("shop-1").set_route("hub", crate::topology::direct_route("hub"));
        sleep(40 * SECOND).await;
        let records = resolve().await.unwrap();
        assert_eq!((count_db(&records), records.age()), (2, None), "{lookup:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_newer_of_a_saved_list_and_an_agents_answer_counts() {
    for is_list_newer in [false, true] {
        let (world, hub) = world();
        let store = Arc::new(MemoryMirrorStore::default());
        let config = || MirrorConfig { replicate_from: vec![dc("hub")], store: Some(store.clone()), ..config() };
        let shop = start(&world, config());
        let agent = uplink(&world, &shop, &Arc::default()).catalog();
        sleep(31 * SECOND).await;
        hub.register("new", "n3");
        sleep(SECOND).await;
        let lookup = Lookup::new(LookupSubject::Service(FoldedName::new("new")), LookupScope::of(&dc("hub")));
        agent.resolve(&lookup, &Authority::Anonymous).await.unwrap();
        if is_list_newer {
            // The agent no longer follows the name when it is removed.
            sleep(30 * SECOND).await;
            let node = NodeName::new("n3").unwrap();
            hub.apply(&Command::Deregister(Deregistration { node, target: DeregistrationTarget::Node }));
            sleep(30 * SECOND).await;
        }

        let _shop = restart_in_partition(&world, shop, config(), &Arc::default());
        sleep(20 * SECOND).await;
        assert_eq!(agent.resolve(&lookup, &Authority::Anonymous).await.is_err(), is_list_newer);
    }
}

#[tokio::test(start_paused = true)]
async fn an_agent_keeps_no_answer_that_has_expired_at_its_server() {
    for has_restarted in [false, true] {
        let (world, _) = world();
        let config = || MirrorConfig { max_stale: 60 * SECOND, ..config() };
        let shop = start(&world, config());
        let agent = uplink(&world, &shop, &Arc::default()).catalog();
        let lookup = Lookup::new(LookupSubject::Service(FoldedName::new("db")), LookupScope::of(&dc("hub")));
        agent.resolve(&lookup, &Authority::Anonymous).await.unwrap();

        partition(&world);
        let _shop = if has_restarted { restart_in_partition(&world, shop, config(), &Arc::default()) } else { shop };
        sleep(120 * SECOND).await;
        assert!(agent.resolve(&lookup, &Authority::Anonymous).await.is_err(), "restarted: {has_restarted}");
    }
}
