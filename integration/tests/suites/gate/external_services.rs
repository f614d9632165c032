//! `tribune catalog register` and `deregister`. No server here runs external checks, so only the test changes a status.

use serde_json::{Value, json};
use tribune_integration::machine::Machine;
use tribune_integration::step::wait;

use crate::fixtures::external_services::{REGISTER, read};

#[test]
#[ignore = "slow; run .ci/run"]
fn a_narrow_token_registers_and_removes_a_service_in_another_datacenter() {
    let primary = Machine::new("server1").initialized();
    let secondary = Machine::new("server2").federated(&primary.invite("-datacenter=dc2"));
    let rules = r#"node "rds" { policy = "write" } service "db" { policy = "write" }"#;
    let token = primary.operator().create_token("db", rules).unwrap();
    let owner = primary.agent().using(&token);
    wait("dc2 knows the token", || secondary.agent().accepts(&token));

    wait("register", || owner.run(&format!("{REGISTER} -node=rds -name=db -datacenter=dc2")).map(drop));
    assert_eq!(read(&secondary.operator(), "catalog/service/db")[0]["Node"], "rds");
    assert_eq!(read(&primary.operator(), "catalog/node/rds"), Value::Null);

    owner.run("catalog deregister -node=rds -name=db -datacenter=dc2").unwrap();
    assert_eq!(read(&secondary.operator(), "catalog/node/rds")["Services"], json!({}));
    owner.run("catalog deregister -node=rds -name=db -datacenter=dc2 -prune").unwrap();
    assert_eq!(read(&secondary.operator(), "catalog/node/rds"), Value::Null);
}
