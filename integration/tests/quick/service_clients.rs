//! Every server reports a service's clients, whichever server they queried over HTTP or DNS.

use std::thread;

use hickory_proto::rr::RecordType;
use serde_json::{Value, json};
use tribune_integration::{DnsProbe, Request, TestCluster, TestNode, eventually};

use crate::LIMIT;

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn every_server_reports_the_clients_of_a_service() {
    let cluster = TestCluster::start(3, 1).unwrap();
    let agent = cluster.clients().start;
    let service = json!({"Name": "web", "Port": 80}).to_string();
    cluster.send_until_ok(agent, &Request::new("PUT", "/v1/agent/service/register").body(service)).unwrap();
    let mut index = String::new();
    eventually("the service is in the catalog", LIMIT, || {
        let response = cluster.get(0, "/v1/health/service/web")?;
        index = response.header("x-consul-index").unwrap_or_default().to_owned();
        Ok(response.json()? != json!([]))
    })
    .unwrap();

    let server = cluster.http(0);
    let watching = thread::spawn(move || {
        // The catalog may still change for other reasons.
        loop {
            let watch = format!("/v1/health/service/web?wait=30s&index={index}");
            let response =
                Request::new("GET", &watch).header("User-Agent", "watcher/1.0 (x)").send_within(server, LIMIT)?;
            response.header("x-consul-index").unwrap_or_default().clone_into(&mut index);
            if response.text().contains("_service_maintenance") {
                return anyhow::Ok(());
            }
        }
    });

    DnsProbe::new(cluster.node(1).dns()).query("web.service.consul.", RecordType::SRV).unwrap();
    cluster.get(agent, "/v1/health/service/web").unwrap();
    let query = json!({"Name": "nearby", "Service": {"Service": "web"}}).to_string();
    cluster.send_until_ok(0, &Request::new("POST", "/v1/query").body(query)).unwrap();
    cluster.send_until_ok(0, &Request::new("GET", "/v1/query/nearby/execute").header("User-Agent", "query")).unwrap();

    let clients_at = |server| -> anyhow::Result<Value> {
        Ok(cluster.get(server, "/v1/tribune/clients?service=web")?.json()?["Services"][0]["Clients"].clone())
    };
    for server in cluster.servers() {
        eventually("all clients are reported", LIMIT, || {
            let clients = clients_at(server)?;
            let has = |program: &str, waiting: u32| {
                clients.as_array().is_some_and(|all| {
                    all.iter().any(|client| client["Program"] == program && client["Waiting"] == waiting)
                })
            };
            Ok(has("watcher/1.0", 1) && has("DNS", 0) && has("query", 0))
        })
        .unwrap();
    }

    let maintenance = "/v1/agent/service/maintenance/web?enable=true";
    cluster.send_until_ok(agent, &Request::new("PUT", maintenance)).unwrap();
    watching.join().unwrap().unwrap();
    eventually("no blocking query remains", LIMIT, || {
        Ok(clients_at(2)?.as_array().unwrap().iter().all(|client| client["Waiting"] == 0))
    })
    .unwrap();
}

#[test]
fn each_client_of_a_cached_read_is_counted_even_before_its_service_exists() {
    let node = TestNode::start().unwrap();
    let read_as =
        |program: &str| Request::new("GET", "/v1/health/service/web").header("User-Agent", program).send(node.http());
    for program in ["a", "b"] {
        assert_eq!(read_as(program).unwrap().json().unwrap(), json!([]));
    }
    node.put("/v1/catalog/register", &json!({"Node": "n", "Address": "10.0.0.1", "Service": {"Service": "web"}}))
        .unwrap();
    for program in ["c", "d", "e", "tribune-ui", "tribune-cli"] {
        assert_eq!(read_as(program).unwrap().status, 200);
    }

    let clients = node.json("/v1/tribune/clients?service=web").unwrap()["Services"][0]["Clients"].clone();
    let callers = node.json("/v1/tribune/callers?service=web").unwrap()["Callers"].clone();
    for list in [clients, callers] {
        let mut programs: Vec<_> = list.as_array().unwrap().iter().map(|it| it["Program"].as_str().unwrap()).collect();
        programs.sort_unstable();
        assert_eq!(programs, ["a", "b", "c", "d", "e"]);
    }
}
