//! Authorization for `auto_encrypt` certificates, and the access that they grant.

use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value, json};
use tribune_integration::{
    CertificateAuthority, Client, ClusterSettings, Program, Request, TestCluster, eventually, skip,
};

use crate::LIMIT;

const MANAGEMENT: &str = "11111111-bbbb-4000-8000-000000000011";
const ROOTS: &str = "/v1/connect/ca/roots";

/// Servers with default-deny ACLs, and one client agent that has only the CA and the gossip key.
struct AutoEncryptCluster {
    cluster: TestCluster,
    agent: usize,
    authority: CertificateAuthority,
}

impl AutoEncryptCluster {
    fn launch(servers: usize, agent_token: &str) -> Self {
        let program = Program::Tribune;
        let authority = CertificateAuthority::create(&program).unwrap();
        let configuration = json!({
            "encrypt": "cg8StVXbQJ0gPvMd9o7yrg==", "performance": {"raft_multiplier": 2},
            "acl": {"enabled": true, "default_policy": "deny"},
        });
        let settings = ClusterSettings { program, servers, clients: 1, configuration, ..ClusterSettings::default() };
        let locations = settings.locations().unwrap();
        let mut server = authority.server("dc1").unwrap().configuration();
        server["auto_encrypt"] = json!({"allow_tls": true});
        server["acl"] = json!({"tokens": {"initial_management": MANAGEMENT, "default": MANAGEMENT}});

        let names = ["web.example.com", "server.dc1.consul", "server.dc2.consul", "*.dc1.consul", "dc1-server-0"];
        let addresses = [locations[servers].host.address, locations[0].host.address];
        let agent = json!({
            "performance": {"rpc_hold_timeout": "1s"},
            "ca_file": server["ca_file"], "verify_server_hostname": true, "acl": {"tokens": {"agent": agent_token}},
            "auto_encrypt": {"tls": true, "dns_san": names, "ip_san": addresses},
            // A client agent does not use this port otherwise.
            "ports": {"https": locations[servers].ports.serf_wan},
        });
        let extra = [vec![server; servers], vec![agent]].concat();
        let mut cluster = TestCluster::launch(settings, locations, &extra).unwrap();
        (0..=servers).for_each(|number| cluster.node_mut(number).wait_ready().unwrap());
        cluster.send_until_ok(0, &Request::new("PUT", "/v1/kv/ready")).unwrap();
        Self { cluster, agent: servers, authority }
    }

    fn restart(&mut self, number: usize, changes: &Value) {
        self.cluster.kill(number).unwrap();
        self.cluster.node_mut(number).configure(changes).unwrap();
        self.cluster.node_mut(number).restart().unwrap();
    }

    fn reaches_servers(&self) -> bool {
        let response = Request::new("GET", "/v1/status/peers").send(self.cluster.http(self.agent));
        response.is_ok_and(|response| response.status == 200)
    }

    fn wait_for_certificate(&self) {
        let reached = eventually("the agent reaches its servers", LIMIT, || Ok(self.reaches_servers()));
        reached.unwrap_or_else(|error| panic!("{error}\n{}", self.cluster.log_tails()));
    }

    /// Waits until the agent has logged more than `before` denials.
    fn wait_for_denial(&self, before: usize) {
        let log = || self.cluster.node(self.agent).log();
        let denials = || log().lines().filter(|line| line.contains("set acl.tokens.agent to a token")).count();
        eventually("the certificate is denied", LIMIT, || Ok(denials() > before))
            .unwrap_or_else(|_| panic!("{}", log()));
    }

    /// Saves the root that a node publishes.
    fn save_root(&self, number: usize, path: &str) -> (PathBuf, String) {
        let roots = self.cluster.send_until_ok(number, &Request::new("GET", path)).unwrap().json().unwrap();
        let file = self.cluster.node(number).dir().join("root.pem");
        let pem = &roots["Roots"][0]["RootCert"];
        std::fs::write(&file, pem.as_str().unwrap()).unwrap();
        (file, pem.to_string())
    }

    fn https_address(&self) -> String {
        let location = self.cluster.location(self.agent);
        format!("{}:{}", location.host.address, location.ports.serf_wan)
    }

    /// Whether `tribune members` accepts the agent's HTTPS port under this name.
    fn verifies_as(&self, root: &Path, name: &str) -> bool {
        let mut command = Command::new(Program::Tribune.path().unwrap());
        command.args(["members", "-token", MANAGEMENT, "-tls-server-name", name, "-ca-file"]).arg(root);
        command.arg(format!("-http-addr=https://{}", self.https_address())).output().unwrap().status.success()
    }

    fn wait_until_verified(&self, root: &Path) {
        let verified = eventually("HTTPS is verified", LIMIT, || Ok(self.verifies_as(root, "web.example.com")));
        verified.unwrap_or_else(|error| panic!("{error}\n{}", self.cluster.log_tails()));
    }
}

