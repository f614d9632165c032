//! Round-by-round tests of servers joining, failing, returning and leaving.

use super::*;

const SECOND: u64 = 1000;

/// A datacenter with its autopilot, whose steps are carried out as a leader would.
struct Dc {
    autopilot: Autopilot,
    members: Vec<AutopilotMember>,
    cluster: AutopilotCluster,
    config: Config,
    expected: usize,
    now: Timestamp,
}

impl Dc {
    /// `voters` servers `s1`, `s2`, … of which the first leads.
    fn of(voters: usize) -> Self {
        let cluster = AutopilotCluster {
            term: 3,
            leader: "s1".into(),
            last_index: Index(1000),
            election_timeout: Duration::from_millis(150),
            peers: Vec::new(),
        };

        let mut dc = Self {
            autopilot: Autopilot::default(),
            members: Vec::new(),
            cluster,
            config: Config::default(),
            expected: voters,
            now: Timestamp(100 * SECOND),
        };
        for number in 1..=voters {
            let id = format!("s{number}");
            dc.join(&id);
            dc.cluster.peers.push(peer(&id, true));
        }

        dc.run_round();
        dc
    }

    fn join(&mut self, id: &str) {
        self.members.push(AutopilotMember {
            id: id.into(),
            name: format!("node-{id}").into(),
            address: format!("10.0.0.{id}:8300").into(),
            version: "1.8.7".into(),
            release: "0.1.0".into(),
            feature_level: FeatureLevel::CURRENT,
            liveness: Liveness::Alive,
            read_replica: false,
            tie_breaker: false,
        });
    }

    fn live(&mut self, id: &str, liveness: Liveness) {
        let member = self.members.iter_mut().find(|member| member.id == id).unwrap();
        member.liveness = liveness;
    }

    fn forget(&mut self, id: &str) {
        self.members.retain(|member| member.id != id);
    }

    fn run_round(&mut self) -> AutopilotRound {
        let input = AutopilotInput {
            members: &self.members,
            cluster: &self.cluster,
            config: &self.config,
            bootstrap_expect: self.expected,
        };
        self.autopilot.run_round(self.now, input)
    }

    /// Advances the clock by this many seconds, runs one round and applies its step.
    fn after(&mut self, seconds: u64) -> Option<AutopilotStep> {
        self.now.0 += seconds * SECOND;
        let step = self.run_round().step;
        match &step {
            Some(AutopilotStep::AddLearner(id)) => self.cluster.peers.push(peer(id, false)),
            Some(AutopilotStep::Promote(id)) => self.peer(id).voter = true,
            Some(AutopilotStep::Demote(id)) => self.peer(id).voter = false,
            Some(AutopilotStep::Remove(id, _)) => self.cluster.peers.retain(|peer| peer.id != *id),
            None => {}
        }
        step
    }

    fn peer(&mut self, id: &str) -> &mut AutopilotPeer {
        self.cluster.peers.iter_mut().find(|peer| peer.id == id).unwrap()
    }
}

fn peer(id: &str, voter: bool) -> AutopilotPeer {
    let last_contact = Some(Duration::from_millis(20));
    AutopilotPeer {
        id: id.into(),
        address: "10.9.9.9:8300".into(),
        voter,
        matched: Index(1000),
        last_contact,
        is_stale: false,
        lost_log: false,
        vitals: ServerVitals::default(),
    }
}

fn removed(id: &str, reason: RemovalReason) -> Option<AutopilotStep> {
    Some(AutopilotStep::Remove(id.into(), reason))
}

#[test]
fn new_server_is_promoted_after_stabilization() {
    let mut dc = Dc::of(3);
    dc.join("s4");
    assert_eq!(dc.after(2), Some(AutopilotStep::AddLearner("s4".into())));
    assert_eq!(dc.after(2), None);
    assert_eq!(dc.after(9), None);
    assert_eq!(dc.after(1), Some(AutopilotStep::Promote("s4".into())));
    assert_eq!(dc.after(2), None);
}

#[test]
fn server_with_lost_log_is_removed_and_added_again() {
    let mut dc = Dc::of(3);
    dc.config.cleanup_dead_servers = false;
    dc.after(2);
    dc.peer("s3").lost_log = true;
    assert_eq!(dc.after(1), removed("s3", RemovalReason::LostLog));
    assert_eq!(dc.after(1), Some(AutopilotStep::AddLearner("s3".into())));
    assert_eq!(dc.after(1), Some(AutopilotStep::Promote("s3".into())), "three voters are expected");
}

