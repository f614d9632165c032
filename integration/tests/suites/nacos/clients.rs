//! Applications on the real Nacos client libraries, built by `integration/nacos/build`. The gate runs one HTTP and one
//! gRPC client, and `.ci/suite nacos` runs the rest.

use std::fs::{self, File};
use std::io::Write;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use anyhow::ensure;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};
use tempfile::TempDir;
use tribune_integration::{Federation, Host, Member, Request, TestCluster, end_program, eventually, free_port};

use crate::LIMIT;
use crate::fixtures::nacos::{address, retry, start_datacenters, wait_for_catalog};
use crate::fixtures::nacos_grpc::GrpcClient;

/// Environment variable with the directory of the built applications.
const DIRECTORY: &str = "TRIBUNE_TEST_NACOS_CLIENTS";

const ALL_CLIENTS: [&str; 7] = ["go1", "go2", "java1", "java2", "java3", "python", "spring"];
const SERVICE: &str = "dev--web";
const KEY: &str = "/v1/kv/nacos/dev/DEFAULT_GROUP/app.properties";
const RULES: &str = r#"
    service_prefix "dev--" { policy = "write" }
    node_prefix "" { policy = "read" }
    key_prefix "nacos/dev/" { policy = "write" }"#;

/// A datacenter with three servers and a client agent, and a token for namespace `dev`.
struct NacosSite {
    federation: Federation,
    token: String,
    programs: PathBuf,
}

/// A running application. `integration/nacos/README.md` describes its commands and events.
struct NacosApplication {
    name: String,
    child: Child,
    dir: TempDir,
}

impl NacosSite {
    fn start() -> Self {
        let Some(programs) = std::env::var_os(DIRECTORY).map(PathBuf::from) else {
            panic!("this test needs Nacos clients: run integration/nacos/build, and set {DIRECTORY} to its directory");
        };
        let federation = start_datacenters(vec![Member::new("dc1", 3, 1)]);
        let token = federation.dc(0).node(0).token("dev", RULES).unwrap();
        federation.dc(0).send_until_ok(0, &Request::new("PUT", KEY).body("greeting=hello")).unwrap();
        Self { federation, token, programs }
    }

    fn cluster(&mut self) -> &mut TestCluster {
        self.federation.dc_mut(0)
    }

    fn launch(&self, name: &str, agents: &[usize], variables: &[(&str, &str)]) -> NacosApplication {
        let agents: Vec<String> =
            agents.iter().map(|it| address(self.federation.dc(0).node(*it)).to_string()).collect();
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("home")).unwrap();
        let child = Command::new(self.programs.join(name))
            .envs([
                ("NACOS_SERVERS", agents.join(",").as_str()),
                ("NACOS_NAMESPACE", "dev"),
                ("NACOS_PASSWORD", &self.token),
            ])
            .envs(variables.iter().copied())
            .env("APP_DIR", dir.path().join("home"))
            .stdin(Stdio::piped())
            .stdout(File::create(dir.path().join("events")).unwrap())
            .stderr(File::create(dir.path().join("log")).unwrap())
            .spawn()
            .unwrap();
        let application = NacosApplication { name: name.to_owned(), child, dir };
        application.wait_for("ready", "event", json!("ready"));
        application
    }

    /// Starts applications that register in one service on ports 1 and up, and waits until each sees all.
    fn launch_peers(&self, names: &[&str], agents: &[usize]) -> Vec<NacosApplication> {
        let launch = |(port, name): (u16, &&str)| {
            let own = [("APP_SERVICE", "web"), ("APP_IP", "10.0.0.9"), ("APP_PORT", &port.to_string())];
            self.launch(name, agents, &[&own[..], &[("APP_PEER", "web"), ("APP_DATA_ID", "app.properties")]].concat())
        };
        let applications: Vec<_> = (1..).zip(names).map(launch).collect();
        applications.iter().for_each(|it| it.wait_for("instances", "instances", instances(1..=names.len())));
        applications
    }

    /// Waits until all instances are registered with running agents, and healthy.
    fn wait_until_moved(&self, count: usize) {
        let cluster = self.federation.dc(0);
        let have_moved = || {
            let mut ports = std::collections::BTreeSet::new();
            for node in (0..4).map(|node| cluster.node(node)).filter(|node| node.running()) {
                let services = node.json("/v1/agent/services")?;
                ports.extend(services.as_object().unwrap().values().map(|it| it["Port"].as_u64()));
            }
            Ok(ports.len() == count)
        };
        eventually("all applications have registered again", LIMIT, have_moved).unwrap();
    }

    /// Waits until the catalog has the instances that each server holds, so that they outlast its stop.
    fn wait_until_synced(&self) {
        let cluster = self.federation.dc(0);
        retry(|| {
            for server in 0..3 {
                let held = cluster.node(server).json("/v1/agent/services")?;
                let listed = cluster.node(server).json(&format!("/v1/catalog/node/{}", cluster.name(server)))?;
                for id in held.as_object().unwrap().keys() {
                    ensure!(listed["Services"].get(id).is_some(), "{id} is not in {listed}");
                }
            }
            Ok(())
        });
    }
}

