//! A server that restarts never reports the services of another datacenter as absent.

use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::json;
use tribune_integration::Member;
use tribune_integration::agent::{Agent, UNREACHABLE};
use tribune_integration::step::{step, wait};

use super::lab::{Lab, defaults, single};

const RESTARTS: usize = 10;
const READ_INTERVAL: Duration = Duration::from_millis(10);
const ADDRESS: &str = "10.1.0.1";
const NAMES: [&str; 4] = ["web.service.hub", "web.service._all", "web.service.all.sg", "web.query"];
/// Reads, each with a text that a complete response contains.
const READS: [(&str, &str); 8] = [
    ("/v1/health/service/web?dc=_all", ADDRESS),
    ("/v1/health/service/web?dc=_all&stale", ADDRESS),
    ("/v1/health/service/web?dc=hub&cached", ADDRESS),
    ("/v1/health/service/web?sg=all&stale", ADDRESS),
    ("/v1/query/web/execute", ADDRESS),
    ("/v1/catalog/services?dc=_all", "web"),
    ("/v1/catalog/datacenters", "hub"),
    ("/v1/tribune/services/web/datacenters", "hub"),
];

/// Checks that a read fails, is marked as incomplete, or contains the text.
fn is_never_absent(agent: &Agent, target: &str, text: &str) -> Result<()> {
    let Ok(response) = agent.get(target) else { return Ok(()) };
    ensure!(response.text().contains(text) || response.header(UNREACHABLE).is_some(), "{}", response.text());
    Ok(())
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn a_restarting_site_never_denies_a_service_of_the_hub() {
    let mut lab = Lab::start([single("hub"), Member::new("site", 1, 1)], &defaults());
    let [hub, site] = lab.servers();
    let agents = lab.agents(1);
    let group = json!({"Kind": "sameness-group", "Name": "all", "Members": [{"Peer": "*"}]});
    step("register a service", || hub.register("web", ADDRESS));
    step("create a group", || site.ok("PUT", "/v1/config", &group));
    step("create a query", || site.create_query("web", &json!({"NearestN": 1})));
    let is_served = || agents.iter().try_for_each(|agent| agent.finds(READS[0].0, &[ADDRESS]).map(drop));
    wait("the service is found", is_served);

    std::thread::scope(|scope| {
        // Dropping the senders stops the readers, also after a panic.
        let mut senders = Vec::new();
        for (agent, reader) in agents.iter().flat_map(|agent| (0..=READS.len()).map(move |reader| (agent, reader))) {
            let (sender, running) = channel::<()>();
            senders.push(sender);
            scope.spawn(move || {
                while running.recv_timeout(READ_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                    match READS.get(reader) {
                        Some((target, text)) => step(target, || is_never_absent(agent, target, text)),
                        None => NAMES.iter().for_each(|name| assert!(agent.denies_name(name).is_err(), "{name}")),
                    }
                }
            });
        }
        for _ in 0..RESTARTS {
            step("kill the server", || lab.dc_mut(1).kill(0));
            step("restart it", || lab.dc_mut(1).restart(0));
            wait("the service is found again", is_served);
        }
    });
}
