//! Watches against agents that respond early, late, incorrectly or not at all.

use std::sync::Mutex;
use std::time::Duration;

use futures::StreamExt;
use tribune_client::{Client, Config, Error, agent, catalog, kv};

use crate::fake_agent::{FakeAgent, Reply, config};

fn services(index: u64, name: &str) -> Reply {
    Reply::Json(index, format!("{{\"{name}\":[]}}"))
}

#[tokio::test]
async fn watch_yields_each_change_once_and_blocks_on_its_index() {
    let server = FakeAgent::start(|number, uri| {
        let expected = match number {
            0 => "/v1/catalog/services",
            1 => "/v1/catalog/services?index=10&wait=60000ms",
            2 => "/v1/catalog/services?index=11&wait=60000ms",
            _ => "/v1/catalog/services?index=12&wait=60000ms",
        };
        assert_eq!(uri, expected);
        match number {
            0 => services(10, "a"),
            1 => services(11, "a"),
            2 => services(12, "b"),
            _ => Reply::Silence,
        }
    })
    .await;
    let mut watch = server.client().watch(catalog::services());
    assert!(watch.next().await.unwrap().unwrap().value.contains_key("a"));

    let second = watch.next().await.unwrap().unwrap();
    assert!(second.value.contains_key("b"), "identical contents under a new index are not a change");
    assert_eq!((second.index.0, server.request_count()), (12, 3));
}

#[tokio::test]
async fn watch_restarts_when_the_index_decreases() {
    let requests: &'static Mutex<Vec<String>> = Box::leak(Box::default());
    let server = FakeAgent::start(|number, uri| {
        requests.lock().unwrap().push(uri.replace("/v1/catalog/services", ""));
        match number {
            0 => services(100, "a"),
            1 => services(5, "b"),
            2 => services(5, "b"),
            3 => services(6, "c"),
            _ => Reply::Silence,
        }
    })
    .await;
    let watch = server.client().watch(catalog::services());
    let seen: Vec<_> = watch.take(3).map(|change| change.unwrap().index.0).collect().await;
    assert_eq!(seen, [100, 5, 6]);
    let requests = requests.lock().unwrap();
    assert_eq!(requests[..], ["", "?index=100&wait=60000ms", "", "?index=5&wait=60000ms"]);
}

#[tokio::test]
async fn watch_yields_errors_and_continues() {
    let server = FakeAgent::start(|number, _| match number {
        0 => services(1, "a"),
        1 => Reply::Status(500, "No cluster leader"),
        2 => Reply::Json(0, "<html>".into()),
        _ => services(2, "b"),
    })
    .await;
    let watch = server.client().watch(catalog::services());
    let results: Vec<_> = watch.take(4).collect().await;
    assert!(matches!(results[1], Err(Error::Unavailable { .. })), "{:?}", results[1]);
    assert!(matches!(results[2], Err(Error::Malformed { .. })), "{:?}", results[2]);
    assert!(results[3].as_ref().unwrap().value.contains_key("b"));
}

#[tokio::test]
async fn watch_backs_off_if_the_agent_never_blocks() {
    let server = FakeAgent::start(|_, _| services(1, "a")).await;
    let config = Config { retry: Config::default().retry, ..config(&[&server.address]) };
    let mut watch = Client::new(config).unwrap().watch(catalog::services());
    watch.next().await.unwrap().unwrap();
    let more = tokio::time::timeout(Duration::from_secs(2), watch.next()).await;
    assert!(more.is_err(), "nothing changed: {more:?}");
    assert!(server.request_count() < 40, "{} requests in two seconds", server.request_count());
}

#[tokio::test]
async fn dropping_a_watch_cancels_its_request() {
    let server = FakeAgent::start(|number, _| match number {
        0 => services(1, "a"),
        _ => Reply::Silence,
    })
    .await;
    let mut watch = server.client().watch(catalog::services());
    watch.next().await.unwrap().unwrap();

    let queried_again = async {
        while server.request_count() < 2 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::select! {
        change = watch.next() => panic!("nothing changed: {change:?}"),
        () = queried_again => {}
    }
    drop(watch);
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert_eq!(server.request_count(), 2);
}

#[tokio::test]
async fn query_without_an_index_cannot_be_watched() {
    let server = FakeAgent::start(|_, _| Reply::Status(200, "{}")).await;
    let first = server.client().watch(agent::checks()).next().await.unwrap();
    assert!(first.unwrap_err().to_string().contains("cannot be watched"));
}

/// Starts an agent whose prefix is listed, changed, listed by a server that ignores `?changes`, and then replaced.
async fn agent_with_changing_keys() -> FakeAgent {
    FakeAgent::start(|number, uri| {
        let script = [
            ("", r#"{"Cursor":"c1","Complete":true,"Entries":[{"Key":"a"},{"Key":"b"}],"Deleted":[]}"#),
            ("c1&index=1", r#"{"Cursor":"c2","Complete":false,"Entries":[],"Deleted":["never"]}"#),
            ("c2&index=2", r#"{"Cursor":"c3","Complete":false,"Entries":[{"Key":"c"}],"Deleted":["a"]}"#),
            ("c3&index=3", r#"[{"Key":"b","Flags":1},{"Key":"c"}]"#),
            ("&index=4", r#"{"Cursor":"c5","Complete":true,"Entries":[{"Key":"d"}],"Deleted":[]}"#),
        ];
        let Some((cursor, body)) = script.get(number) else { return Reply::Silence };
        assert_eq!(uri.trim_end_matches("&wait=60000ms"), format!("/v1/kv/?recurse=&changes={cursor}"));
        Reply::Json(number as u64 + 1, (*body).to_owned())
    })
    .await
}

fn key_names(pairs: &[kv::KvPair]) -> String {
    pairs.iter().map(|pair| pair.key.as_str()).collect()
}

#[tokio::test]
async fn a_watch_of_a_prefix_builds_the_list_from_its_changes() {
    let server = agent_with_changing_keys().await;
    let mut watch = server.client().watch(kv::get_tree(""));
    for expected in ["ab", "bc", "bc", "d"] {
        assert_eq!(key_names(&watch.next().await.unwrap().unwrap().value), expected);
    }
}

#[tokio::test]
async fn a_watch_of_changes_reports_the_difference_also_for_a_complete_list() {
    let server = agent_with_changing_keys().await;
    let mut watch = server.client().watch_changes(kv::get_tree(""));
    for expected in ["+ab -", "+c -a", "+b -", "+d -bc"] {
        let changes = watch.next().await.unwrap().unwrap().value;
        assert_eq!(format!("+{} -{}", key_names(&changes.written), changes.deleted.concat()), expected);
    }
}
