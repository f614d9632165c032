//! A lock in one datacenter that is held from another, through an election and a partition.

use std::fs;
use std::time::Duration;

use tribune_integration::{Client, Federation, Member, Program, Request, eventually};

/// Covers twice the TTL, the lock delay and an election, on a busy machine.
const HANDOVER_LIMIT: Duration = Duration::from_secs(180);

/// `lock -datacenter=dc1` commands in dc2 and dc3, whose children append their names to one file.
pub(crate) struct LockContest {
    federation: Federation,
    /// Each child ends at the latest when this is removed.
    dir: tempfile::TempDir,
    contenders: Vec<Client>,
}

impl LockContest {
    /// Starts the datacenters and the commands. The one in dc2 holds the lock, and the one in dc3 waits.
    pub(crate) fn start(program: &Program, servers: usize) -> Self {
        let members = vec![Member::new("dc1", servers, 0), Member::new("dc2", 1, 1), Member::new("dc3", 1, 0)];
        let federation = Federation::start(members).unwrap();
        let mut contest = Self { federation, dir: tempfile::tempdir().unwrap(), contenders: Vec::new() };
        contest.contend(program, 1, 1);
        eventually("dc2 holds the lock", HANDOVER_LIMIT, || Ok(contest.turns() == ["dc2"])).unwrap();
        contest.contend(program, 2, 0);
        eventually("dc3 waits", HANDOVER_LIMIT, || {
            Ok(contest.federation.dc(0).node(0).json("/v1/session/list")?[1].is_object())
        })
        .unwrap();
        contest
    }

    /// Cuts the holder off, and checks that its child has ended before the next one starts.
    pub(crate) fn assert_handover_in_partition(&self) {
        self.federation.isolate(1).unwrap();
        self.assert_handover();
    }

    /// Stops the only server of the holder's datacenter, whose connections stay open, and checks the same. Destroying
    /// the session is the worst case of its expiry: only the lock delay protects the holder.
    pub(crate) fn assert_handover_when_server_hangs(&self) {
        self.federation.dc(1).pause(0).unwrap();
        self.destroy_session();
        self.assert_handover();
        self.federation.dc(1).resume(0).unwrap();
    }

    fn destroy_session(&self) {
        let home = self.federation.dc(0);
        let key = home.node(0).json("/v1/kv/jobs/.lock").unwrap();
        let destroy = format!("/v1/session/destroy/{}", key[0]["Session"].as_str().unwrap());
        home.send_until_ok(0, &Request::new("PUT", &destroy)).unwrap();
    }

    fn assert_handover(&self) {
        // Enough lines that a child that still runs would have written one in between.
        eventually("dc3 holds the lock", HANDOVER_LIMIT, || Ok(self.lines().matches("dc3").count() > 20)).unwrap();
        assert_eq!(self.turns(), ["dc2", "dc3"]);
    }

    fn contend(&mut self, program: &Program, datacenter: usize, agent: usize) {
        let cluster = self.federation.dc(datacenter);
        let name = cluster.datacenter();
        let address = format!("-http-addr={}", cluster.http(agent));
        let turns = self.dir.path().join("turns");
        // Only SIGKILL stops this child.
        let script = format!("trap '' TERM; while echo {name} >> {}; do sleep 0.1; done", turns.display());
        // With many retries, only the deadline of the renewals can stop the holder. Consul's command has no such
        // deadline, and keeps its default.
        let retries = if program.is_consul() { "-monitor-retry=3" } else { "-monitor-retry=1000" };
        let arguments = ["lock", &address, "-datacenter=dc1", retries, "jobs", &script];
        self.contenders.push(Client::start(&program.path().unwrap(), &arguments, &self.dir.path().join(name)).unwrap());
    }

    fn lines(&self) -> String {
        fs::read_to_string(self.dir.path().join("turns")).unwrap_or_default()
    }

    /// Returns the datacenters whose children have run, in order.
    fn turns(&self) -> Vec<String> {
        let mut turns: Vec<String> = self.lines().lines().map(str::to_owned).collect();
        turns.dedup();
        turns
    }
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn a_remote_lock_outlasts_an_election_and_moves_in_a_partition() {
    let mut contest = LockContest::start(&Program::under_test(), 3);
    let (leader, _) = contest.federation.dc(0).roles().unwrap();
    contest.federation.dc_mut(0).kill(leader).unwrap();
    // Each line takes at least 0.1 s, so the holder has outlasted its TTL and the grace period.
    let before = contest.lines().lines().count();
    eventually("dc2 keeps the lock", HANDOVER_LIMIT, || Ok(contest.lines().lines().count() > before + 220)).unwrap();
    assert_eq!(contest.turns(), ["dc2"]);
    contest.assert_handover_in_partition();
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn a_holder_that_is_cut_off_stops_before_its_destroyed_session_is_replaced() {
    let contest = LockContest::start(&Program::under_test(), 1);
    contest.federation.isolate(1).unwrap();
    contest.destroy_session();
    contest.assert_handover();
}
