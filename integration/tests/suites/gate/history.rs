//! Following the change history across servers, through a leader failure and a full restart, and purging it.

use std::net::SocketAddr;
use std::process::Command;

use serde_json::Value;
use tribune_integration::{Program, Request, TestCluster, eventually};

use crate::LIMIT;

/// Keys that are written between two misfortunes.
const KEYS: usize = 20;

/// A reader that resumes from its cursor on any server that responds.
struct Reader {
    cursor: String,
    seen: Vec<String>,
}

impl Reader {
    /// Reads at this server until `count` keys were seen in all.
    fn read_until(&mut self, server: SocketAddr, count: usize) {
        let read = eventually("the reader has seen every key", LIMIT, || {
            let target = format!("/v1/tribune/history?prefix=history/&limit=7&wait=1s&after={}", self.cursor);
            let Ok(response) = Request::new("GET", &target).send_within(server, LIMIT) else { return Ok(false) };
            assert_ne!(response.status, 410, "something is missing: {}", response.text());
            if response.status != 200 {
                return Ok(false);
            }
            let page = response.json()?;
            for change in page["Changes"].as_array().unwrap() {
                assert_eq!(change["What"], "written", "{change}");
                self.seen.push(change["Key"].as_str().unwrap().to_owned());
            }
            self.cursor = page["Cursor"].as_str().unwrap().to_owned();
            Ok(self.seen.len() >= count)
        });
        read.unwrap_or_else(|error| panic!("{error}: {:?} up to {}", self.seen.last(), self.cursor));
    }
}

fn write_keys(cluster: &TestCluster, written: &mut usize) {
    for _ in 0..KEYS {
        cluster.write(&format!("history/{written:04}"), "value").unwrap();
        *written += 1;
    }
}

fn all_changes(cluster: &TestCluster, server: usize) -> Value {
    let response = cluster.get(server, "/v1/tribune/history?prefix=history/&limit=1000").unwrap().json().unwrap();
    let mut changes = response["Changes"].clone();
    // Each server records the time at which it applied the change.
    changes.as_array_mut().unwrap().iter_mut().for_each(|change| drop(change.as_object_mut().unwrap().remove("Time")));
    changes
}

#[test]
#[ignore = "slow; run .ci/run"]
fn history_returns_each_change_once_across_servers() {
    let mut cluster = TestCluster::start(3, 1).unwrap();
    let mut reader = Reader { cursor: "0.0".to_owned(), seen: Vec::new() };
    let mut written = 0;
    write_keys(&cluster, &mut written);
    let leader = cluster.wait_leader().unwrap();
    reader.read_until(cluster.http(leader), written);

    cluster.kill(leader).unwrap();
    write_keys(&cluster, &mut written);
    let other = cluster.followers().unwrap()[0];
    reader.read_until(cluster.http(other), written);

    cluster.restart(leader).unwrap();
    cluster.wait_formed().unwrap();
    write_keys(&cluster, &mut written);
    reader.read_until(cluster.http(leader), written);

    cluster.servers().for_each(|server| cluster.kill(server).unwrap());
    for server in cluster.servers() {
        cluster.node_mut(server).relaunch().unwrap();
    }
    cluster.wait_formed().unwrap();
    write_keys(&cluster, &mut written);
    let client = cluster.clients().start;
    reader.read_until(cluster.http(client), written);

    let expected: Vec<String> = (0..written).map(|number| format!("history/{number:04}")).collect();
    assert_eq!(reader.seen, expected);
    let history = all_changes(&cluster, 0);
    assert_eq!(history.as_array().unwrap().len(), written);
    for server in [1, 2] {
        assert_eq!(all_changes(&cluster, server), history, "server {server} has a different history");
    }
}

#[test]
#[ignore = "slow; run .ci/run"]
fn a_purge_reaches_a_server_that_is_down() {
    let mut cluster = TestCluster::start(3, 1).unwrap();
    let read = |cluster: &TestCluster, server| cluster.get(server, "/v1/tribune/history?key=app/password");
    let wait_until_all_have = |cluster: &TestCluster, text: &str| {
        for server in cluster.servers() {
            let has_text = || Ok(read(cluster, server).is_ok_and(|response| response.text().contains(text)));
            eventually(text, LIMIT, has_text).unwrap();
        }
    };
    cluster.write("app/password", "hunter2").unwrap();
    cluster.write("app/password", "replaced").unwrap();
    wait_until_all_have(&cluster, r#""Previous":"aHVudGVyMg==""#);

    let down = cluster.followers().unwrap()[0];
    cluster.kill(down).unwrap();
    let agent = format!("-http-addr={}", cluster.http(cluster.clients().start));
    let run = |words: &[&str]| {
        let output = Command::new(Program::Tribune.path().unwrap()).args(words).arg(&agent).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    for since in ["-since=7d", "-since=2020-01-05"] {
        assert!(run(&["history", "-key=app/password", since]).contains("- hunter2"), "{since}");
    }
    let mut mistyped = Command::new(Program::Tribune.path().unwrap());
    let mistyped = mistyped.args(["history", "purge", "-key=app/Password", &agent]).output().unwrap();
    assert_eq!((mistyped.status.code(), mistyped.stdout.is_empty()), (Some(2), true), "{mistyped:?}");
    run(&["history", "purge", "-key=app/password"]);

    cluster.restart(down).unwrap();
    wait_until_all_have(&cluster, r#""Withheld":"purged""#);
    for server in cluster.servers() {
        assert!(!read(&cluster, server).unwrap().text().contains("aHVudGVyMg=="), "server {server}");
    }
    let shown = run(&["history", "-key=app/password"]);
    assert!(shown.contains("(the values were purged)") && !shown.contains("hunter2"), "{shown}");
}
