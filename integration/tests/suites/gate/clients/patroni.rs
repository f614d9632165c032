//! Patroni electing a PostgreSQL leader through Tribune, with a token limited to its own keys.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use tempfile::TempDir;
use tribune_integration::{Client, NodeSettings, TestNode, eventually, free_port};

use super::python::python_with;
use crate::LIMIT;

/// Debian's parent directory of the per-version PostgreSQL directories.
const POSTGRESQL: &str = "/usr/lib/postgresql";
const RULES: &str = r#"key_prefix "service/pg/" { policy = "write" } session_prefix "" { policy = "write" }"#;
const KEYS: [&str; 6] = ["config", "initialize", "leader", "members/one", "members/two", "status"];

#[test]
#[ignore = "needs a client; run .ci/run"]
fn patroni_elects_a_leader_and_fails_over() {
    let python = python_with("patroni, psycopg", "patroni[consul] psycopg[binary]");
    let binaries = postgresql();
    let node = TestNode::start_with(NodeSettings::with_access_control()).unwrap();
    let token = node.token("patroni", RULES).unwrap();
    let dir = TempDir::with_prefix("tribune-test-").unwrap();
    // PostgreSQL refuses to run as root, so another user needs access to its directory.
    fs::set_permissions(dir.path(), Permissions::from_mode(0o777)).unwrap();
    let start = |name: &'static str| {
        let file = dir.path().join(format!("{name}.yml"));
        fs::write(&file, configuration(name, node.http().port(), &token, dir.path(), &binaries)).unwrap();
        Member::start(&python, &file)
    };

    let one = start("one");
    one.wait_for(&node, "leader", "one");
    let two = start("two");
    two.wait_for(&node, "members/two", r#""state":"running""#);
    let keys = node.json("/v1/kv/service/pg/?keys").unwrap();
    assert_eq!(keys, serde_json::json!(KEYS.map(|key| format!("service/pg/{key}"))));
    drop(one);
    two.wait_for(&node, "leader", "two");
}

/// One Patroni and its PostgreSQL, which ends with it.
struct Member {
    patroni: Client,
    log: PathBuf,
}

impl Member {
    fn start(python: &Path, configuration: &Path) -> Self {
        let log = configuration.with_extension("log");
        let python = python.display().to_string();
        let configuration = configuration.display().to_string();
        let patroni = [python.as_str(), "-m", "patroni", &configuration];
        let as_postgres = ["setpriv", "--reuid=postgres", "--regid=postgres", "--clear-groups"];
        let is_root = nix::unistd::geteuid().is_root();
        let words = if is_root { [as_postgres, patroni].concat() } else { patroni.to_vec() };
        Self { patroni: Client::start(Path::new(words[0]), &words[1..], &log).unwrap(), log }
    }

    /// Waits until a key of the cluster has this in its value.
    fn wait_for(&self, node: &TestNode, key: &str, text: &str) {
        let waited = eventually("Patroni writes its key", LIMIT, || {
            let response = node.get(&format!("/v1/kv/service/pg/{key}?raw"))?;
            Ok(response.status == 200 && response.text().contains(text))
        });
        let log = fs::read_to_string(&self.log).unwrap_or_default();
        assert!(waited.is_ok(), "{key} never had {text}; Patroni's log:\n{log}");
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        // Killed at once, it would leave its PostgreSQL behind.
        if let Err(error) = self.patroni.end() {
            eprintln!("Patroni does not end: {error:#}");
        }
    }
}

/// Returns the directory with the installed PostgreSQL binaries.
fn postgresql() -> PathBuf {
    let versions = fs::read_dir(POSTGRESQL).into_iter().flatten().flatten();
    let found = versions.map(|version| version.path().join("bin")).find(|dir| dir.join("initdb").is_file());
    found.expect("this test needs PostgreSQL: apt-get install postgresql")
}

fn configuration(name: &str, http: u16, token: &str, dir: &Path, binaries: &Path) -> String {
    let rest = free_port().unwrap();
    let port = free_port().unwrap();
    let dir = dir.display();
    let binaries = binaries.display();
    format!(
        r#"scope: pg
name: {name}
restapi: {{listen: "127.0.0.1:{rest}", connect_address: "127.0.0.1:{rest}"}}
consul: {{host: "127.0.0.1:{http}", token: "{token}"}}
bootstrap:
  dcs: {{ttl: 20, loop_wait: 1, retry_timeout: 3}}
  initdb: [{{encoding: UTF8}}, {{auth: trust}}, no-sync]
postgresql:
  listen: "127.0.0.1:{port}"
  connect_address: "127.0.0.1:{port}"
  data_dir: {dir}/{name}
  bin_dir: {binaries}
  pgpass: {dir}/{name}.pgpass
  authentication: {{replication: {{username: postgres}}, superuser: {{username: postgres}}}}
  parameters: {{unix_socket_directories: {dir}, shared_buffers: 16MB, fsync: "off"}}
  pg_hba: [host all all 127.0.0.1/32 trust, host replication all 127.0.0.1/32 trust, local all all trust]
"#
    )
}
