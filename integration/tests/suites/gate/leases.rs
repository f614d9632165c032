//! Locks and sessions across leader failures. A renewed session keeps its lock. One that is not renewed loses it, but
//! no earlier than twice its TTL, and the lock then stays free for the lock delay.

use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tribune_integration::{ClusterSettings, Request, TestCluster, eventually, long_election_timeout};

use crate::LIMIT;

/// Time to live of sessions that are renewed: a busy machine may keep this test from it for a while.
const RENEWED_TTL: Duration = Duration::from_secs(10);
/// Of the one that is left alone.
const LEFT_TTL: Duration = Duration::from_secs(5);
/// The lock delay of the sessions.
const DELAY: Duration = Duration::from_secs(2);
/// How long one request may take; one that waits for a new leader takes a while.
const REQUEST_LIMIT: Duration = Duration::from_secs(8);

/// Sends a request to a running server and returns a successful response.
fn send_request(cluster: &TestCluster, method: &str, target: &str, body: &Value) -> Option<Value> {
    let body = if body.is_null() { String::new() } else { body.to_string() };
    let request = Request::new(method, target).body(body);
    let running = cluster.servers().filter(|server| cluster.node(*server).running());
    let mut responses = running.filter_map(|server| request.send_within(cluster.http(server), REQUEST_LIMIT).ok());
    responses.find(|response| response.status == 200)?.json().ok()
}

fn session(cluster: &TestCluster, ttl: Duration) -> String {
    let [ttl, delay] = [ttl, DELAY].map(|time| format!("{}s", time.as_secs()));
    let body = json!({"TTL": ttl, "LockDelay": delay, "NodeChecks": [], "Checks": []});
    let create = Request::new("PUT", "/v1/session/create").body(body.to_string());
    let created = cluster.send_until_ok(0, &create).unwrap().json().unwrap();
    created["ID"].as_str().unwrap().to_owned()
}

fn acquire(cluster: &TestCluster, key: &str, session: &str) -> Option<bool> {
    send_request(cluster, "PUT", &format!("/v1/kv/{key}?acquire={session}"), &json!(null))?.as_bool()
}

/// Returns the holder of a key, if it can be determined.
fn holder(cluster: &TestCluster, key: &str) -> Option<Option<String>> {
    let entry = send_request(cluster, "GET", &format!("/v1/kv/{key}?consistent"), &json!(null))?;
    Some(entry[0]["Session"].as_str().map(str::to_owned))
}

#[test]
#[ignore = "slow; run .ci/run"]
fn renewed_lock_survives_failovers_and_never_expires_early() {
    let mut configuration = long_election_timeout();
    configuration["session_ttl_min"] = json!("1s");
    let settings = ClusterSettings { configuration, ..ClusterSettings::default() };
    let mut cluster = TestCluster::start_with(settings).unwrap();
    let renewed = session(&cluster, RENEWED_TTL);
    let next = session(&cluster, RENEWED_TTL);
    let left = session(&cluster, LEFT_TTL);
    for (key, session) in [("left", &left), ("renewed", &renewed)] {
        eventually("a free lock is had", LIMIT, || Ok(acquire(&cluster, key, session) == Some(true))).unwrap();
    }

    let renew = |cluster: &TestCluster, server: usize, session: &str| {
        let request = Request::new("PUT", &format!("/v1/session/renew/{session}"));
        let response = request.send_within(cluster.http(server), REQUEST_LIMIT);
        response.is_ok_and(|response| response.status == 200)
    };

    // The last sign of life of the one, through a follower as all that follow.
    let follower = cluster.followers().unwrap()[0];
    // Counted from before it was sent, the promise is a little weaker than the server's own count.
    let mut since = Instant::now();
    eventually("a renewal through a follower", LIMIT, || {
        since = Instant::now();
        Ok(renew(&cluster, follower, &left))
    })
    .unwrap();

    let since = since;
    // The time of the last request that found the lock held. It is released after that.
    let mut held = since;
    let mut is_free = false;
    let mut killed = false;
    while !is_free {
        assert!(since.elapsed() < LEFT_TTL * 2 + LIMIT, "the lock of a dead holder is held for ever");
        let leader = cluster.leader().ok();
        let through = cluster.servers().find(|server| Some(*server) != leader && cluster.node(*server).running());
        // One that is not taken does no harm; when none is, the lock is lost below.
        for session in [&renewed, &next] {
            renew(&cluster, through.unwrap(), session);
        }

        let sent_at = Instant::now();
        if let Some(holder) = holder(&cluster, "left") {
            assert!(holder.is_some() || since.elapsed() >= LEFT_TTL * 2, "the lock was lost early");
            is_free = holder.is_none();
            held = if is_free { held } else { sent_at };
        }
        if !killed && since.elapsed() > LEFT_TTL / 2 {
            let leader = cluster.wait_leader().unwrap();
            cluster.kill(leader).unwrap();
            killed = true;
        }
        if let Some(holder) = holder(&cluster, "renewed") {
            assert_eq!(holder.as_deref(), Some(renewed.as_str()), "a renewed lock was lost");
        }
    }
    assert!(killed, "it ended before the leader did");

    // The lock can be acquired only after the lock delay.
    eventually("the lock can be had after its delay", LIMIT, || {
        send_request(&cluster, "PUT", &format!("/v1/session/renew/{renewed}"), &json!(null));
        Ok(acquire(&cluster, "left", &next) == Some(true))
    })
    .unwrap();

    println!("the lock was had {:?} after it was last seen held", held.elapsed());
    assert!(held.elapsed() >= DELAY, "the lock delay was not kept");
    let mut last = None;
    eventually("the holder of the other lock is notified", LIMIT, || {
        last = holder(&cluster, "renewed");
        Ok(last.is_some())
    })
    .unwrap();
    assert_eq!(last.flatten(), Some(renewed));
}
