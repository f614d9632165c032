//! A restricted datacenter can read only what is exported to it.

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use tribune_integration::Member;
use tribune_integration::agent::{Agent, READ_ALL, contains};
use tribune_integration::step::{hold, step, timing, wait};

use super::identity::restore;
use super::lab::{Lab, defaults, single};

const BILLING: &[&str] = &["10.1.0.1"];
const PAYROLL: &[&str] = &["10.1.0.2"];
/// The reason that a 403 must give.
const REASON: &str = "restricted";

/// Returns the configuration entry that exports one service.
pub(crate) fn exports(service: &str, consumer: &str) -> Value {
    let export = json!({"Name": service, "Consumers": [{"Peer": consumer}]});
    json!({"Kind": "exported-services", "Name": "default", "Services": [export]})
}

fn register_services(agent: &Agent) -> Result<()> {
    agent.register("billing", BILLING[0])?;
    agent.register("payroll", PAYROLL[0])
}

/// Checks that no read from a datacenter shows a service.
fn is_invisible(agent: &Agent, service: &str, datacenter: &str) -> Result<()> {
    let paths = ["health/service", "health/checks", "catalog/service"].map(|path| format!("{path}/{service}"));
    for path in paths.iter().map(String::as_str).chain(["catalog/services"]) {
        for mode in ["", "&cached"] {
            let body = agent.get(&format!("/v1/{path}?dc={datacenter}{mode}"))?.text();
            ensure!(!body.contains(service), "{path}{mode} shows {service}: {body}");
        }
    }
    let union = agent.get(&format!("/v1/health/service/{service}?dc=_all"))?.text();
    ensure!(!union.contains(&format!("\"{datacenter}\"")), "_all shows {service}: {union}");
    agent.denies_name(&format!("{service}.service.{datacenter}"))
}

