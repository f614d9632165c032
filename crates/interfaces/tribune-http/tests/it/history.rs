//! Tests of the history (pages, long polls and streams) and of the times at which checks entered their status.

use axum::body::Body;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::Request;
use http_body_util::BodyExt;
use serde_json::{Value, json};
use tokio::time::{Instant, timeout};
use tribune_core::acl::DefaultPolicy;
use tribune_core::{CommonFeatureLevel, FeatureLevel, Index, Timestamp};

use crate::acl::{bootstrap, prepare, start};
use crate::node::{TIMEOUT, TestNode};

async fn set_check(node: &TestNode, status: &str) {
    let body = format!(
        r#"{{"Node":"far","Address":"10.0.0.8","Service":{{"ID":"web-1","Service":"web","Port":80}},
            "Check":{{"CheckID":"c","Name":"HTTP","ServiceID":"web-1","Status":"{status}","Output":"is {status}"}}}}"#
    );
    node.put_ok("/v1/catalog/register", &body).await;
}

/// Returns the kind and action of each change in a response.
fn change_summaries(response: &Value) -> Vec<String> {
    let changes = response["Changes"].as_array().unwrap();
    let text = |change: &Value| {
        assert!(change["Time"].as_str().unwrap().ends_with('Z'), "{change}");
        format!("{} {}", change["Kind"].as_str().unwrap(), change["What"].as_str().unwrap())
    };
    changes.iter().map(text).collect()
}

#[tokio::test]
async fn changes_are_listed_in_order() {
    let node = TestNode::start().await;
    set_check(&node, "passing").await;
    set_check(&node, "critical").await;
    node.put_ok("/v1/kv/a/1", "old").await;
    node.put_ok("/v1/kv/a/1?flags=7", "new").await;
    assert_eq!(node.delete("/v1/kv/a/1").await.status, 200);

    let of_service = node.get("/v1/tribune/history?service=WEB").await.json();
    assert_eq!(change_summaries(&of_service), ["instance added", "check added", "check changed"]);
    let mut transition = of_service["Changes"][2].clone();
    assert_eq!(transition["Author"]["AccessorID"], "");

    for varies in ["Cursor", "Index", "Time", "Author"] {
        transition.as_object_mut().unwrap().remove(varies);
    }
    let expected = json!({
        "Kind": "check", "What": "changed", "Node": "far", "Service": "web", "ServiceID": "web-1", "CheckID": "c",
        "CheckName": "HTTP", "From": "passing", "To": "critical", "Output": "is critical",
    });
    assert_eq!(transition, expected);

    let keys = node.get("/v1/tribune/history?prefix=a/&kind=key").await.json();
    assert_eq!(change_summaries(&keys), ["key written", "key written", "key removed"]);
    let second = &keys["Changes"][1];
    assert_eq!((&second["Value"], &second["Previous"], &second["Flags"]), (&json!("bmV3"), &json!("b2xk"), &json!(7)));
    assert_eq!(keys["Changes"][2]["PreviousBytes"], 3);

    let newest = node.get("/v1/tribune/history?node=far&reverse&limit=2").await.json();
    assert_eq!(change_summaries(&newest), ["check changed", "check added"]);
    let older = newest["Older"].as_str().unwrap();
    let older = node.get(&format!("/v1/tribune/history?node=far&reverse&before={older}")).await.json();
    assert_eq!(change_summaries(&older), ["instance added", "node added"]);
    assert!(older.get("Older").is_none());
    let rest = node.get(&format!("/v1/tribune/history?after={}", newest["Cursor"].as_str().unwrap())).await.json();
    assert_eq!(change_summaries(&rest), [""; 0]);
}

