//! Leader failover: requests that wait for the successor, a paused leader, and the changes that watchers observe.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::json;
use tribune_integration::{ClusterSettings, Program, Request, SetOnDrop, TestCluster, eventually, skip};

use crate::LIMIT;
use crate::fixtures::failover::{CHANGES, KILLS};

/// Wait time of a watcher's blocking query. Long enough that only a change ends it, so a missed wakeup is detected.
const WAIT: Duration = LIMIT;
/// Timeout after which a watcher switches servers. Servers add a little to the requested wait.
const WATCH_LIMIT: Duration = LIMIT.saturating_mul(2);
/// How long one write may take before another server is tried.
const WRITE_LIMIT: Duration = Duration::from_secs(15);
/// Half of them watch the service, half the key.
const WATCHERS: usize = 8;
/// The query for one service.
const SERVICE: &str = "/v1/health/service/watched?passing";

#[test]
#[ignore = "slow; run .ci/run"]
fn requests_that_only_the_leader_handles_wait_for_its_successor() {
    let acl = json!({"enabled": true, "default_policy": "allow"});
    let configuration = json!({"acl": acl, "performance": {"raft_multiplier": 7, "rpc_hold_timeout": "30s"}});
    let settings = ClusterSettings { clients: 1, configuration, ..ClusterSettings::default() };
    let mut cluster = TestCluster::start_with(settings).unwrap();
    let (leader, followers) = cluster.roles().unwrap();
    cluster.kill(leader).unwrap();

    // After this, the follower has no connection on which the outcome of a write could be unknown.
    cluster.get(followers[0], "/v1/operator/autopilot/health").unwrap();
    thread::scope(|scope| {
        for (agent, method, target) in [
            (followers[0], "PUT", "/v1/acl/bootstrap"),
            (followers[1], "GET", "/v1/operator/raft/configuration"),
            (cluster.clients().start, "GET", "/v1/operator/raft/configuration"),
        ] {
            let address = cluster.http(agent);
            scope.spawn(move || {
                let response = Request::new(method, target).send_within(address, LIMIT).unwrap();
                assert_eq!(response.status, 200, "{target} at agent {agent}: {}", response.text());
            });
        }
    });
}

#[test]
#[ignore = "slow; run .ci/run"]
fn a_paused_leader_is_replaced_and_follows_when_it_comes_back() {
    let cluster = TestCluster::start(3, 0).unwrap();
    cluster.write("paused", "old").unwrap();
    let (old, others) = cluster.roles().unwrap();
    let before = cluster.term(old).unwrap();
    cluster.pause(old).unwrap();

    let write = Request::new("PUT", "/v1/kv/paused").body("new");
    eventually("another server takes writes", LIMIT, || {
        Ok(others.iter().any(|server| write.acknowledged(cluster.http(*server), WRITE_LIMIT)))
    })
    .unwrap();

    // Requests queue in the paused leader's socket and are handled when it resumes.
    thread::scope(|scope| {
        let sent: Vec<_> = (0..8)
            .map(|_| {
                let read = Request::new("GET", "/v1/kv/paused?consistent&raw");
                let address = cluster.http(old);
                scope.spawn(move || read.send_within(address, LIMIT))
            })
            .collect();
        cluster.resume(old).unwrap();
        for response in sent.into_iter().filter_map(|thread| thread.join().unwrap().ok()) {
            assert!(response.status != 200 || response.text() == "new", "a consistent read was stale");
        }
    });

    // The paused server may be reelected once it has caught up, but must not continue its old term.
    let leader = cluster.wait_leader().unwrap();
    assert!(cluster.term(leader).unwrap() > before, "the one that slept leads on");
    eventually("it has the new value", LIMIT, || Ok(cluster.get(old, "/v1/kv/paused?stale&raw")?.text() == "new"))
        .unwrap();
}

/// One watcher's observations of a query: the index and version of each response.
type WatcherHistory = Vec<(u64, u64)>;