/// Checks that other requests to a datacenter are forbidden.
fn is_forbidden(agent: &Agent, datacenter: &str) -> Result<()> {
    let reads = [
        "kv/key",
        "catalog/nodes",
        "health/state/any",
        "session/list",
        "snapshot",
        "query",
        "config/exported-services",
    ];
    let writes = ["kv/key", "session/create", "event/fire/deploy"];
    let mut requests = reads.map(|path| ("GET", path)).into_iter().chain(writes.map(|path| ("PUT", path)));
    requests.try_for_each(|(method, path)| agent.fails(method, &format!("/v1/{path}?dc={datacenter}"), 403, REASON))
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn a_restricted_datacenter_reads_only_exports_whatever_its_token() {
    const HEALTH: &str = "/v1/health/service/billing?dc=hub";
    let shop = Member::new("shop-1", 1, 1).configured(&json!({"federation": {"replicate_from": ["hub"]}}));
    let lab = Lab::start([Member::new("hub", 3, 0), shop, single("office")], &defaults());
    let [hub, shop, office] = lab.servers();
    let agents = lab.agents(1);
    step("register services", || register_services(&hub));

    let reader = step("create a reader", || hub.create_token("reader", READ_ALL));
    let outsider = step("create a token without rules", || hub.create_token("outsider", ""));
    wait("the shop caches everything", || agents.iter().try_for_each(|it| it.resolves("payroll.service.hub", PAYROLL)));
    step("an export needs operator:write", || {
        let response = hub.using(&reader).send("PUT", "/v1/config", &exports("*", "*"))?;
        ensure!(response.status == 403, "{} {}", response.status, response.text());
        Ok(())
    });
    step("export a service", || hub.ok("PUT", "/v1/config", &exports("billing", "shop-*")));

    step("restrict the shops", || hub.run("federation restrict shop-*"));
    for agent in &agents {
        wait("the management token does not help", || is_forbidden(agent, "hub"));
        wait("other services are invisible, in the cache too", || is_invisible(agent, "payroll", "hub"));
        wait("the export resolves", || agent.resolves("billing.service.hub", BILLING));
        wait("a reader sees it", || agent.using(&reader).finds(HEALTH, BILLING).map(drop));
        step("with its checks", || contains(&agent.get("/v1/health/checks/billing?dc=hub")?.text(), &["passing"]));
        wait("the token must allow the read too", || agent.using(&outsider).fails("GET", HEALTH, 403, "service:read"));
    }
    step("another datacenter is not restricted", || office.finds("/v1/health/service/payroll?dc=hub", PAYROLL));
    step("the API lists the export", || contains(&hub.get("/v1/exported-services")?.text(), &["billing", "shop-"]));
    step("so does the CLI", || contains(&hub.run("services exported-services")?, &["billing"]));
    let late = step("create another token", || hub.create_token("late", READ_ALL));
    wait("tokens are still replicated", || shop.accepts(&late));

    step("revoke the export", || hub.ok("PUT", "/v1/config", &exports("billing", "other")));
    let took =
        wait("cached copies go", || agents.iter().try_for_each(|agent| agent.denies_name("billing.service.hub")));
    timing("revocation of an export", took, "2 s");
    wait("it is invisible", || agents.iter().try_for_each(|agent| is_invisible(agent, "billing", "hub")));

    step("export everything", || hub.ok("PUT", "/v1/config", &exports("*", "shop-1")));
    wait("the wildcard exports other services", || shop.resolves("payroll.service.hub", PAYROLL));
    step("but not the servers", || shop.finds("/v1/health/service/consul?dc=hub", &[]));
    step("lift the restriction", || hub.run("federation unrestrict shop-*"));
    wait("the shop reads everything again", || shop.get("/v1/catalog/nodes?dc=hub").map(drop));
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn a_restricted_datacenter_gains_nothing_through_a_relay_and_is_never_one() {
    let bootstrap = json!({"config_entries": {"bootstrap": [exports("billing", "shop-*")]}});
    let lab =
        Lab::launch_with_pki([single("hub"), single("bank").configured(&bootstrap), single("shop-1")], &defaults());
    let [hub, bank, shop] = lab.servers();
    step("restrict the shops once", || hub.run("federation restrict shop-*"));
    wait("the bank follows", || bank.shows("shop-1", "Trust", "restricted"));
    step("register services", || register_services(&bank));
    step("the hub's own exports do not count", || hub.ok("PUT", "/v1/config", &exports("*", "shop-*")));
    wait("the bootstrapped export resolves", || shop.resolves("billing.service.bank", BILLING));
    step("without ACLs, everything else is forbidden", || is_forbidden(&shop, "bank"));

    step("cut the direct link", || lab.cut(1, 2));
    wait("the hub relays the export", || shop.finds("/v1/health/service/billing?dc=bank", BILLING).map(drop));
    wait("the state says so", || shop.shows("bank", "State", "relayed via hub"));
    wait("other services stay invisible", || is_invisible(&shop, "payroll", "bank"));
    step("other requests stay forbidden", || is_forbidden(&shop, "bank"));

    step("the shop removes the bank", || shop.run("federation remove bank"));
    hold("the hub does not believe it", 5, || hub.reaches("bank"));
    step("the shop admits it again", || shop.run("federation add bank"));
    step("leave only the path through the shop", || lab.heal().and_then(|()| lab.cut(0, 1)));
    let is_cut_off = || hub.fails("GET", "/v1/catalog/services?dc=bank", 500, "");
    wait("the hub loses the bank", is_cut_off);
    hold("the shop is never a relay", 10, is_cut_off);
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn a_restriction_survives_a_restore_and_a_restart() {
    let mut lab = Lab::start([single("hub"), single("bank"), single("shop-1")], &defaults());
    let [hub, bank, shop] = lab.servers();
    let snapshot = step("save a snapshot", || bank.get("/v1/snapshot")).body;
    step("restrict the shops", || hub.run("federation restrict shop-*"));
    wait("the bank records it", || contains(&bank.get("/v1/tribune/restrictions")?.text(), &["shop-*"]));
    step("the CLI shows it", || contains(&bank.run("federation")?, &["(restricted)"]));

    lab.kill(0);
    step("restore the older snapshot", || restore(&bank, "/v1/snapshot", snapshot));
    lab.restart(1, &defaults());
    wait("the bank still has it", || contains(&bank.get("/v1/tribune/restrictions")?.text(), &["shop-*"]));
    wait("and enforces it", || is_forbidden(&shop, "bank"));
}
