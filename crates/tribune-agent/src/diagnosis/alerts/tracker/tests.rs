//! Runs rounds in simulated time, with a replicated state and a receiver that can each fail.

use super::*;
use crate::diagnosis::alerts::causes::TEXT_BYTES_MAX;

struct Site {
    now: Instant,
    tracker: AlertTracker,
    role: AlertRole,
    dead_servers: BTreeSet<&'static str>,
    unexplained_services: BTreeSet<&'static str>,
    stored: OpenAlerts,
    can_store: bool,
    is_receiver_up: bool,
}

impl Site {
    fn new() -> Self {
        let now = Instant::now();
        Self {
            now,
            tracker: AlertTracker::new("dc1".into(), AlertFormat::Json, now),
            role: AlertRole::Leader,
            dead_servers: BTreeSet::new(),
            unexplained_services: BTreeSet::new(),
            stored: OpenAlerts::new(),
            can_store: true,
            is_receiver_up: true,
        }
    }

    fn replace_server(&mut self) {
        self.tracker = AlertTracker::new("dc1".into(), self.tracker.format, self.now);
    }

    /// Returns the messages of some seconds. Each lists its keys, with `+` if they fire and `-` if they are resolved.
    fn run(&mut self, seconds: u64, problems: &[(Kind, &str)]) -> Vec<String> {
        let problems: Vec<_> =
            problems.iter().map(|(kind, subject)| Problem::critical(*kind, subject, "a", "b")).collect();
        self.run_with(seconds, &problems)
    }

    fn run_with(&mut self, seconds: u64, problems: &[Problem]) -> Vec<String> {
        self.run_causes(seconds, problems.iter().cloned().map(AlertCause::from).collect())
    }

    fn run_causes(&mut self, seconds: u64, causes: Vec<AlertCause>) -> Vec<String> {
        let findings = AlertFindings {
            causes,
            dead_servers: self.dead_servers.clone(),
            unexplained_services: self.unexplained_services.clone(),
        };
        let mut messages = Vec::new();
        for _ in 0..seconds / 2 {
            self.now += Duration::from_secs(2);
            self.tracker.start_round(self.role, &self.stored, self.now);
            self.tracker.observe(&findings, self.now);
            self.save();
            let ready = self.tracker.ready(&self.stored).into_iter();
            let batch: OpenAlerts = ready.map(|(key, alert)| (key.to_owned(), alert.clone())).collect();
            if self.is_receiver_up && !batch.is_empty() {
                let sign = |alert: &OpenAlert| if alert.stage == AlertStage::Resolved { '-' } else { '+' };
                let keys: Vec<_> = batch.iter().map(|(key, alert)| format!("{}{}", sign(alert), &key[4..])).collect();
                messages.push(keys.join(" "));
                for (key, alert) in batch {
                    self.tracker.acknowledge(key, alert);
                }
                self.tracker.forget_saved(&self.stored);
                self.save();
            }
        }
        messages
    }

