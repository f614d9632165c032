//! Servers post the problems of their datacenter to a webhook, through elections and failures of the receiver.

mod alertmanager;
mod delivery;
mod services;

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use tribune_integration::agent::{Agent, contains};
use tribune_integration::machine::Machine;
use tribune_integration::step::{hold, step, timing, wait};

/// The path of the webhook.
const SECRET: &str = "T0-s3cret-hook";
/// Kinds that a busy machine causes at any moment.
const NOISE: [&str; 2] = ["slow-disk", "slow-link"];
/// Longer than any problem waits before it is posted.
const QUIET_SECONDS: u64 = 36;

/// A webhook that records the messages that it accepts.
struct WebhookReceiver {
    address: SocketAddr,
    state: Arc<Mutex<ReceiverState>>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Default)]
struct ReceiverState {
    /// The status line and headers of its responses to a POST. Without them, it hangs.
    response: Option<&'static str>,
    /// Returns the status line, headers and body with which it rejects a request, given the request's head and body.
    objection: Option<fn(&str, &str) -> Option<String>>,
    /// The number of requests that it has rejected in this way.
    objections: usize,
    messages: Vec<Value>,
    /// The body of the last message to which it has responded with an error.
    refused: String,
    hanging: Vec<TcpStream>,
    is_stopped: bool,
}

impl WebhookReceiver {
    const OK: Option<&str> = Some("200 OK");

    fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let state = Arc::new(Mutex::new(ReceiverState { response: Self::OK, ..ReceiverState::default() }));
        let shared = state.clone();
        let thread = thread::spawn(move || {
            for stream in listener.incoming().flatten().take_while(|_| !shared.lock().unwrap().is_stopped) {
                // The sender may have been killed.
                let _ = serve(stream, &shared);
            }
        });
        Self { address, state, thread: Some(thread) }
    }

    fn machine(&self, name: &str) -> Machine {
        Machine::new(name).configured(&json!({"alerts": {"webhook": format!("http://{}/{SECRET}", self.address)}}))
    }

    fn respond_with(&self, response: Option<&'static str>) {
        self.state.lock().unwrap().response = response;
    }

    fn object_with(&self, objection: fn(&str, &str) -> Option<String>) {
        self.state.lock().unwrap().objection = Some(objection);
    }

    fn messages(&self) -> Vec<Value> {
        self.state.lock().unwrap().messages.clone()
    }

    /// Returns the keys and statuses in each message that has any.
    fn changes(&self) -> Vec<BTreeMap<String, String>> {
        let text = |value: &Value| value.as_str().unwrap().to_owned();
        let mut changes = Vec::new();
        for message in self.messages() {
            let alerts = message["alerts"].as_array().into_iter().flatten();
            let alerts = alerts.filter(|alert| !NOISE.iter().any(|kind| alert["kind"] == *kind));
            changes.push(alerts.map(|alert| (text(&alert["key"]), text(&alert["status"]))).collect::<BTreeMap<_, _>>());
        }
        changes.retain(|message| !message.is_empty());
        changes
    }

    fn firing(&self) -> Vec<String> {
        let latest: BTreeMap<String, String> = self.changes().into_iter().flatten().collect();
        latest.into_iter().filter(|(_, status)| status == "firing").map(|(key, _)| key).collect()
    }

    fn fires(&self, key: &str) -> Result<()> {
        ensure!(self.firing().iter().any(|it| it == key), "{:#?}", self.changes());
        Ok(())
    }

    fn has_resolved(&self, key: &str) -> Result<()> {
        ensure!(self.statuses(key).last().is_some_and(|last| last == "resolved"), "{:#?}", self.changes());
        Ok(())
    }

    /// Returns the statuses that it has received for a key, oldest first.
    fn statuses(&self, key: &str) -> Vec<String> {
        self.changes().into_iter().filter_map(|mut message| message.remove(key)).collect()
    }

    /// Returns the texts of all messages.
    fn text(&self) -> String {
        self.messages().iter().filter_map(|message| message["text"].as_str()).collect::<Vec<_>>().join("\n")
    }

    fn has_none_firing(&self) -> Result<()> {
        ensure!(self.firing().is_empty(), "{:#?}", self.changes());
        Ok(())
    }
}

