//! Tests a client agent's subscriptions to lookups: what they cost, when they pause, and who may make them.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use tokio::time::{sleep, timeout};
use tribune_core::acl::TokenSecret;
use tribune_core::federation::{FederatedRecords, SearchScope};
use tribune_core::lookup::{Lookup, LookupScope, LookupSubject, Resolver};
use tribune_core::prepared_query::{PreparedQueryDefinition, ServiceQuery};
use tribune_core::{
    AgentCommand, Authority, CallError, Command, FoldedName, Node, NodeName, ReadConsistency, Registration, Topic,
};
use tribune_federation::MirrorConfig;

use crate::change_stream::{CHANGE_BYTES_MAX, register_large, uplink};
use crate::mirror::{config, is_unknown, partition, query_lookup, start, world};
use crate::world::{FakeStore, Link, World, dc};

const SECOND: Duration = Duration::from_secs(1);

fn service(name: &str, scope: LookupScope) -> Lookup {
    Lookup::new(LookupSubject::Service(FoldedName::new(name)), scope)
}

/// Returns the number of instances in each part.
fn counts(records: &FederatedRecords, service: &str) -> Vec<usize> {
    records.parts.iter().map(|part| part.state.view(&part.authority).instances(service).count()).collect()
}

fn lookup_calls(world: &World) -> usize {
    world.sent().iter().filter(|sent| sent.uri.starts_with("/rpc/lookup")).count()
}

