//! Checks that the responses that a client agent rebuilds from deltas equal those of its server.

use serde_json::json;
use tribune_integration::{ClusterSettings, Request, TestCluster, eventually};

use crate::LIMIT;

const INSTANCES: u64 = 100;
const CHANGES: u64 = 30;
const ROUTES: [&str; 2] = ["/v1/health/service/web", "/v1/catalog/service/web"];
const ENCODINGS: [&str; 2] = ["identity", "gzip"];

#[test]
#[ignore = "slow; run .ci/run"]
fn responses_rebuilt_from_deltas_equal_those_of_the_server() {
    let configuration = json!({"telemetry": {"prometheus_retention_time": "10m", "disable_hostname": true}});
    let settings = ClusterSettings { servers: 1, clients: 1, configuration, ..ClusterSettings::default() };
    let cluster = TestCluster::start_with(settings).unwrap();
    let server = cluster.servers().start;
    let agent = cluster.clients().start;
    for node in 0..INSTANCES {
        register(&cluster, node, 80);
    }

    let mut index = "0".to_owned();
    for change in 0..=CHANGES {
        // Most rounds change two distant instances, and some add one.
        register(&cluster, change, 1000 + change);
        register(&cluster, INSTANCES + 10 - change, 1000 + change);
        let known = index.clone();
        for (route, encoding) in ROUTES.into_iter().flat_map(|route| ENCODINGS.map(|encoding| (route, encoding))) {
            let request = Request::new("GET", &format!("{route}?index={known}")).header("Accept-Encoding", encoding);
            let rebuilt = request.send(cluster.http(agent)).unwrap();
            let whole = request.send(cluster.http(server)).unwrap();
            assert_eq!((rebuilt.status, whole.status), (200, 200));
            assert!(rebuilt.body == whole.body, "{route} with {encoding} after change {change}");
            for name in ["content-encoding", "content-type", "x-consul-index", "x-tribune-delta", "x-tribune-digest"] {
                assert_eq!(rebuilt.header(name), whole.header(name), "{name}");
            }
            index = whole.header("x-consul-index").unwrap().to_owned();
        }
    }

    let deltas = CHANGES * (ROUTES.len() * ENCODINGS.len()) as u64;
    let mut metrics = String::new();
    let counted = eventually("every response after the first was a delta", LIMIT, || {
        metrics = cluster.node(agent).get("/v1/agent/metrics?format=prometheus")?.text();
        Ok(metrics.contains(&format!("\nconsul_tribune_stream_deltas {deltas}\n")))
    });
    assert!(counted.is_ok(), "{metrics}");
}

fn register(cluster: &TestCluster, node: u64, port: u64) {
    let body =
        json!({"Node": format!("node-{node}"), "Address": "10.0.0.1", "Service": {"Service": "web", "Port": port}});
    let request = Request::new("PUT", "/v1/catalog/register").body(body.to_string());
    cluster.send_until_ok(cluster.servers().start, &request).unwrap();
}
