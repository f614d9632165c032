//! Tests that a traffic rule, and its removal, reach client agents and other datacenters.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;
use tribune_core::config_entry::{ConfigChange, ConfigContent, ConfigEntry, ConfigKind};
use tribune_core::federation::{DatacenterTrust, RemoteCatalogs};
use tribune_core::lookup::{Lookup, LookupScope, LookupSubject, Resolver};
use tribune_core::traffic::{TagShare, TrafficRule};
use tribune_core::{Authority, Catalog, Command, FoldedName, ReadConsistency, State, Topic};
use tribune_federation::MirrorConfig;

use crate::change_stream::{CHANGE_BYTES_MAX, register_large, uplink};
use crate::mirror::{MemoryMirrorStore, RunningMirror, config, partition, start, world};
use crate::restriction::export;
use crate::world::{FakeStore, dc};

const SECOND: Duration = Duration::from_secs(1);

/// A new rule, a change, a removal and another rule, each as the share of the only tag.
const STEPS: [Option<u16>; 4] = [Some(1), Some(2), None, Some(3)];

fn set_share(store: &FakeStore, service: &str, share: Option<u16>) {
    let change = match share {
        Some(share) => {
            let rule = TrafficRule { shares: vec![TagShare { tag: "blue".into(), share }] };
            let content = ConfigContent::ServiceTraffic(rule);
            let entry = ConfigEntry { name: service.into(), meta: Default::default(), content };
            ConfigChange::Put { entry, expected: None }
        }
        None => {
            ConfigChange::Delete { kind: ConfigKind::ServiceTraffic, name: FoldedName::new(service), expected: None }
        }
    };
    assert!(store.apply(&Command::Config(Box::new(change))).is_change());
}

fn share_in(state: &State, service: &str) -> Option<u16> {
    Some(state.traffic_rule(service)?.shares[0].share)
}

async fn mirrored_share(shop: &RunningMirror, service: &str) -> Option<u16> {
    let found = shop.mirror.read_service(&dc("hub"), &FoldedName::new(service), &Authority::anonymous()).await;
    share_in(&found.unwrap().state, service)
}

#[tokio::test(start_paused = true)]
async fn a_client_agent_follows_a_rule_of_its_own_datacenter() {
    let (world, _) = world();
    let home = Arc::new(FakeStore::default());
    home.register("web", "n1");
    let shop = start(&world, config());
    let uplink = uplink(&world, &shop, &home);
    let catalog = uplink.catalog().for_dns();
    let topic = Topic::Service(FoldedName::new("web"));
    catalog.read(&topic, ReadConsistency::Stale, &Authority::Anonymous).await.unwrap();
    for share in STEPS {
        sleep(5 * SECOND).await;
        set_share(&home, "web", share);
        sleep(SECOND / 2).await;
        assert_eq!(share_in(&Catalog::cached(&catalog, &topic, &Authority::Anonymous).unwrap(), "web"), share);
    }
}

#[tokio::test(start_paused = true)]
async fn a_rule_reaches_an_agent_of_another_datacenter_without_the_instances() {
    for is_restricted in [false, true] {
        let (world, hub) = world();
        register_large(&hub, 500, 500, 0);
        // Pages from a datacenter that is not trusted are not compressed.
        world.topology("shop-1").set_trust("hub", DatacenterTrust::NotAdded);
        if is_restricted {
            world.topology("hub").restrict("shop-1");
            export(&hub, &["large"]);
        }
        let shop = start(&world, config());
        let agent = uplink(&world, &shop, &Arc::default()).catalog();
        let lookup = Lookup::new(LookupSubject::Service(FoldedName::new("large")), LookupScope::of(&dc("hub")));
        let share_at_agent =
            async || share_in(&agent.resolve(&lookup, &Authority::Anonymous).await.unwrap().parts[0].state, "large");
        assert_eq!(share_at_agent().await, None);
        for share in STEPS {
            sleep(5 * SECOND).await;
            world.take_response_bytes();
            set_share(&hub, "large", share);
            sleep(SECOND / 2).await;
            assert_eq!(share_at_agent().await, share);
            assert!(world.take_response_bytes() < CHANGE_BYTES_MAX);
        }

        set_share(&hub, "db", Some(1));
        sleep(SECOND).await;
        assert_eq!(mirrored_share(&shop, "db").await.is_none(), is_restricted, "it is not exported");
    }
}

#[tokio::test(start_paused = true)]
async fn the_saved_copy_has_the_last_rule() {
    for last in [Some(2), None] {
        let (world, hub) = world();
        let store = Arc::new(MemoryMirrorStore::default());
        let config = || MirrorConfig { store: Some(store.clone()), ..config() };
        let shop = start(&world, config());
        assert_eq!(mirrored_share(&shop, "web").await, None);
        for share in [Some(1), last] {
            set_share(&hub, "web", share);
            sleep(10 * SECOND).await;
        }
        drop(shop);

        partition(&world);
        assert_eq!(mirrored_share(&start(&world, config()), "web").await, last);
    }
}
