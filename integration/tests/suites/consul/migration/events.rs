//! User events across switches.

use serde_json::{Value, json};

use crate::consul::lab::{ROOT, Site, has_length};
use crate::fixtures::token_api::Api;

#[test]
#[ignore = "needs Consul; run .ci/consul"]
fn no_event_is_listed_again_after_a_switch() {
    let site = Site::start(1);
    let tribune = site.start_proxies(&json!({}));
    let root = Api(tribune.http(site.client()), ROOT);
    for action in ["run", "undo", "run"] {
        root.put("/v1/event/fire/deploy", &Value::Null);
        root.wait_for("/v1/event/list", has_length(1));
        root.cli(&["takeover", action]).unwrap();
        assert_eq!(root.get("/v1/event/list"), json!([]), "after {action}");
    }
}