#[test]
fn server_with_lost_log_is_kept_without_quorum() {
    let mut dc = Dc::of(2);
    dc.after(2);
    dc.peer("s2").lost_log = true;
    assert_eq!(dc.after(1), None, "one of two voters is not a quorum");
}

#[test]
fn lag_or_lost_contact_restarts_stabilization() {
    let mut dc = Dc::of(3);
    dc.join("s4");
    dc.after(2);
    dc.peer("s4").matched = Index(700);
    assert_eq!(dc.after(20), None);
    dc.peer("s4").matched = Index(751);
    assert_eq!(dc.after(2), None);
    assert_eq!(dc.after(8), None);
    dc.peer("s4").last_contact = Some(Duration::from_millis(201));
    assert_eq!(dc.after(1), None);
    dc.peer("s4").last_contact = Some(Duration::from_millis(200));
    assert_eq!(dc.after(2), None);
    assert_eq!(dc.after(10), Some(AutopilotStep::Promote("s4".into())));
}

#[test]
fn stale_server_is_unhealthy_although_it_responds() {
    let mut dc = Dc::of(3);
    assert_eq!(dc.run_round().report.failure_tolerance, 1);
    dc.peer("s2").is_stale = true;
    assert_eq!(dc.run_round().report.failure_tolerance, 0);
}

#[test]
fn contact_threshold_is_at_least_the_election_timeout() {
    let mut dc = Dc::of(3);
    let healthy = |dc: &mut Dc, timeout, contact| {
        dc.cluster.election_timeout = Duration::from_millis(timeout);
        dc.peer("s2").last_contact = Some(Duration::from_millis(contact));
        dc.run_round().report.healthy
    };
    assert!(healthy(&mut dc, 1050, 700) && !healthy(&mut dc, 1050, 1051));
    dc.config.last_contact_threshold = Duration::from_secs(2);
    assert!(healthy(&mut dc, 1050, 2000) && !healthy(&mut dc, 1050, 2001));
}

#[test]
fn stabilization_is_skipped_while_voters_are_missing() {
    let mut dc = Dc::of(1);
    dc.expected = 3;
    dc.join("s2");
    dc.join("s3");
    dc.join("s4");

    let steps: Vec<AutopilotStep> = (0..20).filter_map(|_| dc.after(1)).collect();
    let all: Vec<String> = steps.iter().map(|step| format!("{step:?}")).collect();
    assert_eq!(
        &all[..5],
        ["AddLearner(\"s2\")", "AddLearner(\"s3\")", "AddLearner(\"s4\")", "Promote(\"s2\")", "Promote(\"s3\")"]
    );

    // The fourth waits until it has been seen for the stabilisation time.
    assert_eq!(all.len(), 6);
    assert_eq!(all[5], "Promote(\"s4\")");
}

#[test]
fn with_a_tie_breaker_failed_voters_stay_until_they_are_replaced() {
    // A whole room, one server of a room, and the tie-breaker itself.
    for failed in [&["s3", "s4"][..], &["s3"], &["s5"]] {
        let mut dc = Dc::of(5);
        dc.expected = 0;
        dc.members[4].tie_breaker = true;
        for id in failed {
            dc.live(id, Liveness::Failed);
        }
        assert_eq!([dc.after(1), dc.after(3600)], [None, None], "{failed:?}");

        dc.join("s6");
        assert_eq!([dc.after(1), dc.after(1)], [Some(AutopilotStep::AddLearner("s6".into())), None]);
        assert_eq!(dc.after(10), Some(AutopilotStep::Remove(failed[0].into(), RemovalReason::Failed)));
        assert_eq!([dc.after(1), dc.after(3600)], [Some(AutopilotStep::Promote("s6".into())), None], "{failed:?}");
    }
}

#[test]
fn with_a_tie_breaker_a_restarted_leader_keeps_the_voters_that_it_has_not_heard_of() {
    let mut dc = Dc::of(5);
    dc.expected = 0;
    dc.members[4].tie_breaker = true;
    dc.autopilot = Autopilot::default();
    dc.forget("s3");
    dc.forget("s4");
    assert_eq!([dc.after(1), dc.after(3600)], [None, None]);

    dc.join("s6");
    assert_eq!([dc.after(1), dc.after(1)], [Some(AutopilotStep::AddLearner("s6".into())), None]);
    assert_eq!(dc.after(10), removed("s3", RemovalReason::NotAMember));
}

#[test]
fn with_a_tie_breaker_an_expelled_voter_is_removed() {
    let mut dc = Dc::of(5);
    dc.members[4].tie_breaker = true;
    dc.forget("s3");
    assert_eq!(
        [dc.after(1), dc.after(10)],
        [None, Some(AutopilotStep::Remove("s3".into(), RemovalReason::NotAMember))]
    );
}

