//! Scripted runs with ACLs, in which only the primary decides about other datacenters.

use std::time::Duration;

use tokio::time::sleep;
use tribune_core::acl::{AclChange, DatacenterAdmission};
use tribune_core::federation::{ClusterId, DatacenterTrust, FederationChange, Promotion};
use tribune_core::{Command, Timestamp};
use tribune_federation::WanTopology as _;

use crate::sim::scenarios::{add_all, check};
use crate::sim::world::{RECOVERY_MAX, World};

const PRIMARY: usize = 0;
const WITNESS: usize = 1;
const SUBJECT: usize = 2;
const OTHER: usize = 3;
const ALL: &[usize] = &[PRIMARY, WITNESS, SUBJECT, OTHER];
/// A cluster with the name of the primary and an empty log.
const REBUILT: usize = 4;
const FOREVER: Timestamp = Timestamp(u64::MAX);

/// Adds datacenters that have all admitted each other.
fn build(world: &mut World) {
    add_all(world, &[1, 2, 1, 1]);
    let address = world.addresses(PRIMARY)[0];
    world.add(PRIMARY, 1)[0].address = address;
    let primary = world.sites[PRIMARY].name.clone();
    for plan in &mut world.plans {
        plan.acl_primary = Some(primary.clone());
    }
    for site in &world.sites {
        for admitted in &world.sites {
            let admission = DatacenterAdmission::new(admitted.name.clone(), None);
            site.record(Command::Acl(Box::new(AclChange::Admit { primary: primary.clone(), admission })));
        }
    }
}

fn restrict(world: &World, at: usize, subject: usize, is_restricted: bool) {
    let pattern = world.sites[subject].name.as_str().into();
    world.sites[at].record(FederationChange::Restrict { pattern, is_restricted });
}

async fn expect_trust(world: &World, subject: usize, trust: DatacenterTrust) {
    let name = &world.sites[subject].name;
    let gateways = world.gateways(&[WITNESS]);
    let all_agree = async || gateways.iter().all(|gateway| gateway.links.trust(name) == trust);
    world.within(RECOVERY_MAX, "trust", all_agree).await;
}

#[test]
fn a_trusted_secondary_changes_nothing_about_another_datacenter() {
    check(build, async |world| {
        world.federate(ALL).await;
        sleep(Duration::from_secs(5)).await;
        expect_trust(world, OTHER, DatacenterTrust::Trusted).await;
        let name = &world.sites[SUBJECT].name;
        let honest = world.gateways(&[PRIMARY, WITNESS]);
        let views = || {
            let mut views = Vec::new();
            for gateway in &honest {
                let mut entry = gateway.links.entry(name).unwrap();
                // The subject raises these to refute the forgery.
                entry.servers.values_mut().for_each(|server| server.version = 0);
                views.push((entry, gateway.links.trust(name)));
            }
            views
        };
        let before = views();

        let mut moved = world.gateways(&[OTHER])[0].links.entry(name).unwrap();
        for server in moved.servers.values_mut() {
            server.version = u64::MAX;
            server.address = world.addresses(OTHER)[0];
        }
        let mut replaced = moved.clone();
        replaced.epoch += 1;
        replaced.cluster = Some(ClusterId("impostor".into()));
        for attack in [
            FederationChange::Drain { datacenter: name.clone(), is_drained: true },
            FederationChange::Merge(vec![moved]),
            FederationChange::Merge(vec![replaced]),
            FederationChange::Admit { datacenter: name.clone(), until: FOREVER },
            FederationChange::Restrict { pattern: name.as_str().into(), is_restricted: true },
            FederationChange::Remove(name.clone()),
        ] {
            world.sites[OTHER].record(attack.clone());
            sleep(Duration::from_secs(5)).await;
            assert_eq!(views(), before, "{attack:?}");
        }
    });
}

#[test]
fn earlier_decisions_of_a_new_primary_apply_once_it_is_followed() {
    check(build, async |world| {
        world.federate(ALL).await;
        let promotion = Promotion { generation: 1, datacenter: world.sites[OTHER].name.clone() };
        world.sites[OTHER].record(FederationChange::Promote(promotion.clone()));
        restrict(world, OTHER, SUBJECT, true);
        sleep(Duration::from_secs(5)).await;
        expect_trust(world, SUBJECT, DatacenterTrust::Trusted).await;

        world.sites[WITNESS].record(FederationChange::Promote(promotion));
        expect_trust(world, SUBJECT, DatacenterTrust::Restricted).await;

        // The former primary is still running, and no longer counts.
        restrict(world, PRIMARY, SUBJECT, true);
        restrict(world, PRIMARY, SUBJECT, false);
        sleep(Duration::from_secs(5)).await;
        expect_trust(world, SUBJECT, DatacenterTrust::Restricted).await;
    });
}

#[test]
fn a_rebuilt_primary_lifts_restrictions_only_once_its_acls_are_adopted() {
    check(build, async |world| {
        let set_origin = |site: usize, origin: &str| {
            world.sites[site].record(FederationChange::SetAclOrigin(ClusterId(origin.into())));
        };
        set_origin(PRIMARY, "old");
        set_origin(WITNESS, "old");
        set_origin(REBUILT, "new");
        world.federate(ALL).await;
        // The lifting has a higher version than the new primary's restriction will.
        restrict(world, PRIMARY, OTHER, true);
        restrict(world, PRIMARY, OTHER, false);
        restrict(world, PRIMARY, SUBJECT, true);
        expect_trust(world, SUBJECT, DatacenterTrust::Restricted).await;

        world.kill_site(PRIMARY);
        world.start_sites(&[REBUILT]);
        let datacenter = world.sites[PRIMARY].name.clone();
        world.sites[WITNESS].record(FederationChange::Admit { datacenter, until: FOREVER });
        restrict(world, REBUILT, OTHER, true);
        expect_trust(world, OTHER, DatacenterTrust::Restricted).await;
        expect_trust(world, SUBJECT, DatacenterTrust::Restricted).await;

        set_origin(WITNESS, "new");
        expect_trust(world, SUBJECT, DatacenterTrust::Trusted).await;
        expect_trust(world, OTHER, DatacenterTrust::Restricted).await;
    });
}
