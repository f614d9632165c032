//! `/v1/event/…`.

use std::sync::atomic::{AtomicU64, Ordering};

use futures::future::BoxFuture;
use serde_json::json;
use tribune_core::event::Event;
use tribune_http::{OperationError, ReceivedEvents, UserEvents};

use crate::node::TestNode;

/// Delivers events immediately, and only to the local node.
#[derive(Default)]
pub(crate) struct Post {
    inbox: ReceivedEvents,
    ltime: AtomicU64,
}

impl UserEvents for Post {
    fn fire_event(&self, mut event: Event) -> BoxFuture<'_, Result<Event, OperationError>> {
        Box::pin(async move {
            if event.payload.len() > 512 {
                return Err(OperationError::Failed("user event exceeds configured limit of 512 bytes".to_owned()));
            }
            event.ltime = self.ltime.fetch_add(1, Ordering::Relaxed) + 2;
            self.inbox.add_event(event.clone());
            Ok(event)
        })
    }

    fn received_events(&self) -> &ReceivedEvents {
        &self.inbox
    }
}

#[tokio::test]
async fn events_are_sent_and_listed() {
    let node = TestNode::start().await;
    let empty = node.get("/v1/event/list").await;
    assert_eq!((empty.index(), empty.json()), (1, json!([])));

    let sent = node.put("/v1/event/fire/deploy?node=n.&service=web&tag=a", "hello").await.json();
    assert_eq!(sent["Payload"], json!("aGVsbG8="));
    assert_eq!((&sent["Version"], &sent["LTime"]), (&json!(1), &json!(0)));
    node.put_ok("/v1/event/fire/other", "").await;

    let all = node.get("/v1/event/list").await.json();
    assert_eq!((&all[0]["ID"], &all[0]["LTime"]), (&sent["ID"], &json!(2)));
    assert_eq!(
        all[1],
        json!({"ID": all[1]["ID"], "Name": "other", "Payload": null, "NodeFilter": "", "ServiceFilter": "",
               "TagFilter": "", "Version": 1, "LTime": 3})
    );

    let named = node.get("/v1/event/list?name=deploy").await;
    assert_eq!(named.json().as_array().unwrap().len(), 1);
    let (first, second) = uuid::Uuid::parse_str(sent["ID"].as_str().unwrap()).unwrap().as_u64_pair();
    assert_eq!(named.index(), first ^ second, "the Go client derives the index from the ID");
    assert!(named.index() < 1 << 31);
}

#[tokio::test]
async fn event_list_supports_blocking() {
    let node = TestNode::start().await;
    let first = node.get("/v1/event/list?name=a").await.index();
    let waiting = async { node.get(&format!("/v1/event/list?name=a&index={first}&wait=60s")).await };

    let sending = async {
        tokio::task::yield_now().await;
        node.put_ok("/v1/event/fire/b", "").await;
        node.put_ok("/v1/event/fire/a", "x").await;
    };
    let (response, ()) = tokio::join!(waiting, sending);
    assert_eq!(response.json()[0]["Name"], json!("a"));

    // Any outdated index returns immediately, whether it is larger or smaller.
    assert_ne!(node.get("/v1/event/list?name=a&index=5&wait=60s").await.index(), first);
    let same = format!("/v1/event/list?name=a&index={}&wait=10ms", response.index());
    assert_eq!(node.get(&same).await.index(), response.index());
}

#[tokio::test]
async fn invalid_events_are_rejected() {
    let node = TestNode::start().await;
    assert_eq!(node.put("/v1/event/fire/", "").await.status_and_text(), (400, "Missing name"));
    assert_eq!(
        node.put("/v1/event/fire/x?tag=a", "").await.status_and_text(),
        (500, "Cannot provide tag filter without service filter")
    );
    let bad = node.put("/v1/event/fire/x?node=(", "").await;
    assert!(bad.text().starts_with("Invalid node filter: error parsing regexp"), "{}", bad.text());
    assert_eq!(node.put("/v1/event/fire/x", &"x".repeat(600)).await.status, 500);
    assert_eq!(node.get("/v1/event/list?index=x").await.status_and_text(), (400, "Invalid index"));
}