#[tokio::test]
async fn blocking_history_query_wakes_only_on_matching_changes() {
    let node = TestNode::start().await;
    set_check(&node, "passing").await;
    let seen = node.get("/v1/tribune/history").await.json();
    let uri = format!("/v1/tribune/history?service=web&wait=1m&after={}", seen["Cursor"].as_str().unwrap());
    let waits = async { node.get(&uri).await.json() };

    let writes = async {
        node.put_ok("/v1/kv/other", "x").await;
        set_check(&node, "critical").await;
    };
    let (response, ()) = tokio::join!(waits, writes);
    assert_eq!(change_summaries(&response), ["check changed"]);

    let uri = format!("/v1/tribune/history?service=web&wait=10ms&after={}", response["Cursor"].as_str().unwrap());
    let nothing = node.get(&uri).await.json();
    assert_eq!(change_summaries(&nothing), [""; 0]);
}

#[tokio::test]
async fn invalid_parameters_and_expired_cursors_are_rejected() {
    let node = TestNode::start().await;
    for (query, message) in [
        ("after=x", "Invalid cursor"),
        ("reverse&wait=1s", "use ?before"),
        ("kind=checks", "must be one of node, instance, check, key, session, leader"),
        ("key=a&prefix=b", "Cannot specify ?key with ?prefix"),
        ("limit=0", "Invalid limit"),
        ("since=x", "Invalid since"),
    ] {
        let response = node.get(&format!("/v1/tribune/history?{query}")).await;
        assert!(response.status == 400 && response.text().contains(message), "{query}: {}", response.text());
    }

    node.replica.history().note_replaced_state(Index(1000), Timestamp(0));
    let missing = node.get("/v1/tribune/history?after=1.0").await;
    assert_eq!(missing.status, 410);
    let missing: Value = serde_json::from_slice(&missing.body).unwrap();
    assert_eq!(missing["Oldest"], "1001.0");
    assert_eq!(node.get("/v1/tribune/history?after=1001.0").await.status, 200);
}

/// Returns the next chunk of a stream that is not a keepalive.
async fn next_event(body: &mut Body) -> String {
    loop {
        let frame = timeout(TIMEOUT, body.frame()).await.unwrap().unwrap().unwrap();
        let text = String::from_utf8(frame.into_data().unwrap().to_vec()).unwrap();
        if text.contains("data: ") {
            return text;
        }
    }
}

