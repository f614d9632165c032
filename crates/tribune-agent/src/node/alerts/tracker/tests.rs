//! Runs rounds in simulated time, with a replicated state and a receiver that can each fail.

use tribune_api::diagnosis::{ProblemSeverity, ServerStatus};

use super::*;

struct Site {
    now: Instant,
    tracker: AlertTracker,
    role: AlertRole,
    status: ClusterStatus,
    stored: OpenAlerts,
    can_store: bool,
    is_receiver_up: bool,
}

impl Site {
    fn new() -> Self {
        let now = Instant::now();
        let tracker = AlertTracker::new("dc1".into(), now);
        let (status, stored) = Default::default();
        Self { now, tracker, role: AlertRole::Leader, status, stored, can_store: true, is_receiver_up: true }
    }

    fn replace_server(&mut self) {
        self.tracker = AlertTracker::new("dc1".into(), self.now);
    }

    /// Returns the messages of some seconds. Each lists its keys, with `+` if they fire and `-` if they are resolved.
    fn run(&mut self, seconds: u64, problems: &[(Kind, &str)]) -> Vec<String> {
        let problems: Vec<_> =
            problems.iter().map(|(kind, subject)| Problem::critical(*kind, subject, "a", "b")).collect();
        self.run_with(seconds, &problems)
    }

    fn run_with(&mut self, seconds: u64, problems: &[Problem]) -> Vec<String> {
        let mut messages = Vec::new();
        for _ in 0..seconds / 2 {
            self.now += Duration::from_secs(2);
            self.tracker.start_round(self.role, &self.stored, self.now);
            self.tracker.observe(&self.status, problems, self.now);
            self.save();
            let batch = self.tracker.next_batch(&self.stored);
            if self.is_receiver_up && !batch.is_empty() {
                let sign = |alert: &OpenAlert| if alert.stage == AlertStage::Firing { '+' } else { '-' };
                let keys: Vec<_> = batch.iter().map(|(key, alert)| format!("{}{}", sign(alert), &key[4..])).collect();
                messages.push(keys.join(" "));
                self.tracker.acknowledge(batch);
                self.save();
            }
        }
        messages
    }

    fn save(&mut self) {
        if let Some(changes) = self.tracker.changes_to_save().filter(|_| self.can_store) {
            change_alerts(&mut self.stored, &changes);
        }
    }
}

const WEB1: (Kind, &str) = (Kind::NodesUnreachable, "web1");
const WEB2: (Kind, &str) = (Kind::NodesUnreachable, "web2");
const NO_LEADER: (Kind, &str) = (Kind::NoLeader, "dc1");
const NOTHING: [&str; 0] = [];

#[test]
fn a_lasting_problem_is_posted_once_and_a_brief_one_never() {
    let mut site = Site::new();
    for _ in 0..5 {
        assert_eq!(site.run(8, &[WEB1]), NOTHING);
        assert_eq!(site.run(28, &[(Kind::ServerUnhealthy, "s1")]), NOTHING);
    }
    assert_eq!(site.run(12, &[WEB1]), ["+nodes-unreachable/web1"]);
    assert_eq!(site.run(8, &[]), NOTHING);
    assert_eq!(site.run(100, &[WEB1]), NOTHING);
    assert_eq!(site.tracker.changes_to_save(), None);
    assert_eq!(site.run(12, &[]), ["-nodes-unreachable/web1"]);
    assert!(site.stored.is_empty());
}

#[test]
fn failures_that_are_noticed_one_by_one_are_one_message() {
    let mut site = Site::new();
    assert_eq!(site.run(8, &[WEB1]), NOTHING);
    let messages = site.run(60, &[(Kind::ServicesDown, "web"), WEB1, WEB2]);
    assert_eq!(messages, ["+nodes-unreachable/web1 +nodes-unreachable/web2 +services-down/web"]);
}

#[test]
fn a_new_leader_repeats_only_unacknowledged_alerts() {
    let mut site = Site::new();
    site.run(12, &[WEB1]);
    site.is_receiver_up = false;
    site.run(12, &[WEB1, WEB2]);
    site.replace_server();
    site.is_receiver_up = true;
    assert_eq!(site.run(60, &[]), ["+nodes-unreachable/web2", "-nodes-unreachable/web1 -nodes-unreachable/web2"]);
}