/// State shared by the watchers and the writer.
struct Progress {
    /// The newest version that was acknowledged.
    acknowledged: AtomicU64,
    /// The last one there will be, once that is known.
    last: AtomicU64,
    /// Whether the writes have ended, because everything was observed or the test failed.
    seen: [AtomicU64; WATCHERS],
    /// Whether nothing will be changed any more: all is seen, or the test has failed.
    stopped: AtomicBool,
}

impl Progress {
    /// Brings service and key to a version and waits until every watcher has it.
    fn reach(&self, cluster: &TestCluster, version: u64) {
        change(cluster, version);
        self.acknowledged.store(version, Ordering::Release);
        self.wait_seen(version);
    }

    fn wait_seen(&self, version: u64) {
        // Only this change can wake the watchers, because no query times out this soon.
        eventually("every watcher has the newest version", WAIT / 2, || {
            Ok(self.seen.iter().all(|seen| seen.load(Ordering::Acquire) == version))
        })
        .unwrap();
    }
}

#[test]
#[ignore = "slow; run .ci/run"]
fn watchers_see_every_change_with_monotonic_indexes_across_failovers() {
    let mut cluster = TestCluster::start(3, 1).unwrap();
    let seen = run_with_watchers(&mut cluster, |cluster, progress| {
        let mut version = 0;
        for _ in 0..KILLS {
            let leader = cluster.wait_leader().unwrap();
            for number in 0..CHANGES {
                if number == CHANGES / 2 {
                    cluster.kill(leader).unwrap();
                }
                version += 1;
                change(cluster, version);
                progress.acknowledged.store(version, Ordering::Release);
            }
            progress.wait_seen(version);
            cluster.restart(leader).unwrap();
            cluster.wait_formed().unwrap();
        }
        version
    });
    for (query, responses) in &seen {
        for pair in responses.windows(2) {
            assert!(pair[1].1 >= pair[0].1, "{query}: an older version came later: {responses:?}");
        }
    }
}

#[test]
#[ignore = "slow; run .ci/run"]
fn watchers_follow_a_restore_and_a_subsequent_failover() {
    if Program::under_test().is_consul() {
        return skip("Consul's indexes fall back to those of the snapshot");
    }
    let mut cluster = TestCluster::start(3, 1).unwrap();
    run_with_watchers(&mut cluster, |cluster, progress| {
        progress.reach(cluster, 1);
        let saved = cluster.send_until_ok(0, &Request::new("GET", "/v1/snapshot")).unwrap();
        progress.reach(cluster, 2);
        // From here on, the restored version is the newest.
        progress.acknowledged.store(1, Ordering::Release);
        cluster.send_until_ok(1, &Request::new("PUT", "/v1/snapshot").body(saved.body)).unwrap();
        progress.wait_seen(1);
        cluster.kill(cluster.wait_leader().unwrap()).unwrap();
        progress.reach(cluster, 3);
        3
    });
}

/// Watches the service and the key during a disruption, which returns the last version. Returns each watcher's
/// observations. No index may decrease or correspond to two versions.
fn run_with_watchers(
    cluster: &mut TestCluster,
    action: impl FnOnce(&mut TestCluster, &Progress) -> u64,
) -> Vec<(&'static str, WatcherHistory)> {
    let progress = Progress {
        acknowledged: AtomicU64::new(0),
        last: AtomicU64::new(u64::MAX),
        seen: Default::default(),
        stopped: AtomicBool::new(false),
    };

    change(cluster, 0);
    let mut agents = cluster.server_addresses();
    agents.push(cluster.http(cluster.clients().start));
    let queries = [SERVICE, "/v1/kv/watched?raw"];
    let seen: Vec<(&str, WatcherHistory)> = thread::scope(|scope| {
        let _until = SetOnDrop(&progress.stopped);
        let watchers: Vec<_> = (0..WATCHERS)
            .map(|number| {
                let query = queries[number % 2];
                let agents = &agents;
                let progress = &progress;
                scope.spawn(move || (query, watch(query, agents, number, progress)))
            })
            .collect();
        let last = action(cluster, &progress);
        progress.last.store(last, Ordering::Release);
        // Watchers that have already seen the last version are blocked until the next change.
        change(cluster, last + 1);
        watchers.into_iter().map(|watcher| watcher.join().unwrap()).collect()
    });

    let mut versions: BTreeMap<(&str, u64), u64> = BTreeMap::new();
    for (query, responses) in &seen {
        let falls = responses.windows(2).any(|pair| pair[1].0 < pair[0].0);
        assert!(!falls, "{query}: the index fell: {responses:?}");
        for (index, version) in responses {
            let known = *versions.entry((query, *index)).or_insert(*version);
            assert_eq!(known, *version, "{query}: two versions at index {index}");
        }
    }
    seen
}