impl Drop for WebhookReceiver {
    fn drop(&mut self) {
        self.state.lock().unwrap().is_stopped = true;
        TcpStream::connect(self.address).unwrap();
        self.thread.take().unwrap().join().unwrap();
    }
}

fn serve(mut stream: TcpStream, state: &Mutex<ReceiverState>) -> Result<()> {
    let mut reader = BufReader::new(&stream);
    let head: Vec<String> = (&mut reader).lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
    // The target of a redirect, such as a login page.
    let Some(length) =
        head.iter().find_map(|line| line.strip_prefix("content-length: ").or(line.strip_prefix("Content-Length: ")))
    else {
        return Ok(write!(stream, "HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n")?);
    };
    let mut body = vec![0; length.parse()?];
    reader.read_exact(&mut body)?;
    let mut state = state.lock().unwrap();
    if let Some(response) = state.objection.and_then(|object| object(&head.join("\n"), &String::from_utf8_lossy(&body)))
    {
        state.objections += 1;
        return Ok(write!(stream, "HTTP/1.1 {response}")?);
    }
    let Some(response) = state.response else {
        state.hanging.push(stream);
        return Ok(());
    };
    if state.response == WebhookReceiver::OK {
        state.messages.push(serde_json::from_slice(&body)?);
    } else {
        state.refused = String::from_utf8(body)?;
    }
    Ok(write!(stream, "HTTP/1.1 {response}\r\nconnection: close\r\ncontent-length: 0\r\n\r\n")?)
}

/// Returns three voters, of which the first leads, and their management token.
fn start_servers(receiver: &WebhookReceiver) -> ([Machine; 3], String) {
    let first = receiver.machine("server1").initialized();
    let [second, third] = ["server2", "server3"].map(|name| receiver.machine(name).joined(&first.invite("-server")));
    wait("all servers vote", || first.has_voters(3));
    let token = first.management_token();
    ([first, second, third], token)
}

fn leader_of(servers: &[Machine], agent: &Agent) -> usize {
    step("find the leader", || {
        let leader = agent.get("/v1/status/leader")?.json()?;
        servers.iter().position(|server| leader == server.rpc().to_string()).context("no leader")
    })
}

