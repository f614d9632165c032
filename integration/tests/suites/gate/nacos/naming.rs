//! Nacos instances are visible to DNS, Consul's clients and other datacenters.

use hickory_proto::rr::RecordType;
use serde_json::json;
use tribune_integration::{DnsProbe, Member, Request, eventually};

use crate::LIMIT;
use crate::fixtures::nacos::{assert_response, start_datacenters, wait_for_catalog};
use crate::fixtures::nacos_grpc::GrpcClient;

#[test]
#[ignore = "slow; run .ci/run"]
fn instances_are_shared_with_dns_consul_clients_and_other_datacenters() {
    let federation = start_datacenters(vec![Member::new("dc1", 3, 1), Member::new("dc2", 1, 0)]);
    let agent = federation.dc(0).node(3);
    let server = federation.dc(0).node(1);
    let remote = federation.dc(1).node(0);
    let subscriber = GrpcClient::connect(server, "");
    let fields = json!({"namespace": "dev", "groupName": "pay", "serviceName": "Web", "subscribe": true});
    subscriber.succeed("SubscribeServiceRequest", fields.clone());

    let application = GrpcClient::connect(agent, "");
    let instance =
        json!({"ip": "10.0.0.9", "port": 80, "weight": 1.5, "clusterName": "east", "metadata": {"a.b": "c"}});
    let mut request = json!({"namespace": "dev", "groupName": "pay", "serviceName": "web", "type": "registerInstance"});
    request["instance"] = instance;
    assert_eq!(application.succeed("InstanceRequest", request)["type"], "registerInstance");

    let entry = wait_for_catalog(remote, "dev--pay__web?dc=dc1&passing", 1).remove(0);
    assert_eq!(entry["Service"]["ID"], "dev--pay__web-10.0.0.9-80-east");
    assert_eq!((&entry["Service"]["Meta"]["a.b"], &entry["Service"]["Weights"]["Passing"]), (&json!("c"), &json!(2)));
    let look_up = || DnsProbe::new(agent.dns()).query("east.dev--pay__web.service.consul.", RecordType::SRV);
    eventually("DNS has the instance", LIMIT, || Ok(look_up()?.answers.len() == 1)).unwrap();

    subscriber.wait_for_push("Web", &[80]);
    let clients = || server.get("/v1/tribune/clients?service=dev--pay__web");
    eventually("the subscriber counts as a client", LIMIT, || Ok(clients()?.text().contains("\"Nacos\""))).unwrap();
    let expected = json!({
        "instanceId": "10.0.0.9#80#east#pay@@Web", "ip": "10.0.0.9", "port": 80, "weight": 1.5, "healthy": true,
        "enabled": true, "ephemeral": true, "clusterName": "east", "serviceName": "pay@@Web", "metadata": {"a.b": "c"},
    });
    assert_eq!(subscriber.succeed("ServiceQueryRequest", fields.clone())["serviceInfo"]["hosts"], json!([expected]));
    assert_eq!(subscriber.succeed("ServiceListRequest", fields)["serviceNames"], json!(["web"]));

    let query = json!({"Name": "any-billing", "Service": {"Service": "billing", "Failover": {"Datacenters": ["dc2"]}}});
    assert_response(&Request::new("POST", "/v1/query").body(query.to_string()).send(server.http()).unwrap(), 200, "ID");
    let names = ["billing.service.dc2.consul", "any-billing.query.consul"];
    for client in [&application, &subscriber] {
        names.iter().for_each(|name| {
            drop(client.call("SubscribeServiceRequest", json!({"serviceName": name, "subscribe": true})))
        });
    }
    remote.put("/v1/agent/service/register", &json!({"Name": "billing", "Port": 81})).unwrap();
    for client in [&application, &subscriber] {
        names.iter().for_each(|name| client.wait_for_push(name, &[81]));
    }
    let unknown = subscriber.call("ServiceQueryRequest", json!({"serviceName": "billing.service.dc9.consul"}));
    assert_eq!(unknown["errorCode"], 500, "{unknown}");

    drop(application);
    subscriber.wait_for_push("Web", &[]);
    let pushes = subscriber.pushes("NotifySubscriberRequest");
    let lists = pushes.iter().map(|it| &it["serviceInfo"]).filter(|it| it["name"] == "Web");
    let times: Vec<u64> = lists.map(|it| it["lastRefTime"].as_u64().unwrap()).collect();
    assert!(times.is_sorted_by(|earlier, later| earlier < later), "{times:?}");
}
