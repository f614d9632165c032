//! Enabling ACLs in a datacenter with `tribune acl setup`.

use std::io::Read as _;
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::RecordType;
use nix::sys::signal::Signal;
use serde_json::json;
use tribune_integration::{DnsProbe, NodeSettings, Program, Ready, TestNode, eventually};

use crate::LIMIT;

/// Management token of a test's agent.
const ROOT: &str = "b1c5a6f0-0000-4000-8000-00000000000a";

#[test]
#[ignore = "slow; run .ci/run"]
fn setup_assigns_agent_and_dns_tokens_that_survive_a_restart() {
    let mut node = start_with_access_control();
    let dns = DnsProbe::new(node.dns());
    let is_known = |name| dns.query(name, RecordType::A).unwrap().metadata.response_code == ResponseCode::NoError;
    assert!(!is_known("scenario.node.consul"), "without a token nothing is seen");

    let output = run(&node, "", &["acl", "setup"]);
    assert!(output.contains("scenario: agent "), "{output}");
    eventually("DNS answers", LIMIT, || Ok(is_known("scenario.node.consul") && is_known("consul.service.consul")))
        .unwrap();

    let root = output.lines().find_map(|line| line.strip_prefix("SecretID:")).unwrap().trim();
    let tokens = run(&node, root, &["acl", "token", "list"]);
    run(&node, root, &["acl", "setup"]);
    assert_eq!(run(&node, root, &["acl", "token", "list"]), tokens, "existing objects are reused");

    node.kill().unwrap();
    node.restart().unwrap();
    let dns = DnsProbe::new(node.dns());
    eventually("DNS answers again", LIMIT, || {
        Ok(!dns.query("consul.service.consul", RecordType::A)?.answers.is_empty())
    })
    .unwrap();
}

#[test]
#[ignore = "slow; run .ci/run"]
fn denied_registrations_are_reported_without_blocking_setup() {
    let acl = json!({"enabled": true, "default_policy": "deny", "tokens": {"initial_management": ROOT}});
    let configuration = json!({"acl": acl, "service": {"name": "web", "port": 80}});
    let program = Program::Tribune;
    let settings = NodeSettings { program, configuration, ready: Ready::Responding, ..NodeSettings::default() };
    let mut node = TestNode::start_with(settings).unwrap();
    eventually("the service is refused, and DNS finds nothing", LIMIT, || {
        let output = command(&node, ROOT, &["info"]).output()?;
        let is_reported = node.log().contains("the DNS token cannot read any node or service");
        Ok(String::from_utf8_lossy(&output.stdout).contains("service web = ") && is_reported)
    })
    .unwrap();

    let status = command(&node, ROOT, &["status"]).output().unwrap();
    let text = String::from_utf8_lossy(&status.stdout);
    // Long lines are broken.
    let words = text.split_whitespace().collect::<Vec<_>>().join(" ");
    // The exit code varies, because node writes are denied too until the leader has registered the node.
    assert!(words.contains("! Warning: service web ") && !words.contains("! service web "), "{text}");
    assert!(words.contains("cannot be registered") && words.contains("-service-identity=NAME"), "{text}");

    let setup = run(&node, ROOT, &["acl", "setup"]);
    assert!(setup.contains("Service web has no token") && setup.contains("-service-identity=web"), "{setup}");
    let status_output = run(&node, ROOT, &["acl", "status"]);
    assert!(status_output.contains("(none)") && status_output.contains("service:write"), "{status_output}");

    // An open log monitor does not delay shutdown.
    let monitor = ["monitor", "-log-level=trace"];
    let mut reader = command(&node, ROOT, &monitor).stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = reader.stdout.take().unwrap();
    let (sender, has_started) = mpsc::channel();
    let reading = std::thread::spawn(move || {
        let mut text = vec![0; 1];
        lines.read_exact(&mut text).and_then(|()| {
            let _ = sender.send(());
            lines.read_to_end(&mut text)
        })
    });

    eventually("the log is read", LIMIT, || {
        node.get("/v1/kv/a")?;
        Ok(has_started.try_recv().is_ok())
    })
    .unwrap();

    let started = Instant::now();
    node.signal(Signal::SIGINT).unwrap();
    node.wait_end().unwrap();
    assert!(started.elapsed() < Duration::from_secs(5), "{:?}", started.elapsed());
    reader.wait().unwrap();
    reading.join().unwrap().unwrap();
}

/// Starts a server with a default-deny policy.
fn start_with_access_control() -> TestNode {
    let program = Program::Tribune;
    let configuration = json!({"acl": {"enabled": true, "default_policy": "deny"}});
    let settings = NodeSettings { program, configuration, ready: Ready::Responding, ..NodeSettings::default() };
    let node = TestNode::start_with(settings).unwrap();
    eventually("there is a leader", LIMIT, || Ok(node.get("/v1/catalog/nodes?consistent")?.status == 200)).unwrap();
    node
}

/// One of our commands, about this node.
fn command(node: &TestNode, token: &str, words: &[&str]) -> Command {
    let mut command = Command::new(Program::Tribune.path().unwrap());
    command.args(words).env("CONSUL_HTTP_ADDR", node.http().to_string()).env("CONSUL_HTTP_TOKEN", token);
    command
}

/// Runs a Tribune command, which must succeed, and returns its output.
fn run(node: &TestNode, token: &str, words: &[&str]) -> String {
    let output = command(node, token, words).output().unwrap();
    let out = String::from_utf8_lossy(&output.stdout);
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{words:?} ended {}:\n{out}{error}", output.status);
    out.into_owned()
}
