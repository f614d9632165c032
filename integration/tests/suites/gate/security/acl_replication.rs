//! ACL replication: a certificate alone gets nothing, and a secondary datacenter never stores a global secret.

use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use serde_json::json;
use tribune_integration::{
    Federation, FederationSettings, LinkCondition, Member, Program, Request, Response, TestCluster, eventually, skip,
};

use crate::LIMIT;

/// The management token. It is also the default token of every agent, because the harness sends none.
const MANAGEMENT: &str = "5a7a0c1e-8b0c-4f0e-9d2e-0d4c3b2a1f00";
/// A global token that may read keys, its accessor, and the SHA-256 hash of its secret.
const READER: &str = "7e57ab1e-0000-4000-8000-5ec2e7000001";
const READER_PATH: &str = "/v1/acl/token/acce5500-0000-4000-8000-000000000001";
const READER_HASH: &str = "bae8f9eb132b5034182d117a0864192ff85e96fdd8602c7d4cb85e8901eb39eb";
const READER_POLICY: &str = "reads-all-keys";
const HIDDEN: &str = "<hidden>";

fn settings(secondary: Member) -> FederationSettings {
    let tokens = json!({"initial_management": MANAGEMENT, "default": MANAGEMENT});
    let mut settings = FederationSettings::linked(vec![Member::new("dc1", 1, 0), secondary]);
    settings.configuration["primary_datacenter"] = json!("dc1");
    settings.configuration["acl"] = json!({"enabled": true, "default_policy": "deny", "tokens": tokens});
    settings.configuration["performance"]["raft_multiplier"] = json!(2);
    settings
}

