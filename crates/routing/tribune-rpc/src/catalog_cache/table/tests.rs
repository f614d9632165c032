//! Tests of the table with time as an argument. Those that need a server are in `tribune-federation`.

use tribune_core::lookup::{Lookup, LookupScope, LookupSubject};
use tribune_core::prepared_query::QueryOrigin;
use tribune_core::{Authority, DatacenterName, FoldedName, Topic};

use super::*;
use crate::catalog_cache::entry::tests::empty_slice;

fn insert(table: &mut SliceTable, key: SliceKey, now: &mut Instant) {
    *now += Duration::from_millis(1);
    let content = empty_slice(&key.datacenter);
    table.insert(key, content, *now);
}

fn job(table: &mut SliceTable, key: &SliceKey, now: Instant) -> RefreshJob {
    let ticket = table.entries[key].ticket;
    table.next_refresh(&Arc::new(key.clone()), ticket, now).unwrap()
}

fn service(name: &str) -> SliceKey {
    let topic = Topic::Service(FoldedName::new(name));
    SliceKey::of_topic(&DatacenterName::new("dc1").unwrap(), &topic, &Authority::Anonymous)
}

#[tokio::test]
async fn slices_of_single_clients_do_not_evict_shared_ones() {
    let mut table = SliceTable::new(CatalogCacheConfig { entries_max: 3, ..CatalogCacheConfig::default() });
    let datacenter = DatacenterName::new("dc1").unwrap();
    let shared = SliceKey::of_topic(&datacenter, &Topic::Nodes, &Authority::Anonymous);
    let of_client = |last: u8| {
        let origin = QueryOrigin { node: None, client: Some([10, 0, 0, last].into()) };
        let lookup = Lookup::new(LookupSubject::Query(FoldedName::new("near"), origin), LookupScope::Default);
        SliceKey::of_lookup(datacenter.clone(), lookup, &Authority::Anonymous)
    };

    let mut now = Instant::now();
    for key in [shared.clone()].into_iter().chain((0..10).map(of_client)) {
        insert(&mut table, key, &mut now);
    }
    assert!(table.peek(&shared, now).is_ok());
    assert!(table.peek(&of_client(9), now).is_ok() && table.peek(&of_client(0), now).is_err());

    let mut table = SliceTable::new(CatalogCacheConfig { followers_max: 4, ..CatalogCacheConfig::default() });
    for key in (0..10).map(of_client).chain([shared.clone()]) {
        insert(&mut table, key, &mut now);
    }
    assert!(table.peek(&shared, now).is_ok(), "they leave it a call of its own");
}

#[tokio::test]
async fn an_unused_entry_gives_up_a_call_that_others_need() {
    let mut table = SliceTable::new(CatalogCacheConfig { followers_max: 1, ..CatalogCacheConfig::default() });
    let mut now = Instant::now();
    for name in ["unused", "hot"] {
        insert(&mut table, service(name), &mut now);
    }
    assert!(matches!(table.peek(&service("hot"), now), Err(SliceMiss::Paused)));

    let unused = job(&mut table, &service("unused"), now);
    now += QUERY_WAIT;
    assert!(table.next_refresh(&unused.key, unused.ticket, now).is_none());
    insert(&mut table, service("hot"), &mut now);
    assert!(table.peek(&service("hot"), now).is_ok());
}

#[tokio::test]
async fn a_stale_entry_reports_the_error_of_its_last_refresh() {
    let mut table = SliceTable::new(CatalogCacheConfig::default());
    let key = SliceKey::of_topic(&DatacenterName::new("dc1").unwrap(), &Topic::Nodes, &Authority::Anonymous);
    let mut now = Instant::now();
    insert(&mut table, key.clone(), &mut now);

    let job = job(&mut table, &key, now);
    table.mark_lost(&job, &CallError::NotSent("no servers".to_owned()));
    assert!(table.peek(&key, now).unwrap().parts[0].age.is_some());
    assert_eq!(table.stale_reason(&key, now), "the last refresh failed: no servers");

    table.update(&job, empty_slice(&key.datacenter), now);
    assert_eq!(table.peek(&key, now).unwrap().parts[0].age, None);
}

#[tokio::test]
async fn a_lost_entry_is_served_for_as_long_as_its_readers_accept_even_if_it_is_idle() {
    let hour = Duration::from_secs(3600);
    let mut table = SliceTable::new(CatalogCacheConfig::default());
    table.set_max_stale(Some(48 * hour));
    let key = SliceKey::of_topic(&DatacenterName::new("dc1").unwrap(), &Topic::Nodes, &Authority::Anonymous);
    let mut start = Instant::now();
    insert(&mut table, key.clone(), &mut start);
    let job = job(&mut table, &key, start);
    table.mark_lost(&job, &CallError::NotSent("no servers".to_owned()));

    table.sweep(start + 47 * hour);
    assert!(table.next_refresh(&job.key, job.ticket, start + 47 * hour).is_some());
    assert!(table.peek(&key, start + 47 * hour).is_ok());
    assert!(table.peek(&key, start + 48 * hour).is_err());
    table.sweep(start + 49 * hour);
    assert!(table.next_refresh(&job.key, job.ticket, start + 49 * hour).is_none());
}

#[tokio::test]
async fn a_large_datacenter_evicts_its_own_slices() {
    let bytes_max = 3 * empty_slice(&DatacenterName::new("dc2").unwrap()).bytes();
    let mut table = SliceTable::new(CatalogCacheConfig { bytes_max, ..CatalogCacheConfig::default() });
    let mut now = Instant::now();
    for (datacenter, service) in [("dc2", "a"), ("edge", "a"), ("edge", "b"), ("edge", "c")] {
        let datacenter = DatacenterName::new(datacenter).unwrap();
        let key = SliceKey::of_topic(&datacenter, &Topic::Service(FoldedName::new(service)), &Authority::Anonymous);
        insert(&mut table, key, &mut now);
    }
    assert_eq!(table.size(), (3, bytes_max));
    assert!(table.entries.keys().any(|key| key.datacenter.as_str() == "dc2"));
}

#[tokio::test]
async fn the_least_recently_used_entry_is_evicted() {
    let mut table = SliceTable::new(CatalogCacheConfig { entries_max: 3, ..CatalogCacheConfig::default() });
    let mut now = Instant::now();
    for name in ["a", "b", "c"] {
        insert(&mut table, service(name), &mut now);
    }
    assert!(table.peek(&service("a"), now + Duration::from_micros(1)).is_ok());
    insert(&mut table, service("d"), &mut now);
    assert_eq!(["a", "b", "c", "d"].map(|name| table.entries.contains_key(&service(name))), [true, false, true, true]);
}

#[tokio::test]
async fn a_refresh_that_a_reader_has_overtaken_is_discarded() {
    let mut table = SliceTable::new(CatalogCacheConfig::default());
    let key = service("web");
    let mut now = Instant::now();
    insert(&mut table, key.clone(), &mut now);
    let slow = job(&mut table, &key, now);
    insert(&mut table, key.clone(), &mut now);
    let newer = table.peek(&key, now).unwrap().parts.remove(0).state;

    table.update(&slow, empty_slice(&key.datacenter), now);
    table.invalidate(&slow);
    assert!(Arc::ptr_eq(&newer, &table.peek(&key, now).unwrap().parts[0].state));
    assert_eq!(table.followers, 1);
}
