//! Which token discovers what in another datacenter, with the tokens that `init` and `join` create.

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use tribune_integration::Member;
use tribune_integration::agent::{Agent, READ_ALL, READ_MODES, Token, node_addresses};
use tribune_integration::step::{hold, step, timing, wait};

use super::exports::exports;
use super::lab::{Lab, single, with_client};
use super::replicas::readers;

pub(crate) const WEB: &str = "10.1.0.1";
const PAYROLL: &str = "10.1.0.2";
/// A secret that belongs to no token.
pub(crate) const UNKNOWN: &str = "5a7a0c1e-8b0c-4f0e-9d2e-0d4c3b2a1fff";

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn lagging_acls_hold_back_only_the_affected_tokens() {
    const OLD: &str = "10.3.0.1";
    const NEW: &str = "10.3.0.2";
    const SECRET: &str = "10.3.0.3";
    const HEALTH: &str = "/v1/health/service/web?dc=dc3";
    let lab = Lab::invite([single("dc1"), with_client("dc2"), single("dc3")]);
    let [dc1, dc2, dc3] = lab.operators();
    let agents = lab.managed_agents(1);
    let [kept, revoked, narrowed] =
        ["kept", "revoked", "narrowed"].map(|name| step("create a token", || dc1.create_token(name, READ_ALL)));
    let narrowed_local = create_local_token(&dc2, "narrowed");
    step("register", || dc3.register("web", OLD));
    step("create a query", || dc2.create_query("web", &json!({"Datacenters": ["dc3"]})));
    for agent in &agents {
        wait("the instance is cached", || agent.resolves("web.query", &[OLD]));
        for token in [&kept, &revoked, &narrowed] {
            wait("every global token reads it", || agent.using(token).finds_in_all_modes(HEALTH, &[OLD]));
        }
    }

    step("cut dc2 off from the primary", || lab.cut(0, 1));
    let late = step("create a global token", || dc1.create_token("late", ""));
    wait("dc3 is ahead of dc2", || dc3.accepts(&late));
    step("replace the instance", || dc3.register("web", NEW).and_then(|()| dc3.deregister("web", OLD)));
    for agent in &agents {
        wait("DNS follows dc3", || agent.resolves("web.service.dc3", &[NEW]));
        wait("failover follows dc3", || agent.resolves("web.query", &[NEW]));
        wait("over HTTP too", || agent.finds("/v1/query/web/execute", &[NEW]).map(drop));
        wait("a local token follows dc3", || agent.using(&narrowed_local).finds_in_all_modes(HEALTH, &[NEW]));
    }

    step("narrow a policy", || {
        let policy = dc1.get("/v1/acl/policy/name/narrowed")?.json()?;
        let target = format!("/v1/acl/policy/{}", policy["ID"].as_str().unwrap());
        dc1.ok("PUT", &target, &json!({"Name": "narrowed", "Rules": r#"node_prefix "" { policy = "read" }"#}))
    });
    step("revoke a token", || dc1.ok("DELETE", &revoked.path, &Value::Null));
    wait("dc3 has both changes", || dc3.rejects(&revoked));
    step("replace the instance again", || dc3.register("web", SECRET).and_then(|()| dc3.deregister("web", NEW)));
    for agent in &agents {
        wait("an unaffected global token follows", || agent.using(&kept).finds_in_all_modes(HEALTH, &[SECRET]));
        wait("so does the site's management token", || agent.finds_in_all_modes(HEALTH, &[SECRET]));
        wait("and DNS", || agent.resolves("web.service.dc3", &[SECRET]));
        for token in [&revoked, &narrowed] {
            for mode in READ_MODES {
                step("an affected token reads nothing new", || {
                    hides(&agent.using(token), &format!("{HEALTH}{mode}"), SECRET)
                });
            }
            step("nor after a failover", || hides(&agent.using(token), "/v1/query/web/execute", SECRET));
        }
        step("the copy applies the narrowed policy to local tokens", || {
            hides(&agent.using(&narrowed_local), &format!("{HEALTH}&cached"), SECRET)
        });
    }
}

/// Checks that a read of a service names the missing permission in every mode.
pub(crate) fn is_denied(agent: &Agent, target: &str) -> Result<()> {
    for mode in READ_MODES {
        agent.fails("GET", &format!("{target}{mode}"), 403, "lacks permission 'service:read'")?;
    }
    Ok(())
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn a_local_token_of_a_restricted_site_reads_the_exports() {
    let lab = Lab::invite([single("hq"), Member { is_restricted: true, ..with_client("shop") }]);
    let [hq] = lab.operators();
    register_services(&hq);
    step("export one service", || hq.ok("PUT", "/v1/config", &exports("web", "shop")));

    for agent in &lab.managed_agents(1) {
        wait("the export resolves", || agent.resolves("web.service.hq", &[WEB]));
        for source in ["peer=hq", "dc=hq"] {
            let health = |service: &str| format!("/v1/health/service/{service}?{source}");
            wait("the site's management token finds the export", || agent.finds_in_all_modes(&health("web"), &[WEB]));
            wait("but no other service", || agent.finds_in_all_modes(&health("payroll"), &[]));
            step("an unknown token is refused", || agent.with_secret(UNKNOWN).fails("GET", &health("web"), 403, ""));
        }
        wait("the other service has no name", || agent.denies_name("payroll.service.hq"));
        step("nodes are forbidden", || agent.fails("GET", "/v1/catalog/nodes?dc=hq", 403, "restricted"));
    }
    for anonymous in lab.agents(1) {
        step("the site's ACLs apply", || is_denied(&anonymous, "/v1/health/service/web?peer=hq"));
    }
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn a_prepared_query_of_another_site_resolves() {
    let lab = Lab::invite([with_client("dc1"), with_client("dc2")]);
    let [dc1, dc2] = lab.operators();
    step("register", || dc1.register("web", WEB));
    step("create a query", || dc1.create_query("web", &json!({})));
    step("create one that fails over", || dc2.create_query("web", &json!({"Datacenters": ["dc1"]})));

    for (reader, owner) in [(1, "dc1"), (0, "dc2")] {
        for agent in &lab.managed_agents(reader) {
            wait("the remote query resolves", || agent.resolves(&format!("web.query.{owner}"), &[WEB]));
            step("HTTP agrees", || agent.finds(&format!("/v1/query/web/execute?dc={owner}"), &[WEB]));
            step("a missing query is NXDOMAIN", || agent.denies_name(&format!("missing.query.{owner}")));
        }
    }
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn waiting_blocking_queries_follow_a_restriction() {
    let lab = Lab::invite([single("hq"), with_client("shop")]);
    let [hq] = lab.operators();
    register_services(&hq);

    // The global management token, and then the local one.
    for secret in [lab.management_token(0), lab.management_token(1)] {
        let mut services = Vec::new();
        let mut node_lists = Vec::new();
        for agent in lab.agents(1) {
            for mode in READ_MODES {
                services.push(readers::watch(agent.http, &format!("/v1/health/service/web?dc=hq{mode}"), &secret));
            }
            node_lists.push(readers::watch(agent.http, "/v1/catalog/nodes?dc=hq", &secret));
        }
        let watchers_have = |instances: &[&str], node_status: u16| -> Result<()> {
            for (number, latest) in services.iter().enumerate() {
                let response = latest()?;
                ensure!(
                    response.status == 200 && node_addresses(&response)? == instances,
                    "{number}: {}",
                    response.text()
                );
            }
            for latest in &node_lists {
                let response = latest()?;
                ensure!(response.status == node_status, "nodes: {} {}", response.status, response.text());
            }
            Ok(())
        };
        let are_trusted = || watchers_have(&[WEB], 200);
        let are_restricted = || watchers_have(&[], 403);

        wait("the watchers have the instance", are_trusted);
        hold("they wait", 1, are_trusted);
        step("restrict the shop", || hq.run("federation restrict shop"));
        timing("restriction of blocking queries", wait("the watchers follow the restriction", are_restricted), "2 s");
        hold("they wait again", 1, are_restricted);
        step("lift the restriction", || hq.run("federation unrestrict shop"));
        timing("end of a restriction of blocking queries", wait("the watchers follow its end", are_trusted), "2 s");
    }
}

pub(crate) fn register_services(agent: &Agent) {
    step("register services", || agent.register("web", WEB).and_then(|()| agent.register("payroll", PAYROLL)));
}

pub(crate) fn create_local_token(agent: &Agent, policy: &str) -> Token {
    wait("the policy is replicated", || agent.get(&format!("/v1/acl/policy/name/{policy}")).map(drop));
    let token = json!({"Local": true, "Policies": [{"Name": policy}]});
    step("create a local token", || Token::created(&agent.ok("PUT", "/v1/acl/token", &token)?.json()?))
}

/// Checks that a read fails or omits an address.
fn hides(agent: &Agent, target: &str, address: &str) -> Result<()> {
    let body = agent.send("GET", target, &Value::Null)?.text();
    ensure!(!body.contains(address), "{agent:?}: {target} returned {body}");
    Ok(())
}
