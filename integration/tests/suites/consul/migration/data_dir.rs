//! The cold migration: Tribune's agents start on the data directories of Consul's.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tribune_integration::eventually;

use super::workload::Workload;
use crate::consul::lab::{APP, ROOT, Site, has_length};
use crate::fixtures::token_api::{Api, LIMIT};

/// How long the client agent stays down after the restore. It is longer than a leader waits before it removes the
/// nodes that have no member.
const DOWNTIME: Duration = Duration::from_secs(65);

/// Returns the content of all files below `directory`, except Tribune's.
fn files_of_consul(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    let read = |path: PathBuf| {
        if path.is_dir() {
            files_of_consul(&path)
        } else {
            BTreeMap::from([(path.clone(), std::fs::read(path).unwrap())])
        }
    };
    paths.filter(|path| !path.ends_with("tribune")).flat_map(read).collect()
}

#[test]
#[ignore = "needs Consul; run .ci/consul"]
fn agents_take_over_their_data_directories_and_no_instance_goes_missing() {
    let mut site = Site::start(3);
    let client = site.client();
    let consul = site.consul_api(site.client());
    let workload = Workload::prepare(consul.0);

    // These two must outlast the downtime.
    let app = Api(consul.0, APP);
    app.put(
        "/v1/agent/service/register",
        &json!({"ID": "renewed", "Name": "web", "Port": 2, "Check": {"TTL": "10m", "Status": "passing"}}),
    );
    app.put("/v1/agent/check/pass/service:renewed", &Value::Null);

    let session = app
        .put("/v1/session/create", &json!({"Checks": ["serfHealth", "service:renewed", "service:probed"]}))["ID"]
        .clone();
    app.put(&format!("/v1/kv/app/leader?acquire={}", session.as_str().unwrap()), &Value::Null);
    let gone = json!({"Node": "gone", "Address": "10.0.0.1", "Check": {"CheckID": "serfHealth", "Status": "passing"}});
    consul.put("/v1/catalog/register", &gone);

    let archive = consul.try_send("GET", "/v1/snapshot", "").unwrap().body;
    let before = consul.get("/v1/catalog/node/dc1-client-0");
    (0..=client).for_each(|host| site.consul.kill(host).unwrap());
    let directories: Vec<_> = (0..=client).map(|host| site.consul.node(host).data_dir()).collect();
    let files: Vec<_> = directories.iter().map(|directory| files_of_consul(directory)).collect();

    let mut tribune = site.start_servers_on(&directories, &json!({"restored_node_timeout": "80s"}));
    let root = Api(tribune.http(0), ROOT);
    // A follower knows the leader before it has caught up, and cannot judge a token until then.
    let is_ready = || root.try_send("GET", "/v1/tribune/ready", "").is_ok_and(|response| response.status == 200);
    eventually("the server is ready", LIMIT, || Ok(is_ready())).unwrap();
    let restored = root.try_send("PUT", "/v1/snapshot", archive).unwrap();
    assert_eq!(restored.status, 200, "{}", restored.text());

    let assert_intact = || {
        assert!(has_length(2)(&root.get("/v1/health/service/web?passing")), "{}", root.get("/v1/health/service/web"));
        assert_eq!(root.get("/v1/kv/app/leader")[0]["Session"], session);
    };
    let started = Instant::now();
    eventually("the downtime ends", LIMIT, || Ok((assert_intact(), started.elapsed() > DOWNTIME).1)).unwrap();
    assert_eq!(root.get("/v1/catalog/node/gone")["Node"]["Node"], "gone");

    tribune.restart(client).unwrap();
    let is_removed = || root.get("/v1/catalog/node/gone").is_null();
    eventually("the node without an agent is removed", LIMIT, || Ok((assert_intact(), is_removed()).1)).unwrap();

    // The agent writes with the tokens that Consul's had.
    let app = Api(tribune.http(client), APP);
    assert_eq!(root.get("/v1/catalog/node/dc1-client-0")["Node"]["ID"], before["Node"]["ID"]);
    assert_eq!(app.get("/v1/agent/checks")["_service_maintenance:drained"]["Notes"], "repair");
    app.put("/v1/agent/service/deregister/drained", &Value::Null);
    app.put("/v1/agent/check/warn/service:renewed", &Value::Null);
    root.wait_for("/v1/health/state/warning", has_length(1));
    // The import happens once.
    tribune.kill(client).unwrap();
    tribune.restart(client).unwrap();
    app.wait_for("/v1/agent/services", |services| services["probed"].is_object() && services["drained"].is_null());
    assert!(directories.iter().map(|directory| files_of_consul(directory)).eq(files), "a file of Consul has changed");
    drop(workload);
}
