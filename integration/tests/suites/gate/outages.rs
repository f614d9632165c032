//! Application requests through a client agent while its servers pause or restart. Faults that need network namespaces
//! are in `gate_root::partitions`.

use std::net::SocketAddr;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;
use std::{fs, thread};

use anyhow::{Result, ensure};
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::RecordType;
use serde_json::json;
use tribune_integration::{
    ClusterSettings, DnsProbe, Federation, Member, Program, Request, SetOnDrop, TestCluster, eventually,
};

use crate::LIMIT;
use crate::fixtures::secured::start_secured;

const PAUSE: Duration = Duration::from_secs(2);
/// Keeps the load low enough for other tests to run at the same time.
const REQUEST_INTERVAL: Duration = Duration::from_millis(100);

/// One kind of request. The argument counts the calls.
type Operation<'a> = Box<dyn Fn(usize) -> Result<()> + Sync + 'a>;

/// Sends a request that must succeed, and returns the body of the response.
fn send(agent: SocketAddr, request: &Request) -> Result<String> {
    let response = request.send(agent)?;
    ensure!(response.status == 200, "{} {}: {} {}", request.method, request.target, response.status, response.text());
    Ok(response.text())
}

/// The requests of a typical application, all sent to the first client agent.
fn operations(cluster: &TestCluster) -> Vec<Operation<'_>> {
    let client = cluster.node(cluster.clients().start);
    let agent = client.http();
    let session = client.put("/v1/session/create", &json!({"TTL": "60s"})).unwrap().json().unwrap();
    let session = session["ID"].as_str().unwrap().to_owned();
    let renew = format!("/v1/session/renew/{session}");
    client.put("/v1/kv/read", &json!(1)).unwrap();

    let index = client.get("/v1/kv/read").unwrap().header("x-consul-index").unwrap().to_owned();
    // The agent resolves its DNS token in the background, which may finish after the cluster has formed. Until it knows
    // the token's rules, it cannot tell a name that is absent from one that is hidden.
    let look_up =
        move |name: &str| anyhow::Ok(DnsProbe::new(client.dns()).query(name, RecordType::A)?.metadata.response_code);
    eventually("DNS has its token", LIMIT, || Ok(look_up("absent.service.consul.")? == ResponseCode::NXDomain))
        .unwrap();

    let call = move |method, target: &str| send(agent, &Request::new(method, target)).map(drop);
    vec![
        Box::new(move |_| call("GET", "/v1/kv/read")),
        Box::new(move |_| call("GET", "/v1/kv/read?consistent")),
        Box::new(move |_| call("GET", &format!("/v1/kv/read?index={index}&wait=300ms"))),
        Box::new(move |_| call("PUT", &renew)),
        Box::new(move |count| call("PUT", &format!("/v1/kv/written?flags={count}"))),
        Box::new(move |count| {
            let verb = ["acquire", "release"][count % 2];
            let outcome = send(agent, &Request::new("PUT", &format!("/v1/kv/lock?{verb}={session}")))?;
            ensure!(outcome == "true", "{verb}: {outcome}");
            Ok(())
        }),
        Box::new(move |count| {
            let service = json!({"Name": "web", "Port": 1 + count}).to_string();
            send(agent, &Request::new("PUT", "/v1/agent/service/register").body(service))?;
            let listed = send(agent, &Request::new("GET", "/v1/catalog/service/web?consistent"))?;
            ensure!(listed.contains(&format!("\"ServicePort\":{},", 1 + count)), "not in the catalog: {listed}");
            Ok(())
        }),
        Box::new(move |count| {
            // Only a server can tell that this token does not exist; `down_policy` would say "Permission denied".
            let token = format!("22222222-cccc-4000-8000-{count:012}");
            let response = Request::new("GET", "/v1/agent/self").header("X-Consul-Token", &token).send(agent)?;
            ensure!(response.text() == "ACL not found", "token resolution: {}", response.text());
            Ok(())
        }),
        Box::new(move |count| {
            let code = look_up(&format!("new-{count}.service.consul."))?;
            ensure!(code == ResponseCode::NXDomain, "DNS: {code}");
            Ok(())
        }),
    ]
}

