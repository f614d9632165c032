//! While a lost primary is being recovered, no site reports the running services of another as absent.

use anyhow::{Result, ensure};
use serde_json::Value;
use tribune_integration::agent::{Agent, NO_SERVER, READ_MODES, UNREACHABLE, has_header, node_addresses};
use tribune_integration::step::{hold, step, wait};

use super::lab::{Lab, with_client};

/// The name of each datacenter, and the address of its instance of `web`.
const SITES: [(&str, &str); 2] = [("dc1", "10.1.0.1"), ("dc2", "10.2.0.1")];

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn acls_of_different_origin_never_make_a_service_absent() {
    let mut lab = start();
    step("start again with an empty primary", || lab.rebuild(0, None));
    let [dc1, dc2] = lab.operators();
    step("its instance registers again", || dc1.register("web", SITES[0].1));
    step("invite dc2 again", || lab.invite_again(1));
    wait("the new cluster may take over the name", || dc2.run("federation add dc1").map(drop));
    wait("dc2 reaches the primary", || dc2.shows("dc1", "State", "direct"));
    wait("the primary reaches dc2", || dc1.shows("dc2", "State", "direct"));
    wait("the origins differ", || dc2.reports(&["-replace-acls"]));

    hold("the other site's service is found or unknown", 5, || check_remote_reads(&lab, is_not_absent));
    step("complete the recovery", || dc2.run("federation add -replace-acls dc1"));
    wait("the services resolve again", || check_remote_reads(&lab, resolves));
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn a_primary_rebuilt_from_its_snapshot_lists_the_sites_as_unreachable() {
    let mut lab = start();
    let [dc1] = lab.operators();
    let snapshot = step("save a snapshot", || dc1.get("/v1/snapshot")).body;
    step("rebuild the primary", || lab.rebuild(0, Some(snapshot.as_slice())));

    for agent in &lab.managed_agents(0) {
        wait("a lookup in dc2 is SERVFAIL", || agent.cannot_resolve("web.service.dc2"));
        step("dc2 is listed", || agent.lists(&["dc1", "dc2"]));
        wait("status reports it", || agent.reports(&["dc2", "unreachable"]));
        step("a read fails as unreachable", || agent.fails("GET", "/v1/health/service/web?dc=dc2", 500, NO_SERVER));
        wait("the union is marked", || {
            has_header(&agent.get("/v1/health/service/web?dc=_all")?, UNREACHABLE, Some("dc2"))
        });
        step("an unknown datacenter is still NXDOMAIN", || agent.denies_name("web.service.dc9"));
    }
    step("no read reports a service as absent", || check_remote_reads(&lab, is_not_absent));

    step("invite dc2 again", || lab.invite_again(1));
    wait("the services resolve again", || check_remote_reads(&lab, resolves));
}

fn start() -> Lab {
    let lab = Lab::invite(SITES.map(|(name, _)| with_client(name)));
    for (operator, (_, address)) in lab.operators::<2>().iter().zip(SITES) {
        step("register", || operator.register("web", address));
    }
    wait("the sites discover each other", || check_remote_reads(&lab, resolves));
    lab
}

/// Calls `check` for every agent, with the name and the instance of the other datacenter.
fn check_remote_reads(lab: &Lab, check: fn(&Agent, &str, &str) -> Result<()>) -> Result<()> {
    for (source, (datacenter, address)) in SITES.into_iter().enumerate() {
        for agent in &lab.managed_agents(1 - source) {
            check(agent, datacenter, address)?;
        }
    }
    Ok(())
}

fn resolves(agent: &Agent, datacenter: &str, address: &str) -> Result<()> {
    agent.resolves(&format!("web.service.{datacenter}"), &[address])
}

fn is_not_absent(agent: &Agent, datacenter: &str, address: &str) -> Result<()> {
    agent.resolves_or_fails(&format!("web.service.{datacenter}"), &[address])?;
    for mode in READ_MODES {
        let target = format!("/v1/health/service/web?dc={datacenter}{mode}");
        let response = agent.send("GET", &target, &Value::Null)?;
        let is_error = response.status == 403 || response.status >= 500;
        ensure!(is_error || node_addresses(&response)? == [address], "{agent:?}: {target}: {}", response.text());
    }
    Ok(())
}
