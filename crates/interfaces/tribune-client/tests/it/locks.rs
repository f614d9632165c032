//! Locks against an agent whose servers are intermittently unavailable.

use std::sync::atomic::{AtomicUsize, Ordering};

use tribune_client::lock::{DistributedLock, LOCK_FLAGS, LockSettings};

use crate::fake_agent::{FakeAgent, Reply};

/// Starts an agent that reports these lock holders in turn; `None` is an outage.
async fn agent_reporting(holders: &'static [Option<&'static str>]) -> FakeAgent {
    let reads = AtomicUsize::new(0);
    FakeAgent::start(move |_, uri| {
        if uri.starts_with("/v1/session/") {
            return Reply::Json(1, r#"{"ID":"own"}"#.into());
        }
        match holders.get(reads.fetch_add(1, Ordering::Relaxed)) {
            Some(Some(id)) => Reply::Json(1, format!(r#"[{{"Key":"a/.lock","Flags":{LOCK_FLAGS},"Session":"{id}"}}]"#)),
            Some(None) => Reply::Status(500, "No cluster leader"),
            None => Reply::Silence,
        }
    })
    .await
}

#[tokio::test]
async fn a_contender_keeps_waiting_through_an_outage() {
    let agent = agent_reporting(&[Some("other"), None, Some("own")]).await;
    let mut lock = DistributedLock::prepare(agent.client(), LockSettings::new("a")).await.unwrap();
    assert_eq!(lock.acquire().await, Ok(()));
}

#[tokio::test]
async fn failures_of_separate_outages_do_not_add_up() {
    let agent = agent_reporting(&[Some("own"), None, Some("own"), None, Some("other")]).await;
    let settings = LockSettings { monitor_retries: 1, ..LockSettings::new("a") };
    let mut lock = DistributedLock::prepare(agent.client(), settings).await.unwrap();
    assert_eq!(lock.wait_until_lost().await, "the session no longer holds the lock");
}

#[tokio::test]
async fn a_contender_waits_in_line_again_after_losing_a_race() {
    let agent = FakeAgent::start(|number, uri| {
        let held = format!(r#"[{{"Key":"a/.lock","Flags":{LOCK_FLAGS},"Session":"other"}}]"#);
        let acquire = format!("kv/a/.lock?flags={LOCK_FLAGS}&acquire=own");
        let script = [
            ("session/create", 1, r#"{"ID":"own"}"#),
            ("kv/a/.lock?consistent=", 5, &held),
            ("kv/a/.lock?contender=own&index=5&wait=60000ms", 6, "[]"),
            (&acquire, 0, "false"),
            ("kv/a/.lock?contender=own&index=6&wait=1000ms", 9, "[]"),
            (&acquire, 0, "true"),
        ];
        match script.get(number) {
            Some((path, index, body)) if uri == format!("/v1/{path}") => Reply::Json(*index, (*body).to_owned()),
            _ => Reply::Status(400, "unexpected request"),
        }
    })
    .await;
    let mut lock = DistributedLock::prepare(agent.client(), LockSettings::new("a")).await.unwrap();
    assert_eq!((lock.acquire().await, agent.request_count()), (Ok(()), 6));
}
