//! `tribune catalog register` and `deregister`. No server here runs external checks, so only the test changes a status.

use serde_json::{Value, json};
use tribune_integration::agent::{Agent, contains};
use tribune_integration::machine::Machine;
use tribune_integration::step::wait;

use crate::fixtures::external_services::{REGISTER, read};

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn registering_again_replaces_the_definition_and_keeps_the_health() {
    let server = Machine::new("server").initialized();
    let operator = server.operator();
    let register = |flags: &str| operator.run(&format!("{REGISTER} -node=rds -name=db {flags}")).unwrap();
    let output = register("-tag=a -meta=k=v -interval=3s -timeout=1s -deregister-after=1h");
    contains(&output, &["external_checks.networks"]).unwrap();
    let entry = read(&operator, "health/service/db")[0].take();
    assert_eq!(entry["Node"]["Meta"], json!({"external-node": "true"}));
    assert_eq!([&entry["Service"]["Tags"], &entry["Service"]["Meta"]], [&json!(["a"]), &json!({"k": "v"})]);
    let expected =
        json!({"TCP": "192.0.2.1:5432", "Interval": "3s", "Timeout": "1s", "DeregisterCriticalServiceAfter": "1h0m0s"});
    assert_eq!(entry["Checks"][0]["Definition"], expected);
    assert_eq!(entry["Checks"][0]["Status"], "critical");

    for status in ["passing", "warning", "critical"] {
        let check = json!({"CheckID": "service:db", "ServiceID": "db", "Status": status, "Output": "probed"});
        write(&operator, &json!({"Node": "rds", "SkipNodeUpdate": true, "Check": check}));
        register("-check=http");
        let mut check = read(&operator, "health/checks/db")[0].take();
        assert_eq!([&check["Status"], &check["Output"]], [status, ""]);
        assert_eq!(check["Definition"]["HTTP"], "http://192.0.2.1:5432");

        check["Output"] = json!("probed");
        write(&operator, &json!({"Node": "rds", "SkipNodeUpdate": true, "Check": check}));
        let checks = read(&operator, "health/checks/db");
        register("-check=http");
        assert_eq!(read(&operator, "health/checks/db"), checks, "the same command changes no index");
    }

    // An instance that was registered without a check is in service, and stays so.
    write(&operator, &json!({"Node": "rds", "SkipNodeUpdate": true, "Service": {"Service": "cache"}}));
    operator.run(&format!("{REGISTER} -node=rds -name=cache")).unwrap();
    assert_eq!(read(&operator, "health/checks/cache")[0]["Status"], "passing");

    // Another address has to be probed first.
    operator.run("catalog register -address=192.0.2.2 -port=5432 -node=rds -name=cache").unwrap();
    assert_eq!(read(&operator, "health/checks/cache")[0]["Status"], "critical");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn the_nodes_and_services_of_others_are_left_alone() {
    let server = Machine::new("server").configured(&json!({"node_meta": {"external-node": "true"}})).initialized();
    let operator = server.operator();
    wait("the agent is registered", || {
        contains(&read(&operator, "catalog/node/server").to_string(), &["external-node"])
    });
    write(&operator, &json!({"Node": "plain", "Address": "192.0.2.2", "Service": {"Service": "db"}}));
    let meta = json!({"external-node": "true", "rack": "r1"});
    let other = json!({"ID": "taken", "Service": "other"});
    write(&operator, &json!({"Node": "shared", "Address": "192.0.2.3", "NodeMeta": meta, "Service": other}));
    let catalog = || ["plain", "shared"].map(|node| read(&operator, &format!("catalog/node/{node}")));
    let before = catalog();

    for (flags, reason) in [
        ("-node=SERVER -name=consul", "belongs to an agent"),
        ("-node=plain -name=db", "lacks the metadata"),
        ("-node=shared -name=Taken", "belongs to another service"),
    ] {
        fails(&operator, &format!("{REGISTER} {flags}"), reason);
        fails(&operator, &format!("catalog deregister -prune {flags}"), reason);
    }
    fails(&operator, "catalog deregister -node=none -name=db", "found no node");
    fails(&operator, "catalog deregister -node=shared -name=db -prune", "found no service");

    // This token may remove the whole node, and cannot see the other service on it.
    let rules = r#"node "shared" { policy = "write" } service "db" { policy = "write" }"#;
    let owner = operator.using(&operator.create_token("owner", rules).unwrap());
    owner.run(&format!("{REGISTER} -node=shared -name=db")).unwrap();
    contains(&owner.run("catalog deregister -node=shared -name=db -prune").unwrap(), &["stays registered"]).unwrap();
    fails(&owner, &format!("{REGISTER} -node=plain -name=db"), "node:read");

    // An existing node needs no `node:write`.
    let rules = r#"node "shared" { policy = "read" } service "db" { policy = "write" }"#;
    let tenant = operator.using(&operator.create_token("tenant", rules).unwrap());
    tenant.run(&format!("{REGISTER} -node=shared -name=db")).unwrap();
    tenant.run("catalog deregister -node=shared -name=db").unwrap();
    assert_eq!(catalog(), before);
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn a_node_follows_its_services_which_need_no_check() {
    let server = Machine::new("server").initialized();
    server.wait_for_dns();
    let operator = server.operator();
    let register = |agent: &Agent, name: &str, flags: &str| {
        agent.run(&format!("catalog register -node=rds -port=5432 -name={name} {flags}")).unwrap()
    };
    let id = "40e4a748-2192-161a-0510-9bf59fe950b5";
    let meta = json!({"external-node": "true", "rack": "r1"});
    let tagged = json!({"lan": "192.0.2.1", "wan": "198.51.100.1"});
    write(
        &operator,
        &json!({"ID": id, "Node": "rds", "Address": "192.0.2.1", "NodeMeta": meta, "TaggedAddresses": tagged}),
    );
    register(&operator, "db", "-address=192.0.2.1");
    register(&operator, "db", "-address=192.0.2.2");
    operator.resolves("rds.node", &["192.0.2.2"]).unwrap();
    let node = read(&operator, "catalog/node/rds")["Node"].take();
    assert_eq!([&node["ID"], &node["Meta"]], [&json!(id), &meta]);
    assert_eq!([&node["TaggedAddresses"]["lan"], &node["TaggedAddresses"]["wan"]], ["192.0.2.2", "198.51.100.1"]);

    // A shared node moves with the last of its services.
    register(&operator, "cache", "-address=192.0.2.3 -check=none");
    operator.resolves("cache.service", &["192.0.2.3"]).unwrap();
    operator.resolves("rds.node", &["192.0.2.2"]).unwrap();
    register(&operator, "db", "-address=192.0.2.3 -check=none");
    operator.resolves("rds.node", &["192.0.2.3"]).unwrap();
    assert_eq!(read(&operator, "health/node/rds"), json!([]));

    operator.run("catalog deregister -node=rds -name=cache").unwrap();
    let rules = r#"node "rds" { policy = "read" } service "db" { policy = "write" }"#;
    let tenant = operator.using(&operator.create_token("tenant", rules).unwrap());
    contains(&register(&tenant, "db", "-address=192.0.2.4 -check=none"), &["keeps the address 192.0.2.3"]).unwrap();
    operator.resolves("db.service", &["192.0.2.4"]).unwrap();
}

fn write(agent: &Agent, registration: &Value) {
    agent.ok("PUT", "/v1/catalog/register", registration).unwrap();
}

#[track_caller]
fn fails(agent: &Agent, command: &str, reason: &str) {
    let (code, output) = agent.try_run(command).unwrap();
    assert!(code == Some(1) && output.contains(reason), "{command}: {code:?}: {output}");
}