#[test]
fn alerts_are_posted_while_they_cannot_be_stored() {
    let mut site = Site { can_store: false, ..Site::new() };
    assert_eq!(site.run(60, &[WEB1]), ["+nodes-unreachable/web1"]);
    site.can_store = true;
    assert_eq!(site.run(2, &[WEB1]), NOTHING);
    site.replace_server();
    assert_eq!(site.run(60, &[]), ["-nodes-unreachable/web1"]);
}

#[test]
fn an_end_waits_until_it_is_stored_so_that_no_return_is_lost() {
    let mut site = Site::new();
    site.run(12, &[WEB1, WEB2]);
    site.can_store = false;
    assert_eq!(site.run(60, &[]), NOTHING);
    site.replace_server();
    site.can_store = true;
    assert_eq!(site.run(60, &[WEB1]), ["-nodes-unreachable/web2"]);
}

#[test]
fn a_problem_that_a_new_leader_cannot_see_is_not_resolved() {
    let lease = (Kind::LeaseOverdue, "k8s");
    let mut site = Site::new();
    assert_eq!(site.run(40, &[(Kind::BackupFailed, "s1"), lease]), ["+backup-failed/s1 +lease-overdue/k8s"]);
    site.replace_server();
    site.status.servers.push(ServerStatus { name: "s1".into(), ..ServerStatus::default() });
    assert_eq!(site.run(62, &[]), NOTHING);
    assert_eq!(site.run(600, &[lease]), NOTHING);
    site.status.servers.clear();
    assert_eq!(site.run(40, &[]), ["-backup-failed/s1 -lease-overdue/k8s"]);
}

#[test]
fn a_server_without_a_leader_posts_only_that_and_hands_it_over() {
    let mut site = Site::new();
    site.run(12, &[WEB1]);
    site.role = AlertRole::Leaderless;
    assert_eq!(site.run(60, &[NO_LEADER, WEB2]), ["+no-leader/dc1"]);
    site.role = AlertRole::Follower;
    assert_eq!(site.run(60, &[]), NOTHING);
    site.replace_server();
    site.role = AlertRole::Leader;
    assert_eq!(site.run(60, &[WEB1]), ["-no-leader/dc1"]);
}

#[test]
fn a_lost_quorum_is_resolved_although_its_sender_has_forgotten_it() {
    let mut site = Site::new();
    site.tracker.assume_lost_quorum();
    assert_eq!(site.run(60, &[]), ["-no-leader/dc1"]);
    assert_eq!(site.run(60, &[(Kind::ServerFailed, "s3")]), ["+server-failed/s3"]);
    assert_eq!(site.run(60, &[]), ["-no-leader/dc1 -server-failed/s3"]);
}

#[test]
fn a_change_of_severity_is_posted_under_the_same_key() {
    let critical = Problem::critical(Kind::HostCloned, "web1", "a", "b");
    let warning = Problem { severity: ProblemSeverity::Warning, ..critical.clone() };
    let mut site = Site::new();
    assert_eq!(site.run_with(60, std::slice::from_ref(&warning)), ["+host-cloned/web1"]);
    assert_eq!(site.run_with(120, &[critical, warning]), ["+host-cloned/web1"]);
    assert_eq!(site.stored["dc1/host-cloned/web1"].severity, "critical");
}

#[test]
fn the_queue_is_bounded_and_the_rest_waits_for_room() {
    let long = "é".repeat(TEXT_BYTES_MAX);
    let problem = |number: usize| Problem::critical(Kind::NodesUnreachable, &format!("n{number}"), &long, "");
    let problems: Vec<_> = (0..=ALERTS_MAX).map(problem).collect();
    let mut site = Site::new();
    assert_eq!(site.run_with(40, &problems).len(), ALERTS_MAX.div_ceil(BATCH_MAX));
    assert_eq!(site.stored.len(), ALERTS_MAX);
    assert!(
        site.stored.values().all(|alert| alert.stage == AlertStage::Posted && alert.summary.len() == TEXT_BYTES_MAX)
    );
    let last = format!("+nodes-unreachable/n{ALERTS_MAX}");
    assert_eq!(site.run_with(26, &problems[1..]), ["-nodes-unreachable/n0", &last]);
}