impl NacosApplication {
    /// Returns one field of all events of a kind so far.
    fn events(&self, kind: &str, field: &str) -> Vec<Value> {
        let lines = fs::read_to_string(self.dir.path().join("events")).unwrap();
        let events = lines.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        events.filter(|event| event["event"] == kind).map(|event| event[field].clone()).collect()
    }

    #[track_caller]
    fn wait_for(&self, kind: &str, field: &str, expected: Value) {
        retry(|| {
            let seen = self.events(kind, field);
            let log = fs::read_to_string(self.dir.path().join("log"))?;
            let log_tail = &log[log.floor_char_boundary(log.len().saturating_sub(3000))..];
            let errors = self.events("error", "message");
            ensure!(
                seen.last() == Some(&expected),
                "{}: {seen:?} instead of {expected}; {errors:?}\n{log_tail}",
                self.name
            );
            Ok(())
        });
    }

    fn send(&mut self, command: &str) {
        writeln!(self.child.stdin.as_mut().unwrap(), "{command}").unwrap();
    }

    fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(self.child.id().cast_signed()), signal).unwrap();
    }
}

impl Drop for NacosApplication {
    fn drop(&mut self) {
        end_program(&mut self.child);
    }
}

fn instances(ports: impl Iterator<Item = usize>) -> Value {
    ports.map(|port| format!("10.0.0.9:{port}")).collect()
}

/// Asserts that no application has missed an instance since it first saw all.
#[track_caller]
fn assert_none_was_missing(applications: &[NacosApplication]) {
    let all = instances(1..=applications.len());
    for application in applications {
        let lists = application.events("instances", "instances");
        let is_complete = lists.iter().skip_while(|list| **list != all).all(|list| *list == all);
        assert!(is_complete, "{}: {}", application.name, json!(lists));
    }
}

/// Lets each application publish the configuration, which all must receive.
fn exchange_configurations(applications: &mut [NacosApplication]) {
    for number in 0..applications.len() {
        let content = format!("greeting=from-{}", applications[number].name);
        applications[number].send(&format!("publish {content}"));
        applications.iter().for_each(|it| it.wait_for("config", "content", json!(content)));
    }
}

pub(crate) fn use_all_calls(names: &[&str]) {
    let mut site = NacosSite::start();
    let mut applications = site.launch_peers(names, &[0, 1, 2]);
    for application in &mut applications {
        application.wait_for("config", "content", json!("greeting=hello"));
        application.send("services");
        application.wait_for("services", "services", json!(["web"]));
    }

    let entries = wait_for_catalog(site.cluster().node(3), SERVICE, names.len());
    let holder = site.cluster().servers().find(|it| entries[0]["Node"]["Node"] == site.cluster().name(*it)).unwrap();
    site.cluster().kill(holder).unwrap();
    site.wait_until_moved(names.len());
    site.cluster().restart(holder).unwrap();
    site.cluster().wait_formed().unwrap();
    exchange_configurations(&mut applications);
    assert_none_was_missing(&applications);

    applications.iter_mut().for_each(|it| it.send("deregister"));
    site.wait_until_moved(0);
}

#[test]
#[ignore = "needs all clients; run .ci/suite nacos"]
fn all_clients_register_subscribe_and_share_configuration() {
    use_all_calls(&ALL_CLIENTS);
}

#[test]
#[ignore = "needs all clients; run .ci/suite nacos"]
fn no_instance_is_missing_while_each_server_fails_and_restarts() {
    let mut site = NacosSite::start();
    let mut applications = site.launch_peers(&ALL_CLIENTS, &[0, 1, 2]);
    for stays_down in [true, false] {
        for server in 0..3 {
            if stays_down {
                site.cluster().kill(server).unwrap();
                let on_server = format!("{SERVICE}?filter=Node.Node==%22{}%22", site.cluster().name(server));
                wait_for_catalog(site.cluster().node(3), &on_server, 0);
            } else {
                site.cluster().node(server).signal(Signal::SIGTERM).unwrap();
                site.cluster().node_mut(server).wait_end().unwrap();
            }
            site.cluster().restart(server).unwrap();
            site.cluster().wait_formed().unwrap();
            // The Python client registers every 30 seconds at most, so the grace period guarantees it only one attempt,
            // which the next server's stop must not interrupt.
            site.wait_until_moved(ALL_CLIENTS.len());
            site.wait_until_synced();
        }
    }

    wait_for_catalog(site.cluster().node(3), SERVICE, ALL_CLIENTS.len());
    exchange_configurations(&mut applications);
    assert_none_was_missing(&applications);
}