/// Asserts that no request through a client agent fails before, during or after `fault`.
pub(crate) fn assert_no_request_fails(cluster: &TestCluster, fault: impl FnOnce()) {
    let operations = operations(cluster);
    let counts: Vec<AtomicUsize> = operations.iter().map(|_| AtomicUsize::new(0)).collect();
    let is_over = AtomicBool::new(false);
    let repeat = |operation: &Operation<'_>, count: &AtomicUsize| {
        let mut failures = Vec::new();
        while !is_over.load(Ordering::Acquire) {
            failures.extend(operation(count.fetch_add(1, Ordering::Relaxed)).err().map(|error| format!("{error:#}")));
            thread::sleep(REQUEST_INTERVAL);
        }
        failures
    };

    let wait_for_progress = || {
        let before: Vec<usize> = counts.iter().map(|count| count.load(Ordering::Relaxed)).collect();
        let progressed =
            || counts.iter().zip(&before).all(|(count, before)| count.load(Ordering::Relaxed) > before + 2);
        eventually("every kind of request completes", LIMIT, || Ok(progressed())).unwrap();
    };
    let failures: Vec<String> = thread::scope(|scope| {
        let stop = SetOnDrop(&is_over);
        let workers = operations.iter().zip(&counts);
        let workers: Vec<_> = workers.map(|(operation, count)| scope.spawn(|| repeat(operation, count))).collect();
        wait_for_progress();
        fault();
        wait_for_progress();
        drop(stop);
        workers.into_iter().flat_map(|worker| worker.join().unwrap()).collect()
    });

    let total: usize = counts.iter().map(|count| count.load(Ordering::Relaxed)).sum();
    println!("{} of {total} requests failed", failures.len());
    assert!(failures.is_empty(), "{failures:#?}\n{}", cluster.log_tails());
}

/// Starts a datacenter with one client agent and a moderate election timeout. With the shortest one, which other tests
/// use, unoptimized servers on a busy machine keep losing their leader under this load.
fn start_with_client_agent(servers: usize) -> Federation {
    start_secured(vec![Member::new("dc1", servers, 1)], &json!({"raft_multiplier": 2}))
}

fn pause_all_servers(count: usize) {
    let federation = start_with_client_agent(count);
    let cluster = federation.dc(0);
    assert_no_request_fails(cluster, || {
        cluster.servers().try_for_each(|server| cluster.pause(server)).unwrap();
        thread::sleep(PAUSE);
        cluster.servers().try_for_each(|server| cluster.resume(server)).unwrap();
    });
}

#[test]
#[ignore = "slow; run .ci/run"]
fn no_request_fails_while_the_only_server_pauses() {
    pause_all_servers(1);
}

#[test]
#[ignore = "slow; run .ci/run"]
fn no_request_fails_while_three_servers_pause() {
    pause_all_servers(3);
}

#[test]
#[ignore = "slow; run .ci/run"]
fn no_request_fails_while_the_leader_pauses_and_is_replaced() {
    let federation = start_with_client_agent(3);
    let cluster = federation.dc(0);
    assert_no_request_fails(cluster, || {
        let leader = cluster.wait_leader().unwrap();
        cluster.pause(leader).unwrap();
        thread::sleep(PAUSE);
        cluster.resume(leader).unwrap();
    });
}

#[test]
#[ignore = "slow; run .ci/run"]
fn watches_recover_promptly_after_the_server_was_down() {
    /// Long enough for the failures that open a circuit breaker with the default thresholds.
    const DOWN: Duration = Duration::from_secs(6);
    /// A quarter of that breaker's cool-down.
    const RECOVERY_LIMIT: Duration = Duration::from_secs(15);
    let dir = tempfile::tempdir().unwrap();
    let outputs = ["configured", "command"].map(|name| dir.path().join(name));
    let [configured, command] = outputs.clone().map(|path| format!("cat >> {}", path.display()));
    let watch = json!({"type": "key", "key": "watched", "args": ["sh", "-c", configured]});
    let configuration = json!({"performance": {"rpc_hold_timeout": "200ms"}});
    let settings = ClusterSettings { servers: 1, clients: 1, configuration, ..ClusterSettings::default() };
    let locations = settings.locations().unwrap();
    let mut cluster = TestCluster::launch(settings, locations, &[json!({}), json!({"watches": [watch]})]).unwrap();
    cluster.wait_formed().unwrap();
    cluster.send_until_ok(1, &Request::new("PUT", "/v1/kv/watched?flags=1")).unwrap();

    let mut watcher = Command::new(Program::under_test().path().unwrap())
        .args(["watch", &format!("-http-addr={}", cluster.http(1)), "-type=key", "-key=watched", &command])
        .stderr(Stdio::null())
        .spawn()
        .unwrap();

    let wait_for_flags = |flags: u32, limit| {
        let has_seen = |path| fs::read_to_string(path).is_ok_and(|text| text.contains(&format!("\"Flags\":{flags}")));
        eventually("both watches see the change", limit, || Ok(outputs.iter().all(has_seen)))
    };
    let recovered = wait_for_flags(1, LIMIT).and_then(|()| {
        cluster.kill(0)?;
        thread::sleep(DOWN);
        cluster.restart(0)?;
        cluster.send_until_ok(1, &Request::new("PUT", "/v1/kv/watched?flags=2"))?;
        wait_for_flags(2, RECOVERY_LIMIT)
    });

    watcher.kill().unwrap();
    watcher.wait().unwrap();
    recovered.unwrap();
}