    fn save(&mut self) {
        if let Some(changes) = self.tracker.changes_to_save()
            && self.can_store
        {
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
        assert_eq!(site.run(120, &[]), NOTHING);
    }
    assert_eq!(site.run(12, &[WEB1]), ["+nodes-unreachable/web1"]);
    assert_eq!(site.run(8, &[]), NOTHING);
    assert_eq!(site.run(100, &[WEB1]), NOTHING);
    assert_eq!(site.tracker.changes_to_save(), None);
    // It has returned after 8 seconds before.
    assert_eq!(site.run(18, &[]), ["-nodes-unreachable/web1"]);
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
    site.dead_servers.insert("s1");
    assert_eq!(site.run(62, &[]), NOTHING);
    assert_eq!(site.run(600, &[lease]), NOTHING);
    site.dead_servers.clear();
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
    let problem = |number: usize| Problem {
        severity: ProblemSeverity::Warning,
        ..Problem::critical(Kind::NodesUnreachable, &format!("n{number}"), &long, "")
    };
    let problems: Vec<_> = (0..=ALERTS_MAX).map(problem).collect();
    let mut site = Site::new();
    assert_eq!(site.run_with(40, &problems).len(), 1);
    assert_eq!(site.stored.len(), ALERTS_MAX);
    assert!(
        site.stored.values().all(|alert| alert.stage == AlertStage::Posted && alert.summary.len() == TEXT_BYTES_MAX)
    );
    let last = format!("+nodes-unreachable/n{ALERTS_MAX}");
    assert_eq!(site.run_with(26, &problems[1..]), ["-nodes-unreachable/n0", &last]);

    let with_critical = [&[Problem::critical(Kind::ServerFailed, "s1", "a", "b")], &problems[1..]].concat();
    assert_eq!(site.run_with(12, &with_critical), ["+server-failed/s1"], "a critical alert needs no room");
}

/// Returns the causes for a service whose instances on these nodes fail.
fn failing(nodes: &[&str], is_down: bool) -> Vec<AlertCause> {
    let cause = |kind| AlertCause { is_service: true, ..Problem::critical(kind, "web", "a", "b").into() };
    let checks = nodes.iter().map(|node| CheckName { node: (*node).to_owned(), id: "http".to_owned() }).collect();
    let mut causes = vec![AlertCause { checks, ..cause(Kind::ChecksCritical) }];
    if is_down {
        causes.push(cause(Kind::ServicesDown));
    }
    causes
}

#[test]
fn a_service_that_keeps_crashing_is_one_alert() {
    for (is_down, key) in [(true, "services-down/web"), (false, "checks-critical/web")] {
        for (down, up) in [(8, 4), (4, 8), (14, 14), (30, 30), (120, 20)] {
            let mut site = Site::new();
            let mut messages = Vec::new();
            for _ in 0..40 {
                messages.extend(site.run_causes(down, failing(&["n1"], is_down)));
                messages.extend(site.run(up, &[]));
            }
            assert_eq!(messages, [format!("+{key}")], "down for {down} s and up for {up} s");
            assert_eq!(site.run(80, &[]), [format!("-{key}")]);
        }
    }
}

#[test]
fn a_service_that_flaps_slowly_stays_open_after_its_first_return() {
    let mut site = Site::new();
    let mut messages = Vec::new();
    for _ in 0..10 {
        messages.extend(site.run_causes(20, failing(&["n1"], true)));
        messages.extend(site.run(200, &[]));
    }
    assert_eq!(messages, ["+services-down/web", "-services-down/web", "+services-down/web"]);
    assert_eq!(site.run(400, &[]), ["-services-down/web"]);
}

#[test]
fn a_rolling_deployment_posts_nothing() {
    let mut site = Site::new();
    for number in 0..20 {
        assert_eq!(site.run_causes(20, failing(&[&format!("n{number}")], false)), NOTHING);
    }
    assert_eq!(site.run_causes(32, failing(&["stuck"], false)), ["+checks-critical/web"]);
}

#[test]
fn another_outage_does_not_make_a_brief_one_of_a_service_an_alert() {
    let down =
        |name| AlertCause { may_be_deployment: true, ..Problem::critical(Kind::ServicesDown, name, "a", "b").into() };
    let mut site = Site::new();
    assert_eq!(site.run_causes(8, vec![down("db")]), NOTHING);
    assert_eq!(site.run_causes(6, vec![down("db"), down("web")]), ["+services-down/db"]);
    assert_eq!(site.run_causes(60, vec![down("db")]), NOTHING);
}

#[test]
fn a_later_takeover_is_posted_once() {
    let taken_over = || {
        let takeover = Some("dc2 has taken over.".to_owned());
        vec![AlertCause { takeover, ..Problem::critical(Kind::ServicesDown, "db", "a", "b").into() }]
    };
    let mut site = Site::new();
    site.run(12, &[(Kind::ServicesDown, "db")]);
    assert_eq!(site.run_causes(60, taken_over()), ["+services-down/db"]);
    assert_eq!(site.stored["dc1/services-down/db"].summary, "a dc2 has taken over.");
    site.replace_server();
    assert_eq!(site.run_causes(60, taken_over()), NOTHING);
}

#[test]
fn a_service_that_has_disappeared_before_an_election_stays_open() {
    let mut site = Site::new();
    site.run(12, &[(Kind::ServicesDown, "db")]);
    site.replace_server();
    site.unexplained_services.insert("db");
    assert_eq!(site.run(600, &[]), NOTHING);
    site.unexplained_services.clear();
    assert_eq!(site.run(42, &[]), ["-services-down/db"]);
}

#[test]
fn alertmanager_gets_repeats_and_each_end_under_the_labels_of_its_start() {
    let owned_by = |owner: &str| {
        let owner = Some(owner.to_owned());
        vec![AlertCause { owner, ..Problem::critical(Kind::NodesUnreachable, "web1", "a", "b").into() }]
    };
    let key = |owner: &str| format!("nodes-unreachable/web1\n{{\"owner\":\"{owner}\",\"severity\":\"critical\"}}");
    let mut site = Site::new();
    site.run(12, &[WEB1]);
    site.tracker = AlertTracker::new("dc1".into(), AlertFormat::Alertmanager, site.now);
    assert_eq!(site.run_causes(60, owned_by("a")), [format!("+{}", key("a"))]);
    site.tracker.assume_lost_quorum();
    site.tracker.repeat_posted();
    assert_eq!(site.run_causes(4, owned_by("a")), [format!("+{}", key("a"))]);
    assert_eq!(site.run_causes(60, owned_by("a")).len(), 1, "the lost quorum ends");
    site.replace_server();
    assert_eq!(site.run_causes(60, owned_by("b")), [format!("-{} +{}", key("a"), key("b"))]);
}

#[test]
fn an_alert_that_is_never_accepted_is_dropped_a_day_after_its_problem() {
    let mut site = Site { is_receiver_up: false, ..Site::new() };
    site.run(12, &[WEB1]);
    site.run(2, &[]);
    site.now += UNDELIVERED_RETENTION / 2;
    site.run(2, &[]);
    assert_eq!(site.stored.len(), 1);
    site.now += UNDELIVERED_RETENTION / 2;
    site.run(2, &[]);
    assert!(site.stored.is_empty());
}
