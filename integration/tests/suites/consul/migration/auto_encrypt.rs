//! Client agents that get their certificates from the servers, in every phase of a migration.

use serde_json::{Value, json};
use tribune_integration::{TestCluster, eventually, free_port};

use crate::consul::lab::{ClientCertificate, ROOT, Site};
use crate::fixtures::token_api::{Api, LIMIT};

const SERVER: usize = 0;
const CLIENT: usize = 1;

/// Restarts a node. A client agent loses its certificates, which are only in memory.
fn relaunch(tribune: &mut TestCluster, host: usize, configuration: &Value) {
    tribune.kill(host).unwrap();
    tribune.node_mut(host).configure(configuration).unwrap();
    tribune.node_mut(host).relaunch().unwrap();
}

#[test]
#[ignore = "needs Consul; run .ci/consul"]
fn auto_encrypt_obeys_the_registry_in_charge_and_keeps_an_imported_ca() {
    let site = Site::start_with(1, ClientCertificate::AutoEncrypt);
    let port = free_port().unwrap();
    let mut tribune = site.start_proxies(&json!({"ports": {"https": port}}));
    let root = Api(tribune.http(SERVER), ROOT);
    assert!(root.cli(&["takeover", "check"]).unwrap_err().contains("-accept=https-issuer"));

    // The file as version 0.1 has left it after an import.
    let file = tribune.node(SERVER).data_dir().join("auto-encrypt-ca.json");
    eventually("the CA is generated", LIMIT, || Ok(file.exists())).unwrap();
    let mut stored: Value = serde_json::from_slice(&std::fs::read(&file).unwrap()).unwrap();
    stored["imported"] = json!({"index": 1, "signer": stored["certificate"], "intermediates": []});
    std::fs::write(&file, stored.to_string()).unwrap();
    relaunch(&mut tribune, SERVER, &json!({}));
    eventually("the check", LIMIT, || Ok(root.cli(&["takeover", "check"]).is_ok())).unwrap();

    let read_root = |api: Api| api.get("/v1/connect/ca/roots")["Roots"][0]["RootCert"].as_str().unwrap().to_owned();
    let imported_root = stored["certificate"].as_str().unwrap();
    let root_file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(root_file.path(), imported_root).unwrap();
    let address = format!("-http-addr=https://{}:{port}", tribune.http(CLIENT).ip());
    let ca_file = format!("-ca-file={}", root_file.path().display());
    let wait_for_https = |phase: &str| {
        let write = ["kv", "put", &address, &ca_file, "-tls-server-name=localhost", "phase", phase];
        eventually(&format!("HTTPS {phase}"), LIMIT, || Ok(root.cli(&write).is_ok())).unwrap();
    };
    wait_for_https("before the switch");

    let agent_token = json!({"Policies": [{"Name": "agent"}, {"Name": "discovery"}]});
    let revoked = root.put("/v1/acl/token", &agent_token);
    root.cli(&["takeover", "run"]).unwrap();
    assert_eq!(read_root(root), imported_root);
    root.cli(&["takeover", "undo"]).unwrap();

    // Only the idle copy still has this token.
    let consul_agent = Api(site.consul.http(CLIENT), "recovery");
    let set_token = |token: &Value| consul_agent.put("/v1/agent/token/agent", &json!({"Token": token["SecretID"]}));
    set_token(&revoked);
    root.cli(&["takeover", "check"]).unwrap();
    root.send("DELETE", &format!("/v1/acl/token/{}", revoked["AccessorID"].as_str().unwrap()), &Value::Null);
    relaunch(&mut tribune, CLIENT, &json!({}));
    let denied = eventually("the denial", LIMIT, || Ok(tribune.log_tails().contains("a token with node:write")));
    denied.unwrap_or_else(|error| panic!("{error}\n{}", tribune.log_tails()));

    // Only Consul has this one.
    set_token(&root.put("/v1/acl/token", &agent_token));
    wait_for_https("after undo");

    root.cli(&["takeover", "run"]).unwrap();
    root.cli(&["takeover", "finish"]).unwrap();
    for host in [SERVER, CLIENT] {
        relaunch(&mut tribune, host, &json!({"takeover": null}));
    }
    wait_for_https("after finish");
    let status = || root.cli(&["status", "-format=json"]).unwrap_or_else(|text| text);
    eventually("the end of the CA in the status", LIMIT, || Ok(status().contains("ImportedCAEnds"))).unwrap();
}