#[test]
#[ignore = "slow; run .ci/run"]
fn a_certificate_needs_node_write_at_first_issue_and_at_renewal() {
    if Program::under_test().is_consul() {
        return skip("its agents do not start without a certificate");
    }
    let mut setup = AutoEncryptCluster::launch(1, "");
    let server = setup.cluster.node(0);
    let other =
        server.token("other", r#"node "other" { policy = "write" } node_prefix "" { policy = "read" }"#).unwrap();
    let own = server.token("own", r#"node "dc1-client-0" { policy = "write" }"#).unwrap();
    setup.wait_for_denial(0);
    setup.restart(setup.agent, &json!({"acl": {"tokens": {"agent": other}}}));
    setup.wait_for_denial(0);

    let set_token = Request::new("PUT", "/v1/agent/token/agent").body(json!({"Token": own}).to_string());
    let send_as = |token| set_token.clone().header("X-Consul-Token", token).send(setup.cluster.http(setup.agent));
    assert_ne!(send_as(&other).unwrap().status, 200);
    assert_eq!(send_as(MANAGEMENT).unwrap().status, 200);
    setup.wait_for_certificate();

    // A replaced CA makes the agent renew at once.
    let before = setup.cluster.node(setup.agent).log().matches("set acl.tokens.agent to a token").count();
    let token = Request::new("GET", "/v1/acl/token/self").header("X-Consul-Token", &own);
    let token = setup.cluster.send_until_ok(0, &token).unwrap().json().unwrap();
    let delete = Request::new("DELETE", &format!("/v1/acl/token/{}", token["AccessorID"].as_str().unwrap()));
    setup.cluster.send_until_ok(0, &delete).unwrap();
    setup.authority = CertificateAuthority::create(&Program::Tribune).unwrap();
    let files = setup.authority.server("dc1").unwrap();
    setup.cluster.node_mut(setup.agent).configure(&json!({"ca_file": files.authority})).unwrap();
    setup.cluster.node(setup.agent).signal(nix::sys::signal::Signal::SIGHUP).unwrap();
    setup.restart(0, &files.configuration());
    setup.wait_for_denial(before);
}

#[test]
#[ignore = "slow; run .ci/run"]
fn https_verifies_against_the_roots_across_leader_changes_and_never_as_a_server() {
    if Program::under_test().is_consul() {
        return skip("it issues any name");
    }
    let mut setup = AutoEncryptCluster::launch(3, MANAGEMENT);
    let (leader, followers) = setup.cluster.roles().unwrap();
    let (root, pem) = setup.save_root(leader, ROOTS);
    setup.wait_until_verified(&root);
    for name in ["localhost", "client.dc1.consul"] {
        assert!(setup.verifies_as(&root, name), "{name}");
    }
    for name in ["server.dc1.consul", "server.dc2.consul", "dc1-server-0"] {
        assert!(!setup.verifies_as(&root, name), "{name}");
    }
    let openssl = Client::find("openssl").unwrap();
    let verifies_at = |number: usize| {
        let address = setup.cluster.location(number).host.address.to_string();
        let mut command = Command::new(&openssl);
        command.args(["s_client", "-verify_return_error", "-verify_ip", &address, "-CAfile"]).arg(&root);
        command.args(["-connect", &setup.https_address()]).output().unwrap().status.success()
    };
    assert!(verifies_at(setup.agent) && !verifies_at(0));

    let curl = Client::find("curl").unwrap();
    let url = format!("https://{}/v1/status/leader", setup.https_address());
    let output = Command::new(curl).args(["-sS", "--noproxy", "*", &url, "--cacert"]).arg(&root).output().unwrap();
    assert!(output.status.success(), "{output:?}");

    setup.cluster.kill(leader).unwrap();
    setup.restart(setup.agent, &json!({}));
    setup.wait_until_verified(&root);
    assert_eq!(setup.save_root(followers[0], ROOTS).1, pem);
    assert_eq!(setup.save_root(setup.agent, "/v1/agent/connect/ca/roots").1, pem);

    let stored = std::fs::read(setup.cluster.node(followers[0]).data_dir().join("auto-encrypt-ca.json")).unwrap();
    let stored: Value = serde_json::from_slice(&stored).unwrap();
    let key = stored["key"].as_str().unwrap().lines().nth(2).unwrap();
    let journal = std::fs::read(setup.cluster.node(leader).data_dir().join("raft/log.journal")).unwrap();
    assert!(!journal.windows(key.len()).any(|bytes| bytes == key.as_bytes()));
}

/// Follows "Back up and rebuild" in `docs/deploy/external-pki.md`.
#[test]
#[ignore = "slow; run .ci/run"]
fn a_rebuilt_datacenter_keeps_its_root_with_a_copy_of_the_file() {
    let mut setup = AutoEncryptCluster::launch(1, MANAGEMENT);
    setup.wait_for_certificate();
    let (root, pem) = setup.save_root(setup.agent, ROOTS);
    let snapshot = setup.cluster.send_until_ok(0, &Request::new("GET", "/v1/snapshot")).unwrap().body;
    let data_dir = setup.cluster.node(0).data_dir();
    let file = data_dir.join("auto-encrypt-ca.json");
    let copy = std::fs::read(&file).unwrap();

    setup.cluster.kill(0).unwrap();
    std::fs::remove_dir_all(&data_dir).unwrap();
    std::fs::create_dir(&data_dir).unwrap();
    std::fs::write(&file, copy).unwrap();
    setup.cluster.restart(0).unwrap();
    setup.cluster.send_until_ok(0, &Request::new("PUT", "/v1/snapshot").body(snapshot)).unwrap();
    setup.restart(setup.agent, &json!({}));

    setup.wait_until_verified(&root);
    assert_eq!(setup.save_root(0, ROOTS).1, pem);
}