#[tokio::test(start_paused = true)]
async fn a_watcher_receives_only_the_changed_instance() {
    let query = Lookup { scope: LookupScope::Default, ..query_lookup("agents", "q") };
    for lookup in
        [service("large", LookupScope::Default), service("large", LookupScope::Search(SearchScope::All)), query]
    {
        let (world, _) = world();
        let shop = start(&world, config());
        let home = Arc::new(FakeStore::default());
        register_large(&home, 500, 500, 0);
        let service = ServiceQuery { service: "large".into(), ..ServiceQuery::default() };
        let query = PreparedQueryDefinition { id: "id".into(), name: "q".into(), service, ..Default::default() };
        home.apply(&Command::PutQuery { query: Box::new(query), is_new: true });

        let lookup = Lookup { with_fallbacks: true, ..lookup };
        let mut updates = uplink(&world, &shop, &home).catalog().watch(lookup.clone(), TokenSecret::ANONYMOUS);
        assert_eq!(counts(&updates.next().await.unwrap().unwrap().records, "large")[0], 500);
        sleep(5 * SECOND).await;
        assert!(world.take_response_bytes() > 100_000);

        home.register("large", "extra");
        let update = timeout(SECOND, updates.next()).await.unwrap().unwrap().unwrap();
        assert_eq!(counts(&update.records, "large")[0], 501);
        assert!(world.take_response_bytes() < CHANGE_BYTES_MAX, "{lookup:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_query_that_moves_to_another_service_starts_over() {
    let (world, _) = world();
    let shop = start(&world, config());
    let home = Arc::new(FakeStore::default());
    let put_query = |service: &str, is_new| {
        let service = ServiceQuery { service: service.into(), ..ServiceQuery::default() };
        let query = PreparedQueryDefinition { id: "id".into(), name: "q".into(), service, ..Default::default() };
        home.apply(&Command::PutQuery { query: Box::new(query), is_new });
    };
    home.register("green", "n1");
    home.register("blue", "n2");
    put_query("blue", true);
    let mut updates = uplink(&world, &shop, &home).catalog().watch(query_lookup("agents", "q"), TokenSecret::ANONYMOUS);
    assert_eq!(counts(&updates.next().await.unwrap().unwrap().records, "blue"), [1]);

    put_query("green", false);
    let records = timeout(SECOND, updates.next()).await.unwrap().unwrap().unwrap().records;
    assert_eq!([counts(&records, "blue"), counts(&records, "green")], [[0], [1]]);
}

#[tokio::test(start_paused = true)]
async fn the_list_of_services_is_sent_only_when_a_name_changes() {
    let (world, _) = world();
    let shop = start(&world, config());
    let home = Arc::new(FakeStore::default());
    home.register("web", "n1");
    let lookup = Lookup { with_fallbacks: true, ..Lookup::new(LookupSubject::ServiceNames, LookupScope::Default) };
    let mut updates = uplink(&world, &shop, &home).catalog().watch(lookup, TokenSecret::ANONYMOUS);
    assert_eq!(updates.next().await.unwrap().unwrap().service_names, ["web"]);

    home.register("web", "n2");
    assert!(timeout(10 * SECOND, updates.next()).await.is_err());
    home.register("db", "n2");
    assert_eq!(timeout(SECOND, updates.next()).await.unwrap().unwrap().unwrap().service_names, ["db", "web"]);
}

#[tokio::test(start_paused = true)]
async fn an_unused_remote_name_is_not_followed_but_survives_an_outage() {
    let (world, hub) = world();
    let shop = start(&world, config());
    let agent = uplink(&world, &shop, &Arc::default()).catalog();
    let lookup = service("web", LookupScope::of(&dc("hub")));
    let resolve = async || agent.resolve(&lookup, &Authority::Anonymous).await.unwrap();
    assert_eq!(counts(&resolve().await, "web"), [1]);

    sleep(15 * SECOND).await;
    let calls = lookup_calls(&world);
    hub.register("web", "second");
    sleep(60 * SECOND).await;
    assert_eq!(lookup_calls(&world), calls);
    assert!(agent.cached(&lookup, &Authority::Anonymous).is_none(), "it may have changed");
    assert_eq!(counts(&resolve().await, "web"), [2]);
    assert_eq!(lookup_calls(&world), calls + 2, "one fetch from a local server, and the call that follows the name");

    sleep(15 * SECOND).await;
    world.link("agents", Link::Cut);
    let stale = resolve().await;
    assert_eq!(counts(&stale, "web"), [2]);
    assert!(stale.age().is_some());
    assert!(agent.cached(&lookup, &Authority::Anonymous).is_some(), "only the first reader waits");
}

#[tokio::test(start_paused = true)]
async fn unknown_names_are_rejected_unless_the_client_fails_over_itself() {
    let (world, _) = world();
    let shop = start(&world, config());
    let agent = uplink(&world, &shop, &Arc::default()).catalog();
    for scope in [LookupScope::of(&dc("nowhere")), LookupScope::Search(SearchScope::Group(FoldedName::new("none")))] {
        let lookup = service("web", scope);
        assert!(matches!(agent.resolve(&lookup, &Authority::Anonymous).await, Err(CallError::Refused(_))));
        let mut updates = agent.watch(Lookup { with_fallbacks: true, ..lookup }, TokenSecret::ANONYMOUS);
        let records = updates.next().await.unwrap().unwrap().records;
        assert!(records.parts.is_empty() && records.unreachable.is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn another_datacenter_can_only_execute_a_query() {
    let (world, _) = world();
    let hub = world.forwarder("shop-1").catalog_cache(Default::default()).catalog(dc("hub"));
    assert!(hub.resolve(&query_lookup("hub", "q"), &Authority::Anonymous).await.is_ok());
    let error = hub.resolve(&service("web", LookupScope::Default), &Authority::Anonymous).await.unwrap_err();
    assert!(error.reason().contains("may only execute a query"), "{error}");
}

async fn node_address(agent: &impl Resolver, name: &str, site: &str, caller: &Authority) -> Result<String, CallError> {
    let lookup = Lookup::new(LookupSubject::Node(FoldedName::new(name)), LookupScope::of(&dc(site)));
    let part = agent.resolve(&lookup, caller).await?.parts.remove(0);
    Ok(part.state.view(&part.authority).node(name).unwrap().node().value.address.to_string())
}

#[tokio::test(start_paused = true)]
async fn a_server_finds_a_node_in_a_cached_service_during_a_partition() {
    let (world, _) = world();
    let shop = start(&world, MirrorConfig { caches_only_used: true, ..config() });
    assert_eq!(shop.count("web").await, Ok((1, None)));
    partition(&world);
    sleep(120 * SECOND).await;

    let agent = uplink(&world, &shop, &Arc::default()).catalog();
    assert_eq!(node_address(&agent, "n1", "hub", &Authority::Anonymous).await.unwrap(), "10.1.2.3");
    assert!(is_unknown(node_address(&agent, "n2", "hub", &Authority::Anonymous).await));
}

#[tokio::test(start_paused = true)]
async fn an_agent_without_servers_takes_a_node_from_the_newest_records_of_its_caller() {
    let (world, hub) = world();
    let shop = start(&world, config());
    let agent = uplink(&world, &shop, &Arc::default()).catalog();
    let caller = Authority::Anonymous;
    assert_eq!(node_address(&agent, "n1", "hub", &caller).await.unwrap(), "10.1.2.3");

    // The node moves after its entry has been paused.
    sleep(15 * SECOND).await;
    let moved = Registration::new(Node::new(NodeName::new("n1").unwrap(), "10.1.2.4"));
    hub.apply(&AgentCommand::Register(Box::new(moved)).into());
    sleep(15 * SECOND).await;
    agent.resolve(&service("web", LookupScope::of(&dc("hub"))), &caller).await.unwrap();
    sleep(15 * SECOND).await;

    world.link("agents", Link::Cut);
    assert_eq!(node_address(&agent, "n1", "hub", &caller).await.unwrap(), "10.1.2.4");
    let again = timeout(Duration::ZERO, node_address(&agent, "n1", "hub", &caller)).await;
    assert_eq!(again.expect("only the first reader waits").unwrap(), "10.1.2.4");
    assert!(is_unknown(node_address(&agent, "n1", "other", &caller).await));
    assert!(is_unknown(node_address(&agent, "n1", "hub", &Authority::Bearer(TokenSecret::new("other"))).await));
}

#[tokio::test(start_paused = true)]
async fn only_a_reader_that_needs_no_checks_gets_a_node_from_a_service() {
    use tribune_core::Catalog as _;

    let (world, _) = world();
    let shop = start(&world, config());
    let home = Arc::new(FakeStore::default());
    home.register("web", "n1");
    let plain = uplink(&world, &shop, &home).catalog();
    let for_dns = plain.clone().for_dns();
    let caller = Authority::Anonymous;
    for_dns.read(&Topic::Service(FoldedName::new("web")), ReadConsistency::Stale, &caller).await.unwrap();

    world.link("agents", Link::Cut);
    let node = Topic::Node(FoldedName::new("n1"));
    assert!(for_dns.read(&node, ReadConsistency::Stale, &caller).await.unwrap().view(&caller).node("n1").is_some());
    assert!(is_unknown(plain.read(&node, ReadConsistency::Stale, &caller).await));
}