/// Sets the liveness of nodes as the leader does for members, for more hosts than this machine can run. The leader
/// removes them after a minute, because gossip does not know them.
fn set_liveness(operator: &Agent, count: usize, status: &str) {
    for number in 0..count {
        let check = json!({"CheckID": "serfHealth", "Name": "Serf", "Status": status});
        let body = json!({"Node": format!("host-{number}"), "Address": "192.0.2.1", "Check": check});
        step("register", || operator.ok("PUT", "/v1/catalog/register", &body));
    }
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn a_dead_host_is_posted_and_resolved_although_the_leader_dies() {
    let receiver = WebhookReceiver::start();
    let (mut servers, token) = start_servers(&receiver);
    let group = servers[0].invite("-client -uses=100");
    let [mut web1, mut web2] = ["web1", "web2"].map(|name| Machine::new(name).joined(&group));
    let service = json!({"Name": "web", "Port": 80});
    step("register", || web1.with_token(&token).ok("PUT", "/v1/agent/service/register", &service));

    web1.kill();
    let posted = wait("the host is posted", || receiver.fires("dc1/nodes-unreachable/web1"));
    timing("from a host's death to its alert", posted, "30 s");
    let [message] = &receiver.messages()[..] else { panic!("{:#?}", receiver.messages()) };
    let expected = json!({
        "key": "dc1/services-down/web", "status": "firing", "kind": "services-down", "severity": "warning",
        "subject": "web", "summary": "Service web has no healthy instance.",
        "remedy": "To see why, run: tribune health web",
    });
    assert_eq!(message["alerts"][1], expected);
    contains(message["text"].as_str().unwrap(), &["in dc1", "Node web1 is unreachable", "no healthy instance"])
        .unwrap();
    wait("status agrees, and succeeds", || {
        contains(&servers[1].with_token(&token).run("status")?, &["web has no healthy instance", "Alerts: "])
    });

    // The leader dies for good, with one alert that it has delivered and one that it could not.
    receiver.respond_with(Some("503 Service Unavailable"));
    web2.kill();
    // The number of open alerts would include the noise.
    wait("the alert is refused", || contains(&receiver.state.lock().unwrap().refused, &["nodes-unreachable/web2"]));
    let leader = leader_of(&servers, &servers[1].agent());
    servers[leader].kill();
    receiver.respond_with(WebhookReceiver::OK);
    let failed = format!("dc1/server-failed/{}", servers[leader].name);
    timing("from the leader's death to its alert", wait("the leader is posted", || receiver.fires(&failed)), "30 s");
    for key in ["dc1/nodes-unreachable/web1", "dc1/nodes-unreachable/web2", "dc1/services-down/web"] {
        step("it fires", || receiver.fires(key));
        assert_eq!(receiver.changes().iter().filter(|message| message.contains_key(key)).count(), 1, "{key}");
    }

    web1.start();
    web2.start();
    for key in ["dc1/nodes-unreachable/web1", "dc1/nodes-unreachable/web2", "dc1/services-down/web"] {
        wait("the new leader resolves it", || receiver.has_resolved(key));
    }
    step("the server still fires", || receiver.fires(&failed));
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn a_rolling_restart_posts_nothing() {
    let receiver = WebhookReceiver::start();
    let (mut servers, token) = start_servers(&receiver);
    let group = servers[0].invite("-client -uses=100");
    let [mut client, mut dead] = ["web1", "web2"].map(|name| Machine::new(name).joined(&group));
    // Neither what the leader sees nor what a follower reports is posted again, or resolved.
    dead.kill();
    servers[1].run_as_root(&format!("backup save {}", servers[1].path("missing/file").display())).unwrap_err();
    wait("the host is posted", || receiver.fires("dc1/nodes-unreachable/web2"));
    wait("the backup is posted", || receiver.fires("dc1/backup-failed/server2"));
    let before = receiver.changes();

    for number in [1, 0, 2, 1, 0] {
        servers[number].stop();
        servers[number].start();
        wait("the server is healthy", || servers[number].with_token(&token).run("status").map(drop));
    }
    client.stop();
    client.start();
    hold("nothing is posted", QUIET_SECONDS, || {
        ensure!(receiver.changes() == before, "{:#?}", receiver.changes());
        Ok(())
    });
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn a_handover_to_a_server_that_has_just_restarted_posts_nothing() {
    let receiver = WebhookReceiver::start();
    let (mut servers, token) = start_servers(&receiver);
    // Only some handovers come before the new leader's alerts have noticed the old one.
    for number in (1..=12).map(|round| round % 3) {
        let server = &mut servers[number];
        let transfer = format!("/v1/operator/raft/transfer-leader?id={}", server.read("data/node-id"));
        server.stop();
        server.start();
        let agent = server.with_token(&token);
        wait("it takes over", || agent.ok("POST", &transfer, &Value::Null).map(drop));
        wait("it is healthy", || agent.run("status").map(drop));
    }
    hold("nothing is posted", QUIET_SECONDS, || {
        ensure!(receiver.changes().is_empty(), "{:#?}", receiver.changes());
        Ok(())
    });
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn a_lost_quorum_is_posted_and_resolved_even_if_its_sender_dies() {
    let receiver = WebhookReceiver::start();
    let (mut servers, _) = start_servers(&receiver);
    for does_sender_die in [false, true] {
        servers[..2].iter_mut().for_each(Machine::kill);
        let posted = wait("the outage is posted", || receiver.fires("dc1/no-leader/dc1"));
        timing("from the loss of the quorum to its alert", posted, "30 s");
        if does_sender_die {
            servers[2].kill();
        }
        servers[..2].iter_mut().for_each(Machine::start);
        wait("the outage is resolved", || receiver.has_resolved("dc1/no-leader/dc1"));
    }
    servers[2].start();
    wait("nothing is left", || receiver.has_none_firing());
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn an_expelled_server_does_not_post_that_there_is_no_leader() {
    let receiver = WebhookReceiver::start();
    let (servers, _) = start_servers(&receiver);
    step("expel a running server", || servers[0].run("expel server3"));
    hold("it posts nothing", QUIET_SECONDS, || {
        let messages = receiver.messages();
        ensure!(messages.iter().all(|message| message["sender"] != "server3"), "{messages:#?}");
        Ok(())
    });
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn each_unreachable_datacenter_fires_until_it_is_back() {
    let receiver = WebhookReceiver::start();
    let primary = receiver.machine("server1").initialized();
    let mut others =
        ["dc2", "dc3"].map(|name| Machine::new(name).federated(&primary.invite(&format!("-datacenter={name}"))));
    wait("all are linked", || primary.operator().reaches("dc2").and(primary.operator().reaches("dc3")));

    // With the second, `status` has one problem for both.
    others[0].kill();
    wait("the first is posted", || receiver.fires("dc1/datacenter-unreachable/dc2"));
    others[1].kill();
    wait("the second is posted", || receiver.fires("dc1/datacenter-unreachable/dc3"));
    hold("the first still fires", 6, || receiver.fires("dc1/datacenter-unreachable/dc2"));
    others.iter_mut().for_each(Machine::start);
    wait("both are resolved", || receiver.has_none_firing());
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn a_hundred_hosts_are_one_message_and_wait_for_a_receiver_that_hangs() {
    let receiver = WebhookReceiver::start();
    let server = receiver.machine("server1").configured(&json!({"log_level": "trace"})).initialized();
    let follower = receiver.machine("server2").joined(&server.invite("-server"));
    let operator = server.operator();
    receiver.respond_with(None);
    set_liveness(&operator, 100, "critical");
    let warning = ["Warning: server1 has failed to post to alerts.webhook: no response within 5s"];
    wait("status warns, and succeeds", || contains(&server.run("status")?, &warning));
    let elsewhere = follower.with_token(&server.management_token());
    wait("other hosts learn of it", || contains(&elsewhere.run("status")?, &["Server server1 has failed to post"]));

    let mut outputs = Vec::new();
    for (response, reason) in
        [("404 Not Found", "with 404"), ("302 Found\r\nlocation: /login", "with 302"), ("?", "error sending request")]
    {
        receiver.respond_with(Some(response));
        let error = server.run("alerts test").unwrap_err().to_string();
        contains(&error, &[reason]).unwrap();
        outputs.push(error);
    }
    outputs.extend([operator.get("/v1/agent/self").unwrap().text(), server.run("status -format=json").unwrap()]);
    let bundle = server.path("bundle");
    let capture = format!("debug -duration=10s -interval=5s -archive=false -output={}", bundle.display());
    step("capture a debug bundle", || server.run(&capture));
    let search = std::process::Command::new("grep").args(["-r", SECRET]).arg(bundle).output().unwrap();
    assert_eq!(search.status.code(), Some(1), "{search:?}");
    outputs.push(server.read("log"));
    assert!(outputs.iter().all(|output| !output.contains(SECRET)));

    receiver.respond_with(WebhookReceiver::OK);
    wait("the hosts are posted", || receiver.fires("dc1/nodes-unreachable/host-0"));
    let message = receiver.changes().into_iter().find(|it| it.contains_key("dc1/nodes-unreachable/host-0")).unwrap();
    assert_eq!(message.keys().filter(|key| key.contains("host-")).count(), 100);
    contains(&receiver.text(), &["and 94 more"]).unwrap();
    set_liveness(&operator, 100, "passing");
    wait("all are resolved", || receiver.has_none_firing());
    assert_eq!(receiver.changes().iter().filter(|message| message.keys().any(|key| key.contains("host-"))).count(), 2);

    step("send a test message", || server.run("alerts test"));
    contains(receiver.messages().pop().unwrap()["text"].as_str().unwrap(), &["This is a test"]).unwrap();
}
