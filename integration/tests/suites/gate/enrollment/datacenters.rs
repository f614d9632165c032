//! Datacenters that federate by invitation, and the access that each kind gets.

use anyhow::{Result, ensure};
use serde_json::json;
use tribune_api::invitation::InvitationCode;
use tribune_integration::agent::{READ_ALL, contains};
use tribune_integration::machine::{CA_FILE, Machine};
use tribune_integration::step::{step, wait};
use tribune_integration::{CertificateAuthority, Host, Program};
use tribune_net::ca::CertificateHolder;

use crate::fixtures::tls_client::{sign, wan_accepts};

#[test]
#[ignore = "slow; run .ci/run"]
fn invited_datacenters_discover_each_other_without_a_global_secret() {
    let mut dc1 = Machine::new("dc1-1").initialized();
    let global = step("create a global token", || dc1.operator().create_token("reader", READ_ALL));
    let dc2 = Machine::new("dc2-1").federated(&dc1.invite("-datacenter=dc2"));
    let dc3 = Machine::new("dc3-1").federated(&dc1.invite("-datacenter=dc3"));
    let client = Machine::new("dc2-client").joined(&dc2.invite("-client"));
    assert_ne!(dc2.read(CA_FILE), dc1.read(CA_FILE));
    step("register in dc1", || dc1.operator().register("web", "10.1.0.1"));
    step("register in dc3", || dc3.operator().register("web", "10.3.0.1"));

    for name in ["web.service.dc1", "web.service.dc3"] {
        wait("a client agent has remote SRV records", || has_one_srv_record(&client, name));
    }
    let query = json!({"Datacenters": ["dc3"]});
    step("create a failover query", || dc2.operator().create_query("web", &query));
    wait("it fails over", || client.agent().resolves("web.query", &["10.3.0.1"]));

    wait("policies are replicated", || dc2.operator().get("/v1/acl/policy/name/reader").map(drop));
    assert!(dc1.stores(&global.secret));
    for secret in [dc1.management_token(), global.secret.clone(), dc1.signing_key_line(), dc3.signing_key_line()] {
        assert!(!dc2.stores(&secret) && !client.stores(&secret));
    }
    assert!(!dc1.stores(&dc2.signing_key_line()) && !dc1.stores(&dc2.management_token()));
    step("the site's management token is local", || has_no_access_to_the_primary(&dc2, &dc1));

    let reader = client.with_token(&global.secret);
    wait("the secondaries are linked", || dc2.operator().shows("dc3", "State", "direct"));
    dc1.kill();
    step("register without the primary", || dc3.operator().register("api", "10.3.0.2"));
    wait("dc2 reads dc3", || reader.finds("/v1/health/service/api?dc=dc3", &["10.3.0.2"]).map(drop));
    wait("dc3 reads dc2", || dc3.with_token(&global.secret).reaches("dc2"));
}

#[test]
#[ignore = "slow; run .ci/run"]
fn an_invitation_omits_the_former_wan_address_of_a_server() {
    // Nothing listens there, so the servers miss each other's announcements, as they can behind a load balancer.
    let behind_load_balancer = json!({"advertise_addr_wan": Host::loopback().address});
    let first = Machine::new("dc1-1").configured(&behind_load_balancer).initialized();
    let mut second = Machine::new("dc1-2").joined(&first.invite("-server"));
    let former = second.wan().to_string();
    let invited_to = || InvitationCode::parse(&first.invite("-datacenter=dc2")).unwrap().addresses;
    let wan_members = || first.run("members -wan");
    wait("the first server knows the second", || contains(&wan_members()?, &[&former]));
    assert!(invited_to().contains(&former));

    second.kill();
    let mut second = second.configured(&behind_load_balancer);
    second.start();
    wait("gossip has the new address", || {
        let members = first.operator().get("/v1/agent/members")?.text();
        ensure!(!members.contains(&former), "{members}");
        Ok(())
    });
    let addresses = invited_to();
    assert!(!addresses.contains(&former), "{addresses:?}");
}

#[test]
#[ignore = "slow; run .ci/run"]
fn a_datacenter_invited_as_restricted_sees_only_exports_and_manages_itself() {
    let hub = Machine::new("hub-1").initialized();
    let operator = hub.operator();
    let global = step("create a global token", || operator.create_token("reader", READ_ALL));
    step("register", || operator.register("billing", "10.1.0.1"));
    step("register", || operator.register("payroll", "10.1.0.2"));
    let export = json!({"Name": "billing", "Consumers": [{"Peer": "shop"}]});
    let exports = json!({"Kind": "exported-services", "Name": "default", "Services": [export]});
    step("export one service", || operator.ok("PUT", "/v1/config", &exports));

    let invitation = hub.invite("-datacenter=shop -restricted");
    let shop = Machine::new("shop-1");
    step("join", || shop.join("-wan", &invitation));
    let restrictions = step("list the restrictions", || operator.get("/v1/tribune/restrictions")).text();
    assert!(restrictions.contains("shop"), "not restricted before its first connection: {restrictions}");
    let shop = shop.federated(&invitation);
    let client = Machine::new("shop-client").joined(&shop.invite("-client"));

    for machine in [&shop, &client] {
        wait("the export resolves", || has_one_srv_record(machine, "billing.service.dc1"));
        wait("the other service does not exist", || machine.agent().denies_name("payroll.service.dc1"));
    }
    let local = client.with_token(&shop.management_token());
    step("the site registers its own service", || local.register("till", "10.2.0.1"));
    wait("and resolves it", || client.agent().resolves("till.service", &["10.2.0.1"]));
    step("it creates local tokens", || local.ok("PUT", "/v1/acl/token", &json!({"Local": true})));
    step("the site's management token is local", || has_no_access_to_the_primary(&shop, &hub));

    wait("policies are replicated", || local.get("/v1/acl/policy/name/reader").map(drop));
    assert!(hub.stores(&global.secret) && shop.stores("10.2.0.1"));
    for secret in [hub.management_token(), global.secret, hub.signing_key_line(), "10.1.0.2".to_owned()] {
        assert!(!shop.stores(&secret) && !client.stores(&secret), "{secret}");
    }
    let thief = shop.with_token(&hub.management_token());
    step("even a stolen token is restricted", || thief.fails("GET", "/v1/kv/ready?dc=dc1", 403, "restricted"));
}