#[test]
fn a_read_replica_never_votes() {
    let mut dc = Dc::of(3);
    dc.join("s4");
    dc.members[3].read_replica = true;
    assert_eq!(dc.after(2), Some(AutopilotStep::AddLearner("s4".into())));
    assert_eq!(dc.after(60), None);
    dc.members[2].read_replica = true;
    assert_eq!(dc.after(2), Some(AutopilotStep::Demote("s3".into())));
    assert_eq!(dc.after(60), None);
    // The leader keeps its vote while it leads.
    dc.members[0].read_replica = true;
    assert_eq!(dc.after(2), None);
}

#[test]
fn left_server_is_removed_once_unreachable() {
    let mut dc = Dc::of(3);
    dc.config.cleanup_dead_servers = false;
    dc.live("s3", Liveness::Left);
    // A server that responds to the leader has not left, regardless of gossip.
    assert_eq!(dc.after(60), None);
    dc.peer("s3").last_contact = None;
    assert_eq!(dc.after(1), removed("s3", RemovalReason::Left));
    dc.live("s2", Liveness::Left);
    dc.peer("s2").last_contact = None;
    // One of two voters is no quorum: it is too late to remove the other.
    assert_eq!(dc.after(1), None);
    assert_eq!(dc.after(60), None);
}

#[test]
fn failed_voter_of_three_is_kept_until_replaced() {
    let mut dc = Dc::of(3);
    dc.live("s3", Liveness::Failed);
    assert_eq!(dc.after(1), None);
    assert_eq!(dc.after(60), None);
    dc.join("s4");
    assert_eq!(dc.after(1), Some(AutopilotStep::AddLearner("s4".into())));
    assert_eq!(dc.after(1), None);
    assert_eq!(dc.after(10), removed("s3", RemovalReason::Failed));
    assert_eq!(dc.after(1), Some(AutopilotStep::Promote("s4".into())));
    assert_eq!(dc.after(60), None);
}

#[test]
fn one_failed_voter_of_five_is_removed_but_not_two() {
    let mut dc = Dc::of(5);
    dc.live("s5", Liveness::Failed);
    assert_eq!(dc.after(1), None);
    assert_eq!(dc.after(9), None);
    assert_eq!(dc.after(1), removed("s5", RemovalReason::Failed));
    let mut dc = Dc::of(5);
    dc.live("s4", Liveness::Failed);
    dc.live("s5", Liveness::Failed);
    dc.after(1);
    assert_eq!(dc.after(60), None);
    dc.live("s4", Liveness::Alive);
    assert_eq!(dc.after(1), removed("s5", RemovalReason::Failed));
}

#[test]
fn two_of_five_are_removed_if_only_three_are_expected() {
    let mut dc = Dc::of(5);
    dc.expected = 3;
    dc.live("s4", Liveness::Failed);
    dc.live("s5", Liveness::Failed);
    assert_eq!(dc.after(1), None);
    assert_eq!(dc.after(10), removed("s4", RemovalReason::Failed));
}

#[test]
fn recovery_resets_the_removal_delay() {
    let mut dc = Dc::of(5);
    dc.live("s5", Liveness::Failed);
    dc.after(1);
    dc.after(8);
    dc.live("s5", Liveness::Alive);
    assert_eq!(dc.after(1), None);
    dc.live("s5", Liveness::Failed);
    assert_eq!(dc.after(1), None);
    assert_eq!(dc.after(9), None);
    assert_eq!(dc.after(1), removed("s5", RemovalReason::Failed));
}

#[test]
fn removal_respects_cleanup_dead_servers_and_min_quorum() {
    let mut dc = Dc::of(5);
    dc.config.cleanup_dead_servers = false;
    dc.live("s5", Liveness::Failed);
    dc.after(1);
    assert_eq!(dc.after(60), None);
    dc.config.cleanup_dead_servers = true;
    dc.config.min_quorum = 5;
    assert_eq!(dc.after(60), None);
    dc.config.min_quorum = 4;
    assert_eq!(dc.after(1), removed("s5", RemovalReason::Failed));
}

#[test]
fn no_step_is_taken_without_quorum() {
    let mut dc = Dc::of(5);
    for id in ["s3", "s4", "s5"] {
        dc.live(id, Liveness::Failed);
    }
    dc.join("s6");
    dc.after(1);
    assert_eq!(dc.after(60), None);
}

