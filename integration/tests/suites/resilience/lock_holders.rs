//! Holders of a lock or semaphore that lose their session while they run. Each must stop before its successor starts.

use std::fs;
use std::time::Duration;

use tribune_integration::{
    Client, ClusterSettings, Network, Program, Request, TestCluster, eventually, long_election_timeout,
};

use crate::LIMIT;

/// Covers twice the TTL, the lock delay and an election, on a busy machine.
const HANDOVER_LIMIT: Duration = Duration::from_secs(180);

/// The number of the client agent among three servers.
const CLIENT: usize = 3;

/// `lock` commands with default flags, whose children append their names to one file.
struct LocalContest {
    program: Program,
    holders_max: usize,
    contenders: Vec<Client>,
    /// Each child ends at the latest when this is removed.
    dir: tempfile::TempDir,
}

impl LocalContest {
    /// Takes all places, the last one at the agent `holder`, and starts a contender that waits at the agent `other`.
    fn start(cluster: &TestCluster, program: &Program, holders_max: usize, holder: usize, other: usize) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut contest = Self { program: program.clone(), holders_max, contenders: Vec::new(), dir };
        for number in 1..holders_max {
            let file = format!("bystander-{number}");
            contest.contend(cluster, other, &file, &file);
            eventually("a place is taken", LIMIT, || Ok(contest.dir.path().join(&file).exists())).unwrap();
        }
        contest.contend(cluster, holder, "first", "turns");
        eventually("the last place is taken", LIMIT, || Ok(contest.lines().contains("first"))).unwrap();
        contest.contend(cluster, other, "second", "turns");
        eventually("a contender waits", LIMIT, || {
            Ok(cluster.node(other).json("/v1/session/list")?[holders_max].is_object())
        })
        .unwrap();
        contest
    }

    fn contend(&mut self, cluster: &TestCluster, agent: usize, name: &str, file: &str) {
        let address = format!("-http-addr={}", cluster.http(agent));
        let limit = format!("-n={}", self.holders_max);
        // Only SIGKILL stops this child.
        let file = self.dir.path().join(file);
        let script = format!("trap '' TERM; while echo {name} >> {}; do sleep 0.1; done", file.display());
        let arguments = ["lock", &address, &limit, &format!("-name={name}"), "jobs", &script];
        let log = self.dir.path().join(format!("{name}.log"));
        self.contenders.push(Client::start(&self.program.path().unwrap(), &arguments, &log).unwrap());
    }

    fn lines(&self) -> String {
        fs::read_to_string(self.dir.path().join("turns")).unwrap_or_default()
    }

    fn assert_handover(&self) {
        // Enough lines that a child that still runs would have written one in between.
        eventually("the next holder runs", HANDOVER_LIMIT, || Ok(self.lines().matches("second").count() > 20)).unwrap();
        let lines = self.lines();
        let overlap = lines.lines().skip_while(|line| *line == "first").filter(|line| *line == "first");
        assert_eq!(overlap.count(), 0, "the first holder still ran");
    }
}

/// Cuts the host of a holder off from all others, and checks the handover.
pub(crate) fn assert_handover_from_unplugged_host(program: &Program, holders_max: usize, is_server: bool) {
    let network = Network::create(CLIENT + 1).unwrap();
    let hosts = network.hosts().to_vec();
    let configuration = long_election_timeout();
    let settings = ClusterSettings { clients: 1, hosts, configuration, ..ClusterSettings::default() };
    let cluster = TestCluster::start_with(settings).unwrap();
    let (leader, followers) = cluster.roles().unwrap();
    let holder = if is_server { followers[0] } else { CLIENT };
    cluster.node(holder).put("/v1/agent/service/register", &serde_json::json!({"Name": "web"})).unwrap();
    let passing = || Ok(cluster.node(leader).json("/v1/health/service/web?passing")?[0].is_object());
    eventually("the host is in service", LIMIT, passing).unwrap();
    let contest = LocalContest::start(&cluster, program, holders_max, holder, leader);

    let others: Vec<usize> = (0..=CLIENT).filter(|host| *host != holder).collect();
    network.part(&[holder], &others).unwrap();
    eventually("the host leaves service", LIMIT, || Ok(!passing()?)).unwrap();
    contest.assert_handover();
    let checks = cluster.node(leader).json("/v1/health/state/critical").unwrap().to_string();
    assert!(checks.contains(&cluster.name(holder)), "{checks}");
}

#[test]
#[ignore = "needs root; run .ci/suite resilience"]
fn a_semaphore_has_no_extra_holder_when_a_client_host_is_unplugged() {
    assert_handover_from_unplugged_host(&Program::under_test(), 2, false);
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn a_semaphore_has_no_extra_holder_when_a_session_is_destroyed() {
    let cluster = TestCluster::start(1, 0).unwrap();
    let contest = LocalContest::start(&cluster, &Program::under_test(), 2, 0, 0);
    let sessions = cluster.node(0).json("/v1/session/list").unwrap();
    let first = sessions.as_array().unwrap().iter().find(|session| session["Name"] == "first").unwrap();
    let destroy = format!("/v1/session/destroy/{}", first["ID"].as_str().unwrap());
    cluster.send_until_ok(0, &Request::new("PUT", &destroy)).unwrap();
    contest.assert_handover();
}