#[test]
#[ignore = "slow; run .ci/run"]
fn a_server_with_certificate_files_federates_with_an_invitation_in_its_configuration() {
    let dc1 = Machine::new("dc1-1").initialized();
    let invitation = dc1.invite("-datacenter=dc2");
    let authority = CertificateAuthority::create(&Program::Tribune).unwrap();
    let configuration = json!({
        "datacenter": "dc2", "primary_datacenter": "dc1", "server": true, "bootstrap_expect": 1,
        "acl": {"enabled": true, "default_policy": "deny"}, "invitation": invitation,
    });
    let files = authority.server("dc2").unwrap().configuration();
    let mut dc2 = Machine::unattended("dc2-1").configured(&files).configured(&configuration);

    for round in 0..2 {
        dc2.start();
        let key = format!("/v1/kv/{round}");
        wait("dc1 writes to dc2", || dc1.operator().ok("PUT", &format!("{key}?dc=dc2"), &json!(1)).map(drop));
        let global = dc2.with_token(&dc1.management_token());
        wait("dc2 has the key", || global.get(&key).map(drop));
        wait("dc2 reads dc1", || global.get("/v1/kv/ready?dc=dc1").map(drop));
        step("the invitation was used once", || dc1.lists(&invitation, "used", 1));
        dc2.kill();
    }
}

#[test]
#[ignore = "slow; run .ci/run"]
fn a_removed_datacenter_returns_only_with_a_new_invitation() {
    let dc1 = Machine::new("dc1-1").initialized();
    let invitation = dc1.invite("-datacenter=dc2");
    let mut old = Machine::new("old-1").federated(&invitation);
    let dc3 = Machine::new("dc3-1").federated(&dc1.invite("-datacenter=dc3"));
    let old_key = sign(&old.signing_key(), CertificateHolder::Server, &["dc2"]);
    let accepts_old_key = |expected| [&dc1, &dc3].iter().try_for_each(|server| wan_accepts(server, &old_key, expected));
    wait("dc2 is federated", || accepts_old_key(true).and_then(|()| dc1.operator().reaches("dc2")));

    let spare = dc1.invite("-datacenter=dc2");
    let new = Machine::new("new-1");
    step("a reachable datacenter keeps its name", || new.is_refused("-wan", &spare, "is in use"));
    step("the invitation stays open", || dc1.lists(&spare, "open", 0));

    step("remove dc2", || dc1.run("federation remove dc2"));
    wait("its key is rejected everywhere", || accepts_old_key(false));
    step("its open invitation is revoked", || new.is_refused("-wan", &spare, "the invitation was revoked"));
    for invitation in [&invitation, &spare] {
        // The host may report that it is already set up.
        step("the site repeats its join", || old.try_join("-wan", invitation));
        step("its key is still rejected", || accepts_old_key(false));
    }

    old.kill();
    let new = new.federated(&dc1.invite("-datacenter=dc2"));
    step("register", || new.operator().register("web", "10.2.0.2"));
    for server in [&dc1, &dc3] {
        wait("the new cluster has the name", || server.agent().resolves("web.service.dc2", &["10.2.0.2"]));
    }
    step("the old key is still rejected", || accepts_old_key(false));
}

fn has_one_srv_record(machine: &Machine, name: &str) -> Result<()> {
    let records = machine.agent().srv_records(name)?;
    ensure!(records.len() == 1 && records[0].port == 80, "{}: {name} has {records:?}", machine.name);
    Ok(())
}

/// Checks that the management token of a site works neither at the primary nor through the site.
fn has_no_access_to_the_primary(site: &Machine, primary: &Machine) -> Result<()> {
    primary.with_token(&site.management_token()).fails("GET", "/v1/kv/ready", 403, "ACL not found")?;
    let operator = site.operator();
    operator.get("/v1/snapshot")?;
    operator.fails("GET", "/v1/snapshot?dc=dc1", 403, "")?;
    operator.fails("GET", "/v1/kv/ready?dc=dc1", 403, "")?;
    operator.fails("GET", "/v1/tribune/invitations?dc=dc1", 403, "")?;
    for (target, body) in [("token", json!({"Description": "global"})), ("policy", json!({"Name": "global"}))] {
        let response = operator.send("PUT", &format!("/v1/acl/{target}"), &body)?;
        ensure!(response.status == 403, "{target}: {} {}", response.status, response.text());
    }
    ensure!(site.run("invite -datacenter=other").is_err(), "a secondary has invited a datacenter");
    Ok(())
}
