//! Checks of nodes without an agent, on one server. `resilience/external_checks.rs` has elections and lost routes.

use std::net::Ipv4Addr;

use serde_json::json;
use tribune_integration::Backend;
use tribune_integration::agent::contains;
use tribune_integration::machine::Machine;
use tribune_integration::step::{step, wait};

use crate::fixtures::external_checks::{register, register_repeatedly, registration, status_omits};

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux's loopback addresses")]
fn following_the_advice_of_status_gets_a_definition_run() {
    let server = Machine::new("server1").initialized();
    let operator = server.operator();
    let mut backend = Backend::start("db", Ipv4Addr::LOCALHOST).unwrap();
    backend.kill();
    register(&operator, &registration("db", backend.address()));
    let disabled = ["Nobody runs 1 check (on db)", "external checks are off", "set external_checks { networks"];
    wait("status warns", || contains(&operator.run("status")?, &disabled));

    let server = server.configured(&json!({"external_checks": {"networks": ["0.0.0.0/0"]}}));
    step("reload", || server.run_as_root("reload"));
    wait("loopback is not allowed", || contains(&operator.run("status")?, &["needs a range of its own"]));
    step("so the status stays", || operator.resolves("db.service", &["127.0.0.1"]));

    let server = server.configured(&json!({"external_checks": {"networks": ["127.0.0.1"]}}));
    step("reload", || server.run_as_root("reload"));
    wait("the dead instance leaves DNS", || operator.denies_name("db.service"));
    step("the output says why", || contains(&operator.get("/v1/health/node/db")?.text(), &["refused"]));
    backend.revive().unwrap();
    wait("it returns", || operator.resolves("db.service", &["127.0.0.1"]));
    step("status counts it", || contains(&operator.run("status")?, &["External checks: 1, run by server1"]));
    step("without a warning", || status_omits(&operator, "Nobody runs"));
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux's loopback addresses")]
fn repeating_a_registration_leaves_its_check_as_it_is() {
    let server = Machine::new("server1").configured(&json!({"external_checks": {"networks": ["127.0.0.1"]}}));
    let server = server.initialized();
    let operator = server.operator();
    let backend = Backend::start("db", Ipv4Addr::LOCALHOST).unwrap();
    register_repeatedly(&operator, "", backend.address());
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux's loopback addresses")]
fn status_names_a_node_that_relies_on_a_ping() {
    let server = Machine::new("server1").configured(&json!({"external_checks": {"networks": ["127.0.0.1"]}}));
    let server = server.initialized();
    let operator = server.operator();
    let backend = Backend::start("files", Ipv4Addr::LOCALHOST).unwrap();
    let meta = json!({"external-node": "true", "external-probe": "true"});
    register(
        &operator,
        &json!({"Node": "nas", "Address": "127.0.0.1", "NodeMeta": meta, "Service": {"Service": "files"}}),
    );
    let warning = ["the external node nas", "external-probe", "tribune catalog register"];
    wait("status warns", || contains(&operator.run("status")?, &warning));

    let remedy =
        format!("catalog register -node=nas -name=files -address=127.0.0.1 -port={}", backend.address().port());
    step("add a check", || operator.run(&remedy));
    wait("the warning ends", || status_omits(&operator, "external-probe"));
}
