//! Many contenders for one lock.

use std::time::Duration;

use futures::future::join_all;
use futures::stream::{FuturesUnordered, StreamExt};
use serde_json::json;
use tokio::time::{Instant, pause, timeout};
use tribune_core::acl::DefaultPolicy;

use crate::acl::{bootstrap, prepare};
use crate::node::TestNode;

/// Less than a contender has to use its turn.
const MOMENT: Duration = Duration::from_millis(20);

const SESSION: &str = r#"{"NodeChecks":[],"LockDelay":"0s"}"#;
const NODE: &str = r#"{"Node":"n1","Address":"127.0.0.1"}"#;

async fn sessions(node: &TestNode, count: usize) -> Vec<String> {
    node.put_ok("/v1/catalog/register", NODE).await;
    let created = join_all((0..count).map(|_| node.put("/v1/session/create", SESSION))).await;
    created.iter().map(|response| response.json()["ID"].as_str().unwrap().to_owned()).collect()
}

async fn lock(node: &TestNode, action: &str, session: &str) -> bool {
    node.put(&format!("/v1/kv/lock?{action}={session}"), "").await.json() == true
}

/// Waits in line, and returns the session with the holder that it was shown.
async fn contend<'a>(node: &TestNode, session: &'a str, index: u64) -> (&'a str, Option<String>) {
    let response = node.get(&format!("/v1/kv/lock?contender={session}&index={index}&wait=4s")).await;
    (session, response.json()[0]["Session"].as_str().map(str::to_owned))
}

#[tokio::test]
async fn of_concurrent_acquisitions_only_the_winner_enters_the_log() {
    let node = TestNode::simulated(None).await;
    let sessions = sessions(&node, 32).await;
    pause();
    let paths: Vec<_> = sessions.iter().map(|session| format!("/v1/kv/lock?acquire={session}")).collect();
    let before = node.replica.state().index().0;
    let responses = join_all(paths.iter().map(|path| node.put(path, ""))).await;
    assert_eq!(responses.iter().filter(|response| response.json() == true).count(), 1);
    assert_eq!(node.replica.state().index().0 - before, 1);
}

#[tokio::test]
async fn a_release_wakes_one_contender_and_the_next_if_that_does_not_acquire() {
    let node = TestNode::simulated(None).await;
    let sessions = sessions(&node, 5).await;
    pause();
    assert!(lock(&node, "acquire", &sessions[0]).await);
    let index = node.get("/v1/kv/lock").await.index();
    let started = Instant::now();
    let mut line = FuturesUnordered::new();
    for session in &sessions[1..] {
        line.push(contend(&node, session, index));
        assert!(timeout(MOMENT, line.next()).await.is_err());
    }

    for (holder, next) in [(&sessions[0], &sessions[1]), (&sessions[1], &sessions[2])] {
        assert!(lock(&node, "acquire", holder).await);
        assert!(timeout(10 * MOMENT, line.next()).await.is_err(), "woken while the key is held");
        assert!(lock(&node, "release", holder).await);
        assert_eq!(timeout(MOMENT, line.next()).await, Ok(Some((next.as_str(), None))));
        assert!(timeout(MOMENT, line.next()).await.is_err(), "two contenders were woken");
    }
    assert_eq!(timeout(10 * MOMENT, line.next()).await, Ok(Some((sessions[3].as_str(), None))));

    assert!(lock(&node, "acquire", &sessions[3]).await);
    assert_eq!(line.next().await, Some((sessions[4].as_str(), Some(sessions[3].clone()))));
    assert!((4..5).contains(&started.elapsed().as_secs()), "the last one waits once, until its timeout");
    let own = timeout(MOMENT, contend(&node, &sessions[3], index)).await;
    assert_eq!(own, Ok((sessions[3].as_str(), Some(sessions[3].clone()))));
}

#[tokio::test]
async fn contenders_whose_sessions_have_ended_hold_up_no_other() {
    let node = TestNode::simulated(None).await;
    let sessions = sessions(&node, 5).await;
    pause();
    assert!(lock(&node, "acquire", &sessions[0]).await);
    let index = node.get("/v1/kv/lock").await.index();
    let mut line = FuturesUnordered::new();
    for session in &sessions[1..] {
        line.push(contend(&node, session, index));
        assert!(timeout(MOMENT, line.next()).await.is_err());
    }
    for session in &sessions[1..4] {
        node.put_ok(&format!("/v1/session/destroy/{session}"), "").await;
    }
    assert!(lock(&node, "release", &sessions[0]).await);
    assert_eq!(timeout(MOMENT, line.count()).await, Ok(4));
}

#[tokio::test]
async fn a_contender_in_a_lock_delay_holds_up_no_other() {
    let node = TestNode::simulated(None).await;
    let sessions = sessions(&node, 2).await;
    node.put_ok("/v1/kv/lock", "").await;
    let index = node.get("/v1/kv/lock").await.index();
    pause();
    let mut patient = Box::pin(contend(&node, &sessions[0], index));
    assert!(timeout(MOMENT, &mut patient).await.is_err());
    assert!(timeout(MOMENT, contend(&node, &sessions[1], index - 1)).await.is_ok());
}

#[tokio::test]
async fn only_writers_queue_and_a_revocation_ends_their_wait() {
    let node = prepare(TestNode::simulated(Some(DefaultPolicy::Deny)).await).await;
    let root = bootstrap(&node).await;
    root.request("PUT", "catalog/register", NODE).await;
    let holder = root.request("PUT", "session/create", SESSION).await.json()["ID"].as_str().unwrap().to_owned();
    assert_eq!(root.put(&format!("kv/lock?acquire={holder}"), json!(1)).await.json(), true);
    let path = format!("kv/lock?contender=x&index={}&wait=4s", root.get("kv/lock").await.index());
    let reader = root.with_rules("reader", r#"key "lock" { policy = "read" }"#).await;
    let writer = root.with_rules("writer", r#"key "lock" { policy = "write" }"#).await;
    pause();
    let [mut reading, mut first, mut second] = [&reader, &root, &writer].map(|caller| Box::pin(caller.get(&path)));
    for waiting in [&mut reading, &mut first, &mut second] {
        assert!(timeout(MOMENT, waiting).await.is_err());
    }

    let own = writer.get("acl/token/self").await.json();
    root.request("DELETE", &format!("acl/token/{}", own["AccessorID"].as_str().unwrap()), "").await;
    assert_eq!(timeout(MOMENT, second).await.unwrap().status, 403);
    root.put(&format!("kv/lock?release={holder}"), json!(1)).await;
    assert_eq!(timeout(MOMENT, first).await.unwrap().status, 200);
    assert_eq!(timeout(MOMENT, reading).await.unwrap().status, 200);
}