/// Brings service and key to a version; repeated until acknowledged.
fn change(cluster: &TestCluster, version: u64) {
    let service = json!({"Service": "watched", "Port": 1000 + version});
    let register = json!({"Node": "watched-node", "Address": "10.0.0.1", "Service": service});
    let requests = [
        Request::new("PUT", "/v1/catalog/register").body(register.to_string()),
        Request::new("PUT", "/v1/kv/watched").body(format!("{}", 1000 + version)),
    ];
    for request in requests {
        eventually("a change is acknowledged", LIMIT, || {
            let mut running = cluster.servers().filter(|server| cluster.node(*server).running());
            Ok(running.any(|server| request.acknowledged(cluster.http(server), WRITE_LIMIT)))
        })
        .unwrap();
    }
}

/// Watches a query up to the last version, switching to another agent whenever one fails.
fn watch(query: &str, agents: &[SocketAddr], number: usize, progress: &Progress) -> WatcherHistory {
    let mut seen = WatcherHistory::new();
    let mut agent = number / 2;
    let mut failing = None;
    let mut unseen_since = Instant::now();
    while !progress.stopped.load(Ordering::Acquire) {
        let before = seen.last().copied();
        let index = before.map_or(0, |(index, _)| index);
        let target = format!("{query}&index={index}&wait={}s", WAIT.as_secs());
        let acknowledged_before = progress.acknowledged.load(Ordering::Acquire);
        let sent = Instant::now();
        let response = Request::new("GET", &target).send_within(agents[agent % agents.len()], WATCH_LIMIT);
        let Some((new, version)) = response.ok().and_then(|response| read(query, &response)) else {
            agent += 1;
            thread::sleep(Duration::from_millis(20));
            let since = *failing.get_or_insert_with(Instant::now);
            assert!(since.elapsed() < LIMIT, "{query}: no agent responds");
            continue;
        };

        failing = None;
        let waited = sent.elapsed() >= WAIT;
        let changed = before.is_none_or(|(_, before)| version != before);
        assert!(!changed || !waited, "{query}: no watcher was woken for version {version}");

        // A key may be written twice with one value, when the first acknowledgement was lost.
        let woken_for_nothing = query == SERVICE && before == Some((new, version)) && !waited;
        assert!(!woken_for_nothing, "{query}: woken after {:?} at index {new}", sent.elapsed());
        progress.seen[number].store(version, Ordering::Release);

        // A default read reflects every write acknowledged before it was sent, unless it is served by a leader that has
        // just been deposed. In that case the next response does.
        if version >= acknowledged_before {
            unseen_since = Instant::now();
        }
        assert!(unseen_since.elapsed() < LIMIT, "{query}: version {acknowledged_before} was missed, {version} is seen");

        seen.push((new, version));
        if version >= progress.last.load(Ordering::Acquire) {
            break;
        }
    }
    seen
}

/// Returns the index and version of a successful response.
fn read(query: &str, response: &tribune_integration::Response) -> Option<(u64, u64)> {
    if response.status != 200 {
        return None;
    }
    let index = response.header("x-consul-index")?.parse().ok()?;
    let port = if query.contains("/kv/") {
        response.text().parse().ok()?
    } else {
        response.json().ok()?[0]["Service"]["Port"].as_u64()?
    };
    Some((index, port - 1000))
}