#[test]
#[ignore = "needs all clients; run .ci/suite nacos"]
fn instances_outlast_their_agent_but_not_their_application() {
    let mut site = NacosSite::start();
    let mut applications = site.launch_peers(&ALL_CLIENTS, &[3]);
    let subscriber = GrpcClient::connect(site.cluster().node(0), "");
    let all = Vec::from_iter(1..=ALL_CLIENTS.len() as u64);
    subscriber.succeed("SubscribeServiceRequest", json!({"namespace": "dev", "serviceName": "web", "subscribe": true}));
    site.cluster().node(3).signal(Signal::SIGTERM).unwrap();
    site.cluster().node_mut(3).wait_end().unwrap();
    site.cluster().restart(3).unwrap();
    site.wait_until_moved(all.len());
    exchange_configurations(&mut applications);
    assert_none_was_missing(&applications);
    assert!(subscriber.lists("web").iter().all(|list| *list == all), "{:?}", subscriber.lists("web"));

    let spring_log = applications.last().unwrap().dir.path().join("log");
    let reconnections = || fs::read_to_string(&spring_log).unwrap().matches("mark to redo completed").count();
    let earlier = reconnections();
    applications.iter().for_each(|it| it.signal(Signal::SIGSTOP));
    wait_for_catalog(site.cluster().node(0), SERVICE, 0);
    applications.iter().for_each(|it| it.signal(Signal::SIGCONT));
    subscriber.wait_for_push("web", &all);
    drop(applications.drain(..all.len() - 1));
    applications[0].wait_for("instances", "instances", instances(all.len()..=all.len()));
    assert_eq!(reconnections() - earlier, 1, "a second reconnection can lose the subscription");
}

#[test]
#[ignore = "needs all clients; run .ci/suite nacos"]
fn dubbo_calls_the_live_providers() {
    let mut site = NacosSite::start();
    let mut ports = [free_port().unwrap().to_string(), free_port().unwrap().to_string()];
    ports.sort();
    let host = Host::loopback().address.to_string();
    let provide =
        |port| site.launch("dubbo", &[0, 1, 2], &[("APP_ROLE", "provider"), ("APP_IP", &host), ("APP_PORT", port)]);
    let [first, _second] = [provide(&ports[0]), provide(&ports[1])];
    let consume = |mode| site.launch("dubbo", &[0, 1, 2], &[("APP_ROLE", "consumer"), ("APP_MIGRATION", mode)]);
    let consumers = ["FORCE_INTERFACE", "FORCE_APPLICATION"].map(consume);
    consumers.iter().for_each(|it| it.wait_for("instances", "instances", json!(ports)));
    wait_for_catalog(site.cluster().node(3), "dev--greeter-provider", 2);

    site.cluster().kill(0).unwrap();
    first.signal(Signal::SIGTERM);
    wait_for_catalog(site.cluster().node(3), "dev--greeter-provider", 1);
    consumers.iter().for_each(|it| it.wait_for("instances", "instances", json!([ports[1]])));
    let _again = site.launch(
        "dubbo",
        &[0, 1, 2],
        &[("APP_ROLE", "provider"), ("APP_IP", &host), ("APP_PORT", &free_port().unwrap().to_string())],
    );
    let calls_both =
        |it: &NacosApplication| it.events("instances", "instances").last().unwrap().as_array().unwrap().len() == 2;
    eventually("the consumers find the new provider", LIMIT, || Ok(consumers.iter().all(calls_both))).unwrap();
}

#[test]
#[ignore = "needs all clients; run .ci/suite nacos"]
fn no_subscription_that_races_with_a_registration_stays_wrong() {
    let site = NacosSite::start();
    let mut application = site.launch_peers(&["java2"], &[0, 1, 2]).remove(0);
    application.send("race 1000");
    let results = || [application.events("race", "wrong"), application.events("error", "message")].concat();
    eventually("all services are registered", 8 * LIMIT, || Ok(!results().is_empty())).unwrap();
    assert_eq!(results(), [json!([])]);
}