#[test]
fn old_server_id_is_removed_after_disk_loss() {
    let mut dc = Dc::of(3);
    dc.forget("s3");
    dc.join("s3b");
    assert_eq!(dc.after(1), Some(AutopilotStep::AddLearner("s3b".into())));
    dc.after(1);
    assert_eq!(dc.after(10), removed("s3", RemovalReason::NotAMember));
    assert_eq!(dc.after(1), Some(AutopilotStep::Promote("s3b".into())));
}

#[test]
fn repeated_disk_loss_during_replacement_keeps_quorum() {
    for seconds in 0..30 {
        let mut dc = Dc::of(3);
        for (lost, new, seconds) in [("s3", "s3b", seconds), ("s3b", "s3c", 30)] {
            dc.forget(lost);
            dc.join(new);
            (0..seconds).for_each(|_| drop(dc.after(1)));
        }
        let peers: Vec<_> = dc.cluster.peers.iter().map(|peer| (peer.id.as_str(), peer.voter)).collect();
        assert_eq!(peers, [("s1", true), ("s2", true), ("s3c", true)], "after {seconds} s");
    }
}

#[test]
fn early_replacement_is_promoted_after_the_removal() {
    let mut dc = Dc::of(3);
    dc.join("s4");
    (0..5).for_each(|_| drop(dc.after(1)));
    dc.live("s3", Liveness::Failed);
    let steps: Vec<_> = (0..30).filter_map(|_| dc.after(1)).map(Some).collect();
    assert_eq!(steps, [removed("s3", RemovalReason::Failed), Some(AutopilotStep::Promote("s4".into()))]);
}

#[test]
fn min_quorum_promotes_replacement_before_the_removal() {
    let mut dc = Dc::of(3);
    dc.config.min_quorum = 3;
    dc.live("s3", Liveness::Failed);
    dc.join("s4");
    let steps: Vec<_> = (0..30).filter_map(|_| dc.after(1)).skip(1).map(Some).collect();
    assert_eq!(steps, [Some(AutopilotStep::Promote("s4".into())), removed("s3", RemovalReason::Failed)]);
}

#[test]
fn incomplete_member_list_removes_no_server() {
    let mut dc = Dc::of(3);
    dc.members.truncate(1);
    dc.after(1);
    assert_eq!(dc.after(60), None);
}

#[test]
fn failed_learner_is_removed() {
    let mut dc = Dc::of(3);
    dc.join("s4");
    dc.after(1);
    dc.live("s4", Liveness::Failed);
    assert_eq!(dc.after(1), None);
    assert_eq!(dc.after(10), removed("s4", RemovalReason::Failed));
}

#[test]
fn report_includes_failure_tolerance() {
    let mut dc = Dc::of(5);
    let report = dc.run_round().report;
    assert_eq!((report.healthy, report.failure_tolerance), (true, 2));
    assert_eq!(report.servers[0].name, "node-s1");
    assert!(report.servers[0].leader && !report.servers[1].leader);
    assert_eq!(report.servers[1].stable_since, Timestamp(100 * SECOND));

    dc.now.0 += 5 * SECOND;
    dc.live("s4", Liveness::Failed);
    dc.forget("s5");
    let report = dc.run_round().report;
    assert_eq!((report.healthy, report.failure_tolerance), (false, 0));
    assert_eq!(report.servers[3].stable_since, Timestamp(105 * SECOND));

    let unknown = &report.servers[4];
    assert_eq!((unknown.liveness, unknown.name.as_str(), unknown.address.as_str()), (None, "", "10.9.9.9:8300"));
    dc.live("s3", Liveness::Failed);
    assert_eq!(dc.run_round().report.failure_tolerance, 0);
}

#[test]
fn every_step_keeps_a_healthy_majority() {
    // Runs every combination of liveness states of five voters for ten minutes.
    for pattern in 0..3_usize.pow(4) {
        let mut dc = Dc::of(5);
        let states = [Liveness::Alive, Liveness::Failed, Liveness::Left];
        for number in 0..4_u32 {
            dc.live(&format!("s{}", number + 2), states[pattern / 3_usize.pow(number) % 3]);
        }

        for _ in 0..120 {
            let before = dc.run_round().report;
            let step = dc.after(5);
            let after = dc.run_round().report;
            let votes = |report: &AutopilotReport| {
                let voters: Vec<&ServerHealth> = report.servers.iter().filter(|it| it.voter).collect();
                (voters.iter().filter(|it| it.healthy).count(), voters.len())
            };
            if step.is_some() {
                for (healthy, all) in [votes(&before), votes(&after)] {
                    assert!(healthy > all / 2, "{pattern}: {step:?} with {healthy} of {all}");
                }
            }
        }
    }
}
