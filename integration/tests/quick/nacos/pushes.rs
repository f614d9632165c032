//! Pushes that repair what a client has missed.

use serde_json::json;
use tribune_integration::eventually;

use crate::LIMIT;
use crate::fixtures::nacos::{send, start_node};
use crate::fixtures::nacos_grpc::GrpcClient;

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn a_list_and_an_unanswered_notification_are_repeated() {
    let node = start_node(json!({}));
    let client = GrpcClient::connect(&node, "");
    client.subscribe("web");
    let contexts = json!([{"dataId": "unchanged"}, {"dataId": "app"}]);
    client.succeed("ConfigBatchListenRequest", json!({"configListenContexts": contexts}));
    send(&node, "POST", "cs/configs?dataId=app&content=x", &[]);

    let notifications = || client.pushes("ConfigChangeNotifyRequest");
    eventually("both are repeated", LIMIT, || Ok(client.lists("web").len() > 1 && notifications().len() > 1)).unwrap();
    assert!(notifications().iter().all(|it| it["dataId"] == "app"), "{:?}", notifications());
}