fn create_reader(primary: &TestCluster) {
    let policy = json!({"Name": READER_POLICY, "Rules": r#"key_prefix "" { policy = "read" }"#});
    primary.node(0).put("/v1/acl/policy", &policy).unwrap();
    let accessor = READER_PATH.rsplit('/').next().unwrap();
    let token = json!({"AccessorID": accessor, "SecretID": READER, "Policies": [{"Name": READER_POLICY}]});
    primary.node(0).put("/v1/acl/token", &token).unwrap();
}

fn read(cluster: &TestCluster, agent: usize, target: &str, token: &str) -> Response {
    Request::new("GET", target).header("X-Consul-Token", token).send_within(cluster.http(agent), LIMIT).unwrap()
}

/// Waits until a datacenter accepts or rejects a token.
fn wait_for_token(cluster: &TestCluster, token: &str, is_valid: bool) {
    let status = if is_valid { 200 } else { 403 };
    let has_status = || Ok(read(cluster, 0, "/v1/acl/token/self", token).status == status);
    eventually(&format!("the token gets status {status}"), LIMIT, has_status).unwrap();
}

fn wait_for_replication_error(secondary: &TestCluster, text: &str) {
    eventually(&format!("replication fails with {text:?}"), LIMIT, || {
        Ok(secondary.get(0, "/v1/acl/replication")?.text().contains(text))
    })
    .unwrap();
}

/// Returns the files below `path` that contain one of the texts.
fn files_with(path: &Path, texts: &[&str]) -> Vec<PathBuf> {
    if let Ok(entries) = std::fs::read_dir(path) {
        return entries.flatten().flat_map(|entry| files_with(&entry.path(), texts)).collect();
    }
    let content = std::fs::read(path).unwrap_or_default();
    let content = String::from_utf8_lossy(&content);
    texts.iter().any(|text| content.contains(text)).then(|| path.to_owned()).into_iter().collect()
}

/// Returns the files that contain these texts in the data directories of all running agents.
fn stored_in(cluster: &TestCluster, texts: &[&str]) -> Vec<PathBuf> {
    let nodes = cluster.servers().chain(cluster.clients()).map(|number| cluster.node(number));
    nodes.filter(|node| node.running()).flat_map(|node| files_with(&node.data_dir(), texts)).collect()
}

fn wait_until_erased(cluster: &TestCluster, secrets: &[&str]) {
    let erased = eventually("no file holds a secret", LIMIT, || Ok(stored_in(cluster, secrets).is_empty()));
    assert!(erased.is_ok(), "{:?}\n{}", stored_in(cluster, secrets), cluster.log_tails());
}

fn tribune(cluster: &TestCluster, agent: usize, words: &[&str]) -> String {
    let mut command = Command::new(Program::Tribune.path().unwrap());
    command.args(words).env("CONSUL_HTTP_ADDR", cluster.http(agent).to_string()).env("CONSUL_HTTP_TOKEN", MANAGEMENT);
    let Output { stdout, stderr, .. } = command.output().unwrap();
    // Long lines are wrapped.
    String::from_utf8_lossy(&[stdout, stderr].concat()).split_whitespace().collect::<Vec<_>>().join(" ")
}

#[test]
#[ignore = "slow; run .ci/run"]
fn a_certificate_alone_replicates_nothing_until_the_datacenter_is_added() {
    if Program::under_test().is_consul() {
        return skip("Consul has no admission by name");
    }
    let mut federation = Federation::launch(settings(Member::new("edge", 1, 1))).unwrap();
    federation.dc_mut(0).wait_formed().unwrap();
    (0..2).for_each(|agent| federation.dc_mut(1).node_mut(agent).wait_ready().unwrap());

    let primary = federation.dc(0);
    let edge = federation.dc(1);
    create_reader(primary);
    eventually("the primary has responded", LIMIT, || {
        let status = edge.get(1, "/v1/acl/replication")?;
        Ok(status.status == 200
            && (status.text().contains("has not been added") || status.json()?["ReplicatedIndex"] != 0))
    })
    .unwrap();
    assert_eq!(stored_in(edge, &[MANAGEMENT, READER_POLICY, "global-management"]), [] as [PathBuf; 0]);

    let advice = "tribune federation add edge";
    let status = tribune(edge, 1, &["status"]);
    assert!(status.contains(advice), "{status}");
    eventually("the primary reports it too", LIMIT, || Ok(tribune(primary, 0, &["status"]).contains(advice))).unwrap();
    eventually("the refusal is logged", LIMIT, || Ok(edge.node(0).log().contains(advice))).unwrap();

    let refused = tribune(edge, 1, &["acl", "setup"]);
    assert!(refused.contains(advice) && refused.ends_with("run this command again."), "{refused}");

    let admitted = tribune(primary, 0, &["federation", "add", "edge"]);
    assert!(admitted.contains("edge is added") && !admitted.contains("take over"), "{admitted}");
    let setup = tribune(edge, 1, &["acl", "setup"]);
    assert_eq!(setup.matches("agent and DNS tokens set.").count(), 1, "{setup}");
    let tokens = read(primary, 0, "/v1/acl/tokens", MANAGEMENT).text();
    assert_eq!(tokens.matches("Agent of ").count(), 1, "only the addressed agent gets a token: {tokens}");
    wait_for_token(edge, READER, true);
    assert_eq!(stored_in(edge, &[MANAGEMENT, READER]), [] as [PathBuf; 0]);
    let admissions = read(edge, 1, "/v1/tribune/acl/datacenters", MANAGEMENT).json().unwrap();
    assert_eq!(admissions, json!([{"Datacenter": "dc1"}, {"Datacenter": "edge"}]));

    tribune(primary, 0, &["federation", "add", "-undo", "edge"]);
    wait_for_replication_error(edge, "has not been added");
    wait_for_token(edge, READER, true);
}

#[test]
#[ignore = "slow; run .ci/run"]
fn a_secondary_stores_only_hashes_and_verifies_them_offline_and_after_a_promotion() {
    if Program::under_test().is_consul() {
        return skip("Consul replicates secrets");
    }
    let mut settings = settings(Member::new("dc2", 1, 1));
    settings.configuration["acl"]["tokens"]["replication"] = json!(MANAGEMENT);
    let federation = Federation::start_with(settings).unwrap();
    let primary = federation.dc(0);
    let secondary = federation.dc(1);
    create_reader(primary);
    wait_for_token(secondary, READER, true);
    assert_eq!(stored_in(secondary, &[MANAGEMENT, READER]), [] as [PathBuf; 0]);

    let local = json!({"Local": true, "Policies": [{"Name": "global-management"}]});
    let local = secondary.node(1).put("/v1/acl/token", &local).unwrap().json().unwrap();
    let local = local["SecretID"].as_str().unwrap();
    let secret_at = |cluster, target, token| read(cluster, 1, target, token).json().unwrap()["SecretID"].clone();
    assert_eq!(secret_at(secondary, READER_PATH, MANAGEMENT), READER);
    assert_eq!(secret_at(secondary, READER_PATH, local), HIDDEN);
    let listed = read(secondary, 1, "/v1/acl/tokens", MANAGEMENT).text();
    assert!(listed.contains(READER) && listed.contains(local), "{listed}");
    assert!(!read(secondary, 1, "/v1/acl/tokens", local).text().contains(READER));
    for cluster in [primary, secondary] {
        assert_eq!(read(cluster, 0, "/v1/acl/token/self", READER_HASH).status, 403);
    }

    federation.set_all(LinkCondition::Silent).unwrap();
    assert_eq!(secret_at(secondary, "/v1/acl/token/self", READER), READER);
    assert_eq!(secret_at(secondary, READER_PATH, MANAGEMENT), HIDDEN);
    federation.set_all(LinkCondition::Open).unwrap();

    eventually("the primary is reachable again", LIMIT, || Ok(secret_at(secondary, READER_PATH, MANAGEMENT) == READER))
        .unwrap();
    let written = secondary.node(1).put("/v1/acl/token", &json!({})).unwrap().json().unwrap();
    assert_eq!(read(secondary, 0, "/v1/acl/token/self", written["SecretID"].as_str().unwrap()).status, 200);

    assert!(!stored_in(primary, &[READER]).is_empty());
    let promoted = secondary;
    promoted.send_until_ok(0, &Request::new("PUT", "/v1/tribune/datacenters/dc2/primary")).unwrap();
    assert_eq!(Request::new("PUT", "/v1/acl/bootstrap").send_within(promoted.http(0), LIMIT).unwrap().status, 403);
    let mut token = read(promoted, 0, READER_PATH, MANAGEMENT).json().unwrap();
    assert_eq!(token["SecretID"], HIDDEN);
    token["Description"] = json!("updated after the promotion");
    promoted.node(0).put(READER_PATH, &token).unwrap();

    let demoted = primary;
    demoted.send_until_ok(0, &Request::new("PUT", "/v1/tribune/datacenters/dc2/primary")).unwrap();
    wait_until_erased(demoted, &[MANAGEMENT, READER]);
    eventually("the former primary replicates", LIMIT, || {
        Ok(read(demoted, 0, "/v1/acl/token/self", READER).text().contains("updated after the promotion"))
    })
    .unwrap();
}

#[test]
#[ignore = "slow; run .ci/run"]
fn restore_in_secondary_hashes_secrets_and_erases_log_while_follower_is_down() {
    if Program::under_test().is_consul() {
        return skip("Consul replicates secrets");
    }
    let mut settings = settings(Member::new("dc2", 3, 0));
    settings.configuration["acl"]["tokens"]["replication"] = json!(MANAGEMENT);
    let mut federation = Federation::start_with(settings).unwrap();
    create_reader(federation.dc(0));
    let archive = federation.dc(0).send_until_ok(0, &Request::new("GET", "/v1/snapshot")).unwrap().body;

    let secondary = federation.dc_mut(1);
    let (leader, followers) = secondary.roles().unwrap();
    let erasures = |cluster: &TestCluster| cluster.node(leader).log().matches("erased global token secrets").count();
    let erasures_before = erasures(secondary);
    secondary.kill(followers[0]).unwrap();
    secondary.send_until_ok(leader, &Request::new("PUT", "/v1/snapshot?force").body(archive)).unwrap();
    assert_eq!(stored_in(secondary, &[MANAGEMENT, READER]), [] as [PathBuf; 0]);
    eventually("the log is rewritten after the restore", LIMIT, || Ok(erasures(secondary) > erasures_before)).unwrap();

    secondary.restart(followers[0]).unwrap();
    secondary.send_until_ok(followers[0], &Request::new("GET", "/v1/catalog/nodes?consistent")).unwrap();
    assert_eq!(stored_in(secondary, &[MANAGEMENT, READER]), [] as [PathBuf; 0]);
}

/// The backup job of a migrated secondary has a local token.
#[test]
#[ignore = "slow; run .ci/run"]
fn a_local_token_saves_a_snapshot_of_a_secondary_unless_that_has_a_global_secret() {
    if Program::under_test().is_consul() {
        return skip("its snapshots have all secrets");
    }
    let mut federation = Federation::launch(settings(Member::new("edge", 1, 0))).unwrap();
    federation.dc_mut(0).wait_formed().unwrap();
    federation.dc_mut(1).node_mut(0).wait_ready().unwrap();
    let primary = federation.dc(0);
    let edge = federation.dc(1);
    create_reader(primary);
    let is_added = || Ok(tribune(primary, 0, &["federation", "add", "edge"]).contains("edge is added"));
    eventually("the datacenter is added", LIMIT, is_added).unwrap();
    wait_for_token(edge, READER, true);

    let body = json!({"Local": true, "Policies": [{"Name": "global-management"}]});
    let token = edge.node(0).put("/v1/acl/token", &body).unwrap().json().unwrap();
    let local = token["SecretID"].as_str().unwrap();
    let saved = read(edge, 0, "/v1/snapshot", local);
    assert_eq!(saved.status, 200, "{}", saved.text());

    let query = |token: &str| json!({"Name": "q", "Token": token, "Service": {"Service": "web"}});
    let create = Request::new("POST", "/v1/query").body(query(READER).to_string());
    let created = edge.send_until_ok(0, &create).unwrap().json().unwrap();
    let refused = read(edge, 0, "/v1/snapshot", local);
    assert!(refused.status == 403 && refused.text().contains("give that query a local token"), "{}", refused.text());
    assert_eq!(read(edge, 0, "/v1/snapshot", MANAGEMENT).status, 200);

    let path = format!("/v1/query/{}", created["ID"].as_str().unwrap());
    edge.node(0).put(&path, &query("of-no-token")).unwrap();
    let refused = read(edge, 0, "/v1/snapshot", local);
    assert!(refused.status == 403 && refused.text().contains("deleted or unknown"), "{}", refused.text());

    edge.node(0).put(&path, &query(local)).unwrap();
    assert_eq!(read(edge, 0, "/v1/snapshot", local).status, 200);
}
