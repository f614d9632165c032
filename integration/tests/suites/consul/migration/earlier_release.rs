//! A migration that the release in `TRIBUNE_TEST_OLDER` has begun, with hand-written files and Consul's CA.

use serde_json::json;
use tribune_integration::{Program, TestCluster, eventually, free_port};

use crate::consul::lab::{ClientCertificate, ROOT, Site};
use crate::fixtures::token_api::{Api, LIMIT};

const SERVER: usize = 0;
const CLIENT: usize = 1;

fn upgrade(tribune: &mut TestCluster, host: usize) {
    tribune.kill(host).unwrap();
    tribune.node_mut(host).change_program(Program::Tribune);
    tribune.restart(host).unwrap();
    let root = Api(tribune.http(CLIENT), ROOT);
    eventually("the datacenter is healthy", LIMIT, || Ok(root.cli(&["status"]).is_ok())).unwrap();
}

#[test]
#[ignore = "needs Consul and an older build; run .ci/consul"]
fn a_migration_of_the_earlier_release_is_undone_and_finished() {
    let site = Site::start_with(1, ClientCertificate::AutoEncrypt).with_program(Program::older().unwrap());
    let port = free_port().unwrap();
    let mut tribune = site.start_proxies(&json!({"ports": {"https": port}}));
    let root = Api(tribune.http(SERVER), ROOT);
    let consul = site.consul_api(SERVER);

    let root_file = tempfile::NamedTempFile::new().unwrap();
    let roots = consul.get("/v1/connect/ca/roots");
    std::fs::write(root_file.path(), roots["Roots"][0]["RootCert"].as_str().unwrap()).unwrap();
    let address = format!("-http-addr=https://{}:{port}", tribune.http(CLIENT).ip());
    let ca_file = format!("-ca-file={}", root_file.path().display());
    let write_over_https = |key: &str| {
        let write = ["kv", "put", &address, &ca_file, "-tls-server-name=localhost", key, "1"];
        eventually(&format!("the write of {key}"), LIMIT, || Ok(root.cli(&write).is_ok())).unwrap();
    };
    write_over_https("in-consul");
    root.cli(&["takeover", "run"]).unwrap();

    // The client agent is first, so that the older leader switches a newer agent.
    for (host, key) in [(CLIENT, "with-both"), (SERVER, "upgraded")] {
        upgrade(&mut tribune, host);
        write_over_https(key);
        root.cli(&["takeover", "undo"]).unwrap();
        assert_eq!(consul.get(&format!("/v1/kv/{key}?raw")), 1);
        root.cli(&["takeover", "run"]).unwrap();
    }
    root.cli(&["takeover", "finish"]).unwrap();
    write_over_https("finished");
    assert_eq!(root.get("/v1/kv/?keys"), json!(["finished", "in-consul", "upgraded", "with-both"]));
}
