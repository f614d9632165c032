//! Tests that a client agent receives and keeps only what DNS needs.

use std::sync::Arc;

use tokio::time::sleep;
use tribune_core::lookup::{Lookup, LookupScope, LookupSubject, Resolver};
use tribune_core::{
    AgentCommand, Authority, Catalog, Check, CheckId, FoldedName, HealthStatus, InstanceId, ReadConsistency, State,
    Topic,
};
use tribune_rpc::VERIFY_INTERVAL;

use crate::change_stream::uplink;
use crate::mirror::{config, start, world};
use crate::world::{FakeStore, dc, registration};

/// The size of each text that DNS does not need.
const TEXT_BYTES: usize = 20_000;

/// Registers `verbose` on the node `n1`, with a node check and a service check.
fn register_verbose(store: &FakeStore, status: HealthStatus) {
    let AgentCommand::Register(mut registration) = registration("verbose", "n1") else { unreachable!() };
    let text = "x".repeat(TEXT_BYTES);
    let meta = [("filler", text.as_str()), ("tribune-priority", "7"), ("zone", "a")];
    registration.service.as_mut().unwrap().meta = meta.iter().map(|&(key, value)| (key.into(), value.into())).collect();
    for (id, service_id) in [("own", InstanceId::new("verbose").ok()), ("node", None)] {
        let check = Check::new(CheckId::new(id).unwrap(), text.as_str(), status);
        registration.checks.push(Check {
            service_id,
            output: text.as_str().into(),
            notes: text.as_str().into(),
            ..check
        });
    }
    store.apply(&AgentCommand::Register(registration).into());
}

#[track_caller]
fn assert_routes(state: &State, status: HealthStatus) {
    let instance = state.view(&Authority::Unrestricted).instances("verbose").next().unwrap();
    assert_eq!(instance.status(), status);
    assert_eq!(instance.zone(), Some("a"));
    assert_eq!(instance.service.value.meta.get("tribune-priority").unwrap(), "7");
}

#[tokio::test(start_paused = true)]
async fn check_output_and_metadata_take_no_room_in_the_cache() {
    let (world, hub) = world();
    let home = Arc::new(FakeStore::default());
    let shop = start(&world, config());
    let uplink = uplink(&world, &shop, &home);
    let catalog = uplink.catalog().for_dns();
    let caller = Authority::Anonymous;
    let service = FoldedName::new("verbose");
    let node = Topic::Node(FoldedName::new("n1"));

    for status in [HealthStatus::Passing, HealthStatus::Warning] {
        register_verbose(&home, status);
        register_verbose(&hub, status);
        sleep(2 * VERIFY_INTERVAL).await;
        for consistency in [ReadConsistency::Stale, ReadConsistency::Default] {
            assert_routes(&catalog.read(&Topic::Service(service.clone()), consistency, &caller).await.unwrap(), status);
        }
        for scope in [LookupScope::Default, LookupScope::of(&dc("hub"))] {
            let lookup = Lookup::new(LookupSubject::Service(service.clone()), scope);
            assert_routes(&catalog.resolve(&lookup, &caller).await.unwrap().parts[0].state, status);
        }
        assert!(catalog.read(&node, ReadConsistency::Stale, &caller).await.unwrap().view(&caller).node("n1").is_some());

        let (entries, bytes) = uplink.catalog_cache().size();
        assert!(entries == 4 && bytes < TEXT_BYTES, "{entries} entries have {bytes} bytes");
    }

    let for_alias = uplink.catalog().read(&node, ReadConsistency::Default, &caller).await.unwrap();
    let outputs = for_alias.view(&caller).checks().map(|it| it.check.value.output.len());
    assert_eq!(outputs.collect::<Vec<_>>(), [TEXT_BYTES; 2], "an alias check quotes the output");
}
