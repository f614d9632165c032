//! Scripted runs in which a restriction spreads while its subject resists it. ACLs are disabled.

use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;
use tokio::time::sleep;
use tribune_core::federation::{DatacenterTrust, FederationChange};
use tribune_federation::WanTopology as _;
use tribune_rpc::forward::error::text_response;

use crate::sim::chaos::{cut_all, isolate, repair_all};
use crate::sim::network::Serve;
use crate::sim::scenarios::{add_all, check};
use crate::sim::world::World;

const HUB: usize = 0;
const THIRD: usize = 1;
const EDGE: usize = 2;
const SPREAD_MAX: Duration = Duration::from_secs(2);
/// Longer than any heartbeat or backoff.
const SETTLING_TIME: Duration = Duration::from_secs(600);

fn build(world: &mut World) {
    add_all(world, &[2, 2, 1]);
}

fn decide(world: &World, at: usize, subject: usize, is_restricted: bool) {
    let pattern = world.sites[subject].name.as_str().into();
    world.sites[at].record(FederationChange::Restrict { pattern, is_restricted });
}

fn all_judge(world: &World, at: &[usize], subject: usize, trust: DatacenterTrust) -> bool {
    world.gateways(at).iter().all(|gateway| gateway.links.trust(&world.sites[subject].name) == trust)
}

#[test]
fn restriction_reaches_every_datacenter_and_cannot_be_lifted_by_its_subject() {
    check(build, async |world| {
        world.federate(&[HUB, THIRD, EDGE]).await;
        let is_restricted = async || all_judge(world, &[HUB, THIRD], EDGE, DatacenterTrust::Restricted);
        world.sites[THIRD].set_leaderless(true);
        decide(world, HUB, EDGE, true);
        world.within(SPREAD_MAX, "restriction without a leader", &is_restricted).await;
        world.sites[THIRD].set_leaderless(false);
        sleep(SETTLING_TIME).await;

        decide(world, EDGE, EDGE, false);
        decide(world, EDGE, HUB, true);
        world.sites[EDGE].record(FederationChange::Remove(world.sites[HUB].name.clone()));
        sleep(SETTLING_TIME).await;
        assert!(is_restricted().await);
        assert!(all_judge(world, &[THIRD], HUB, DatacenterTrust::Trusted));
        assert!(world.can_read(&world.gateways(&[THIRD])[0], HUB).await);

        isolate(world, THIRD);
        world.kill_site(THIRD);
        world.start_sites(&[THIRD]);
        assert!(is_restricted().await);
    });
}

#[test]
fn a_restriction_is_not_lifted_through_a_datacenter_that_has_not_heard_of_it() {
    check(build, async |world| {
        world.federate(&[HUB, THIRD, EDGE]).await;
        cut_all(world, &world.addresses(HUB), &world.addresses(THIRD), false);
        decide(world, EDGE, EDGE, true);
        decide(world, EDGE, EDGE, false);
        decide(world, HUB, EDGE, true);
        sleep(SETTLING_TIME).await;
        repair_all(world);
        sleep(SETTLING_TIME).await;
        assert!(all_judge(world, &[HUB, THIRD], EDGE, DatacenterTrust::Restricted));

        decide(world, THIRD, EDGE, false);
        world
            .within(SPREAD_MAX, "lifting", async || all_judge(world, &[HUB, THIRD], EDGE, DatacenterTrust::Trusted))
            .await;
    });
}

#[test]
fn a_large_link_response_of_a_restricted_datacenter_is_not_read() {
    check(build, async |world| {
        world.federate(&[HUB, EDGE]).await;
        let flood: Serve =
            Arc::new(|_| Box::pin(async { text_response(StatusCode::FORBIDDEN, "flood".repeat(1 << 20)) }));
        let address = world.addresses(EDGE)[0];
        world.network.connect(address, &world.sites[EDGE].name, flood);
        let hub = &world.gateways(&[HUB])[0];
        let has_read = || hub.links.status().datacenters.iter().any(|it| it.reason.contains("flood"));
        world.within(SETTLING_TIME, "reading a trusted peer", async || has_read()).await;
        decide(world, HUB, EDGE, true);
        world.within(SETTLING_TIME, "refusing a restricted one", async || !has_read()).await;
    });
}

#[test]
fn a_restricted_datacenter_cannot_claim_a_join_address() {
    check(build, async |world| {
        world.federate(&[HUB, EDGE]).await;
        let hub = &world.gateways(&[HUB])[0];
        let address = world.addresses(EDGE)[0];
        assert_eq!(hub.links.datacenter_at(address), Some(world.sites[EDGE].name.clone()));
        decide(world, HUB, EDGE, true);
        world.within(SPREAD_MAX, "ignoring its addresses", async || hub.links.datacenter_at(address).is_none()).await;
    });
}