#[tokio::test]
async fn stream_sends_new_changes_and_resumes_from_a_cursor() {
    let node = TestNode::start().await;
    set_check(&node, "passing").await;
    let open = async |last: &str| {
        let request = Request::get("/v1/tribune/history?kind=check").header("accept", "text/event-stream");
        let mut request = request.header("last-event-id", last).body(Body::from(Bytes::new())).unwrap();
        let response = node.http.handle(&mut request).await;
        assert_eq!(response.headers()["content-type"], "text/event-stream");
        response.into_body()
    };
    let mut stream = open("").await;
    set_check(&node, "critical").await;

    let event = next_event(&mut stream).await;
    let (id, data) = event.split_once("\ndata: ").unwrap();
    let change: Value = serde_json::from_str(data.split('\n').next().unwrap()).unwrap();
    assert_eq!((&change["From"], &change["To"]), (&json!("passing"), &json!("critical")));
    drop(stream);
    set_check(&node, "warning").await;
    let event = next_event(&mut open(id.strip_prefix("id: ").unwrap()).await).await;
    assert!(event.contains(r#""From":"critical","To":"warning""#) && event.matches("data: ").count() == 1, "{event}");
}

#[tokio::test]
async fn a_stream_sends_changes_in_a_row_without_a_pause() {
    let node = TestNode::simulated(None).await;
    // A follower of keys does not even pause after changes to other keys.
    for (filter, other_keys) in [("kind=key", &[][..]), ("prefix=app/", &["x", "y"][..])] {
        let request = Request::get(format!("/v1/tribune/history?{filter}")).header("accept", "text/event-stream");
        let mut stream = node.http.handle(&mut request.body(Body::empty()).unwrap()).await.into_body();
        // The first page may be read on another thread, for which a paused clock would not wait.
        node.put_ok("/v1/kv/app/a", filter).await;
        next_event(&mut stream).await;
        tokio::time::pause();
        for round in 0..3 {
            let write = async {
                for key in other_keys.iter().chain(&["app/a"]) {
                    node.put_ok(&format!("/v1/kv/{key}"), &format!("{filter} {round}")).await;
                }
                Instant::now()
            };
            let receive = async { (next_event(&mut stream).await, Instant::now()) };
            let ((event, received_at), written_at) = tokio::join!(receive, write);
            assert!(event.contains("app/a"), "{event}");
            assert_eq!(received_at, written_at, "{filter}");
        }
        tokio::time::resume();
    }
}

#[tokio::test]
async fn since_reports_the_last_status_change() {
    let node = TestNode::start().await;
    set_check(&node, "passing").await;
    assert_eq!(node.get("/v1/tribune/since").await.json(), json!([]));
    assert_eq!(node.get("/v1/tribune/since?service=web").await.json()[0]["Status"], "passing");
    set_check(&node, "critical").await;
    let all = node.get("/v1/tribune/since").await.json();
    let transition = node.get("/v1/tribune/history?service=web&reverse&limit=1").await.json();
    assert_eq!((&all[0]["CheckID"], &all[0]["Since"]), (&json!("c"), &transition["Changes"][0]["Time"]));
    set_check(&node, "critical").await;
    assert_eq!(node.get("/v1/tribune/since").await.json(), all);
}

#[tokio::test]
async fn key_history_requires_list_access() {
    let node = TestNode::with_rules("dc1", DefaultPolicy::Deny, |config| config.requires_key_list = true).await;
    let node = prepare(node).await;
    let root = bootstrap(&node).await;
    root.put("kv/pub/a", json!("x")).await;
    let reader = root.with_rules("reader", r#"key_prefix "pub/" { policy = "read" }"#).await;
    for refused in ["tribune/history?prefix=pub/", "tribune/history?kind=key"] {
        assert_eq!(reader.get(refused).await.status, 403, "{refused}");
    }
    assert_eq!(change_summaries(&reader.get("tribune/history").await.json()), [""; 0]);
    assert_eq!(change_summaries(&reader.get("tribune/history?key=pub/a").await.json()), ["key written"]);
}

#[tokio::test]
async fn lagging_stream_ends_when_its_token_is_deleted() {
    let node = start().await;
    let root = bootstrap(&node).await;
    for number in 0..250 {
        root.put(&format!("kv/pub/{number}"), json!("x")).await;
    }

    let reader = root.with_rules("reader", r#"key_prefix "pub/" { policy = "read" }"#).await;
    let request = Request::get("/v1/tribune/history?kind=key&after=0.0").header("accept", "text/event-stream");
    let mut request = request.header("x-consul-token", &reader.token).body(Body::empty()).unwrap();
    let mut stream = node.http.handle(&mut request).await.into_body();
    let mut seen = next_event(&mut stream).await.matches("data: ").count();
    let own = reader.get("acl/token/self").await.json();
    root.request("DELETE", &format!("acl/token/{}", own["AccessorID"].as_str().unwrap()), "").await;

    while let Some(frame) = timeout(TIMEOUT, stream.frame()).await.unwrap() {
        let text = String::from_utf8(frame.unwrap().into_data().unwrap().to_vec()).unwrap();
        seen += text.matches("data: ").count();
    }
    assert!(seen < 250, "the stream outlived its token");
}

#[tokio::test]
async fn service_summaries_follow_changes() {
    let node = TestNode::start().await;
    node.put_ok(
        "/v1/catalog/register",
        r#"{"Node":"a","Address":"10.0.0.9","Service":{"Service":"db","Tags":["v1"]}}"#,
    )
    .await;
    set_check(&node, "passing").await;

    let lines = async || {
        let all = node.get("/v1/tribune/services").await.json();
        let line = |service: &Value| {
            let counts = ["Passing", "Critical"].map(|status| service[status].as_u64().unwrap());
            format!("{} {counts:?} {}", service["Name"].as_str().unwrap(), service.get("Since").is_some())
        };
        all.as_array().unwrap().iter().map(line).collect::<Vec<_>>()
    };
    assert_eq!(lines().await, ["db [1, 0] false", "web [1, 0] false"]);

    set_check(&node, "critical").await;
    assert_eq!(lines().await, ["db [1, 0] false", "web [0, 1] true"]);
    node.put_ok("/v1/catalog/register", r#"{"Node":"a","Address":"10.0.0.9","Service":{"Service":"cache"}}"#).await;
    node.put_ok("/v1/catalog/deregister", r#"{"Node":"far","ServiceID":"web-1"}"#).await;
    assert_eq!(lines().await, ["cache [1, 0] false", "db [1, 0] false"]);
}

#[tokio::test]
async fn a_summary_counts_an_outage_from_the_loss_of_the_last_usable_instance() {
    let node = TestNode::start().await;
    let summary = async || node.get("/v1/tribune/services?service=web").await.json();
    assert_eq!(summary().await, json!([]));
    node.put_ok("/v1/catalog/register", r#"{"Node":"a","Address":"10.0.0.9","Service":{"Service":"web"}}"#).await;
    set_check(&node, "critical").await;
    assert_eq!(summary().await[0].get("DownSince"), None);

    node.put_ok("/v1/catalog/deregister", r#"{"Node":"a"}"#).await;
    let down = summary().await;
    assert_eq!(down, node.get("/v1/tribune/services").await.json());
    let removal = node.get("/v1/tribune/history?reverse&limit=1").await.json()["Changes"][0].clone();
    assert_eq!((&down[0]["DownSince"], &down[0]["DownIndex"]), (&removal["Time"], &removal["Index"]));

    node.put_ok("/v1/catalog/deregister", r#"{"Node":"far"}"#).await;
    let gone = summary().await;
    assert_eq!((&gone[0]["Critical"], &gone[0]["DownSince"]), (&json!(0), &removal["Time"]));
    assert_eq!(node.get("/v1/tribune/services").await.json(), json!([]));
    assert_eq!(node.get("/v1/tribune/services?service=web&brief").await.status_and_text().0, 400);
}

#[tokio::test]
async fn summaries_count_maintenance_apart_from_failures() {
    let node = TestNode::start().await;
    set_check(&node, "critical").await;
    let check = json!({"CheckID": "_service_maintenance:web-1", "ServiceID": "web-1", "Status": "critical"});
    node.put_ok("/v1/catalog/register", &json!({"Node": "far", "Address": "10.0.0.8", "Check": check}).to_string())
        .await;
    assert_eq!(node.get("/v1/tribune/services?brief").await.json(), json!([{"Name": "web", "Maintenance": 1}]));
    let found = node.get("/v1/tribune/search?matching=far").await.json();
    assert_eq!((&found["Nodes"][0]["Status"], &found["Nodes"][0]["Critical"]), (&json!("maintenance"), &json!(0)));
}

#[tokio::test]
async fn search_finds_each_kind_once_and_ignores_case() {
    let node = TestNode::start().await;
    set_check(&node, "passing").await;
    for key in ["config/Web/a", "config/web/b", "other"] {
        node.put_ok(&format!("/v1/kv/{key}"), "web").await;
    }
    for (query, expected) in
        [("WEB", [1, 0, 0, 2]), ("web&limit=1", [1, 0, 0, 1]), ("web-1", [0, 0, 1, 0]), ("10.0.0.8", [0, 1, 0, 0])]
    {
        let found = node.get(&format!("/v1/tribune/search?matching={query}")).await.json();
        let counts = ["Services", "Nodes", "Instances", "Keys"].map(|kind| found[kind].as_array().unwrap().len());
        assert_eq!(counts, expected, "{query}");
    }
}

#[tokio::test]
async fn the_record_of_a_token_has_its_lifetime_and_no_forged_lines() {
    let node = start().await;
    let root = bootstrap(&node).await;
    let token = root.put("acl/token", json!({"Description": "x\nrole: auditor", "ExpirationTTL": "1h"})).await.json();
    let target = format!("tribune/history?kind=acl&wait=1m&after={}.0", token["CreateIndex"]);
    let change = &root.get(&target).await.json()["Changes"][0];
    let definition = String::from_utf8(STANDARD.decode(change["Value"].as_str().unwrap()).unwrap()).unwrap();
    assert_eq!(definition, "description: x role: auditor\nscope: global\nlifetime: 3600 s\n");
}

/// Returns `[Value, ValueBytes, Previous, PreviousBytes, Withheld]` for each change in a response.
fn values(response: &Value) -> Value {
    let fields = ["Value", "ValueBytes", "Previous", "PreviousBytes", "Withheld"];
    response["Changes"].as_array().unwrap().iter().map(|change| json!(fields.map(|field| &change[field]))).collect()
}

#[tokio::test]
async fn earlier_values_need_write_access() {
    let node = start().await;
    let root = bootstrap(&node).await;
    root.put("kv/app/password", json!(111)).await;
    root.request("DELETE", "kv/app/password", "").await;
    root.put("kv/app/limit", json!(111)).await;
    root.put("kv/app/limit", json!(222)).await;

    let reader = root.with_rules("reader", r#"key_prefix "app/" { policy = "read" }"#).await;
    let hidden = json!([null, null, null, null, "permission"]);
    let current = json!(["MjIy", 3, null, null, "permission"]);
    let oldest_first = reader.get("tribune/history?prefix=app/").await.json();
    assert_eq!(values(&oldest_first), json!([hidden, hidden, hidden, current]));
    let newest_first = reader.get("tribune/history?prefix=app/&reverse").await.json();
    assert_eq!(values(&newest_first), json!([current, hidden, hidden, hidden]));

    let request = Request::get("/v1/tribune/history?kind=key&after=0.0").header("accept", "text/event-stream");
    let mut request = request.header("x-consul-token", &reader.token).body(Body::empty()).unwrap();
    let events = next_event(&mut node.http.handle(&mut request).await.into_body()).await;
    assert!(events.contains("MjIy") && !events.contains("MTEx"), "{events}");

    let writer = root.with_rules("writer", r#"key_prefix "app/" { policy = "write" }"#).await;
    let all = writer.get("tribune/history?key=app/password").await.json();
    assert_eq!(values(&all), json!([["MTEx", 3, null, null, null], [null, null, "MTEx", 3, null]]));
}

#[tokio::test]
async fn a_purge_removes_values_and_is_recorded_with_its_author() {
    let node = start().await;
    let root = bootstrap(&node).await;
    let common = CommonFeatureLevel::of([("n1".into(), FeatureLevel::CURRENT)]);
    node.replica.set_common_features(node.replica.cluster().term, common);
    root.put("kv/app/password", json!(111)).await;
    root.request("DELETE", "kv/app/password", "").await;
    for query in ["", "key=", "key=a&prefix=b"] {
        assert_eq!(root.request("PUT", &format!("tribune/history/purge?{query}"), "").await.status, 400, "{query}");
    }

    let purged = root.request("PUT", "tribune/history/purge?prefix=app/", "").await;
    assert_eq!(purged.json(), json!({"OtherDatacenters": []}));
    let gone = json!([null, null, null, null, "purged"]);
    assert_eq!(values(&root.get("tribune/history?key=app/password").await.json()), json!([gone, gone]));

    let record = &root.get("tribune/history?kind=purge&author=any").await.json()["Changes"][0];
    assert_eq!([&record["What"], &record["Object"], &record["ObjectName"]], ["purged", "prefix", "app/"]);
}
