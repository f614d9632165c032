//! Renders the status as text for 80 or more columns. Problems are marked, and colored on a terminal.

use std::collections::BTreeMap;

use jiff::Timestamp;
use jiff::tz::TimeZone;
use tribune_api::diagnosis::{
    AclCopy, AgentFinding, BackupStatus, ClusterStatus, CriticalCheck, MaintenanceStatus, NacosStatus, Problem,
    ProblemKind, QuotaStatus, RUN_BACKUP_JOB, ServerStatus, XdsStatus, format_age,
};
use tribune_client::federation::DatacenterBody;
use tribune_client::operator::AutopilotRole;
use tribune_core::format_bytes;
use unicode_width::UnicodeWidthStr as _;

use crate::cli::federation::{STATUS_UNSUPPORTED, table};
use crate::cli::host_setup::sudo_prefix;
use crate::cli::output::replace_controls;
use crate::columns::{align_columns, wrap_text};

/// Minimum layout width. Narrower terminals wrap the lines themselves.
pub(super) const COLUMNS_MIN: usize = 80;
/// Maximum length of a name in a table. The JSON output has full names.
const NAME_MAX: usize = 21;
/// Maximum number of critical checks shown, and of nodes and instances in maintenance.
const CHECKS_MAX: usize = 20;
/// Maximum number of critical checks shown for one service, or of one node check, so that they hide no other failure.
const SIMILAR_CHECKS_MAX: usize = 5;

const RED: &str = "31";
const YELLOW: &str = "33";
const GREEN: &str = "32";
const BOLD: &str = "1";

/// The capabilities of the output device.
#[derive(Debug, Clone, Copy)]
pub(super) struct ReportStyle {
    pub(super) columns: usize,
    pub(super) has_colors: bool,
}

impl ReportStyle {
    fn colored(self, color: &str, text: &str) -> String {
        if self.has_colors { format!("\x1b[{color}m{text}\x1b[0m") } else { text.to_owned() }
    }

    /// Renders a table whose first row is the header. Rows that start with the mark are problems.
    fn table(self, rows: &[Vec<String>]) -> String {
        let mut text = String::from("\n");
        for (at, line) in align_columns(rows).lines().enumerate() {
            let line = fit(line, self.columns);
            let line = match at {
                0 => self.colored(BOLD, &line),
                _ if line.starts_with(MARK) => self.colored(RED, &line),
                _ => line,
            };
            text.push_str(&format!("{line}\n"));
        }
        text
    }
}

/// Prefix that marks a problem without relying on color.
const MARK: &str = "! ";

const ANONYMOUS_ALLOWED: &str = "Anonymous requests are allowed. To close that, give the applications tokens \
    (`tribune acl status` shows what they need). Then, on each host, delete /etc/tribune.d/01-open-acls.hcl or whatever \
    else sets acl.default_policy, and restart the agent.";

/// Renders the full report.
pub(super) fn text(status: &ClusterStatus, problems: &[Problem], now: Timestamp, style: ReportStyle) -> String {
    if status.is_proxied() {
        return proxy_lines(status, problems, style);
    }

    let mut text = verdict_line(status, problems, now, style);
    text.push_str(&problem_lines(status, problems, style));
    text.push_str(&server_lines(status, now, style));
    text.push_str(&datacenter_lines(status, now, style));
    text.push_str(&stored_data_lines(status, now, style));
    text.push_str(&enrollment_lines(status));
    text.push_str(&anonymous_lines(status, style));
    text.push_str(&takeover_lines(status));
    text.push_str(&alert_line(status));
    text.push_str(&protocol_lines(status, style));
    text.push_str(&traffic_line(status));
    text.push_str(&external_check_lines(status));
    text.push_str(&critical_check_lines(&status.critical_checks, now, style));
    text.push_str(&maintenance_lines(&status.maintenance, now, style));
    text
}

fn verdict_line(status: &ClusterStatus, problems: &[Problem], now: Timestamp, style: ReportStyle) -> String {
    let clock = now.to_zoned_datetime(TimeZone::system()).strftime("%H:%M:%S").to_string();
    let faults = problems.iter().filter(|problem| problem.is_critical()).count();
    let has_unreachable = problems.iter().any(|problem| problem.kind == ProblemKind::NodesUnreachable);
    let name = if status.is_rehearsal() {
        format!("Rehearsal copy of {}", status.datacenter)
    } else {
        status.datacenter.clone()
    };
    let verdict = match faults {
        // The registry works, but not for the applications on those nodes.
        0 if has_unreachable => style.colored(YELLOW, &format!("{name}: nodes are unreachable")),
        0 => style.colored(GREEN, &format!("{name}: healthy")),
        1 => style.colored(RED, &format!("{name}: 1 problem")),
        count => style.colored(RED, &format!("{name}: {count} problems")),
    };
    format!("{verdict} at {clock}, as seen from {}\n", status.node)
}

/// Renders each problem with its next step.
fn problem_lines(status: &ClusterStatus, problems: &[Problem], style: ReportStyle) -> String {
    let mut text = String::new();
    for problem in problems {
        let (color, label) = if problem.is_critical() { (RED, "") } else { (YELLOW, "Warning: ") };
        let what = style.colored(color, &paragraph(MARK, &format!("{label}{}", problem.what), style));
        text.push_str(&format!("\n{what}\n{}\n", paragraph("  ", &problem.next, style)));
    }

    if status.is_remote && problems.iter().any(|problem| problem.is_critical()) {
        let note = format!("Run the suggested commands against an agent of {}.", status.datacenter);
        text.push_str(&format!("\n{}\n", paragraph("  ", &note, style)));
    }
    text
}

fn server_lines(status: &ClusterStatus, now: Timestamp, style: ReportStyle) -> String {
    let mut text = String::new();
    let mut servers = server_rows(&status.servers, now);
    if status.is_remote {
        // Only gossip carries the expiry of each server's certificate.
        servers.iter_mut().for_each(|row| drop(row.pop()));
    }
    if !status.servers.is_empty() {
        text.push_str(&style.table(&servers));
    }
    if status.is_remote && status.has_leader && status.failure_tolerance.is_none() {
        let name = &status.datacenter;
        let note = format!("Note: Raft was not checked. For that, run this against an agent of {name}.");
        text.push_str(&format!("\n{}\n", paragraph("  ", &note, style)));
    }
    text
}

fn datacenter_lines(status: &ClusterStatus, now: Timestamp, style: ReportStyle) -> String {
    match status.datacenters.as_deref() {
        None => format!("\n{}\n", paragraph("  ", &format!("Note: {STATUS_UNSUPPORTED}"), style)),
        // The request failed, which is among the problems.
        Some([]) => String::new(),
        Some(datacenters) => {
            let mut text = style.table(&datacenter_rows(datacenters, now, style.columns));
            if !status.has_leader && !status.is_remote && !status.servers.iter().any(|server| server.is_alive) {
                text.push_str("  This table may be out of date, because no server is known to be running.\n");
            }
            text
        }
    }
}

/// Renders the copies from other datacenters, the size of the state, and the last backup.
fn stored_data_lines(status: &ClusterStatus, now: Timestamp, style: ReportStyle) -> String {
    let mut text = String::new();
    text.extend(status.acl_copy.as_ref().map(|copy| acl_copy_line(copy, now, style)));
    text.push_str(&kv_copy_lines(status, style));
    text.extend(status.quota.as_ref().map(|quota| quota_line(quota, style)));
    if !status.is_rehearsal() {
        text.extend(status.backup.as_ref().map(backup_line));
    }
    text
}

fn enrollment_lines(status: &ClusterStatus) -> String {
    let mut text = String::new();
    let sudo = sudo_prefix();
    if let Some(count @ 1..) = status.enrolled_hosts {
        text.push_str(&format!("\n  Enrolled hosts: {count}. To see them: {sudo}tribune invite hosts\n"));
    }
    if let Some(count @ 1..) = status.open_invitations {
        text.push_str(&format!("\n  Open invitations: {count}. To see them: {sudo}tribune invite list\n"));
    }
    text
}

/// Renders what is known while the agent passes requests to Consul, or holds them.
fn proxy_lines(status: &ClusterStatus, problems: &[Problem], style: ReportStyle) -> String {
    let mut text = String::new();
    if problems.is_empty() {
        text.push_str("Takeover: Consul is in charge, and this agent proxies to it.\n");
    }
    for problem in problems {
        text.push_str(&format!("{}\n", paragraph(MARK, &problem.to_string(), style)));
    }
    if let Some(idle) = &status.idle_tribune {
        text.push_str(&format!("Running agents of Tribune: {}\n", idle.live_agents));
        for (label, names) in [("Voters", &idle.voters), ("Servers without a vote", &idle.non_voters)] {
            if !names.is_empty() {
                text.push_str(&format!("{}\n", paragraph("", &format!("{label}: {}", names.join(", ")), style)));
            }
        }
    }
    if problems.is_empty() {
        text.push_str("Next: tribune takeover check\n");
    }
    text
}

fn anonymous_lines(status: &ClusterStatus, style: ReportStyle) -> String {
    if status.allows_anonymous { format!("\n{}\n", paragraph("  ", ANONYMOUS_ALLOWED, style)) } else { String::new() }
}

fn takeover_lines(status: &ClusterStatus) -> String {
    let mut text = String::new();
    if status.takeover.is_some() {
        text.push_str("\n  Takeover: Tribune is in charge. Next: tribune takeover finish (or undo)\n");
    }
    for (datacenter, route) in &status.takeover_routes {
        text.push_str(&format!("\n  Takeover: {datacenter} is reached through {route}\n"));
    }
    text
}

fn alert_line(status: &ClusterStatus) -> String {
    match status.alerts.as_ref().and_then(|alerts| alerts.open) {
        Some(open) => format!("\n  Alerts: {open} open. To test the webhook: {}tribune alerts test\n", sudo_prefix()),
        None => String::new(),
    }
}

/// Renders how the queried agent serves DNS, xDS and Nacos.
fn protocol_lines(status: &ClusterStatus, style: ReportStyle) -> String {
    let mut text = String::new();
    if let Some(zone) = &status.preferred_zone {
        text.push_str(&format!("\n{}\n", fit(&format!("  DNS on this agent prefers zone {zone}"), style.columns)));
    }
    if let Some(XdsStatus { port, streams, .. }) = status.xds {
        text.push_str(&format!("\n  xDS on port {port}: streams {streams}\n"));
    }
    if let Some(NacosStatus { port, connections, ephemeral_instances, .. }) = status.nacos {
        let line =
            format!("  Nacos on port {port}: gRPC clients {connections}, ephemeral instances {ephemeral_instances}");
        text.push_str(&format!("\n{line}\n"));
    }
    text
}

fn traffic_line(status: &ClusterStatus) -> String {
    match status.traffic_rules.len() {
        0 => String::new(),
        count => format!("\n  Traffic rules: {count}. To see them: {}tribune traffic\n", sudo_prefix()),
    }
}

fn external_check_lines(status: &ClusterStatus) -> String {
    let mut text = String::new();
    for (leader, findings) in &status.findings {
        for finding in findings {
            if let AgentFinding::ExternalChecksRun { count } = finding {
                text.push_str(&format!("\n  External checks: {count}, run by {leader}\n"));
            }
        }
    }
    text
}

fn critical_check_lines(all: &[CriticalCheck], now: Timestamp, style: ReportStyle) -> String {
    let mut text = String::new();
    let checks = select_checks(all);
    if !checks.is_empty() {
        text.push_str(&format!("\n{}\n", style.colored(BOLD, "  Critical checks")));
        text.extend(checks.iter().map(|check| check_lines(check, now, style)));
    }
    if let more @ 1.. = all.len() - checks.len() {
        text.push_str(&format!("  … and {more} more: tribune watch -type=checks -state=critical\n"));
    }
    text
}

fn maintenance_lines(all: &[MaintenanceStatus], now: Timestamp, style: ReportStyle) -> String {
    let mut text = String::new();
    if !all.is_empty() {
        text.push_str(&style.table(&maintenance_rows(all, now)));
    }
    if let Some(more @ 1..) = all.len().checked_sub(CHECKS_MAX) {
        text.push_str(&format!("  … and {more} more: tribune status -format=json\n"));
    }
    text
}

fn select_checks(all: &[CriticalCheck]) -> Vec<&CriticalCheck> {
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    let mut selected = Vec::new();
    for check in all {
        let count = counts.entry(if check.service.is_empty() { &check.check_id } else { &check.service }).or_default();
        *count += 1;
        if *count <= SIMILAR_CHECKS_MAX && selected.len() < CHECKS_MAX {
            selected.push(check);
        }
    }
    selected
}

fn marked(is_wrong: bool, name: &str) -> String {
    format!("{}{}", if is_wrong { MARK } else { "  " }, fit(name, NAME_MAX))
}

fn server_rows(servers: &[ServerStatus], now: Timestamp) -> Vec<Vec<String>> {
    let mut sorted: Vec<&ServerStatus> = servers.iter().collect();
    sorted.sort_by_key(|server| (server.is_healthy, server.role != AutopilotRole::Leader, &server.name));
    let heading = ["  Servers", "State", "Lag", "Last contact", "Version", "TLS until"].map(str::to_owned);
    let rows = sorted.into_iter().map(|server| {
        let state = match (server.is_alive, &server.role) {
            (false, _) => "failed".to_owned(),
            (true, AutopilotRole::Unknown) => "alive".to_owned(),
            (true, AutopilotRole::Voter) if server.is_tie_breaker => "tie-breaker".to_owned(),
            (true, AutopilotRole::Leader) if server.is_tie_breaker => "leader (tie-breaker)".to_owned(),
            (true, role) => role.to_string(),
        };
        let contact = match (server.last_contact_ms, server.since) {
            (Some(last_contact), _) => format!("{last_contact} ms"),
            (None, Some(since)) if !server.is_alive => format!("{} ago", format_age(since, now)),
            _ => "-".to_owned(),
        };
        let expires_at = server
            .certificate_ends
            .map(|expires_at| expires_at.to_zoned_datetime(TimeZone::UTC).strftime("%Y-%m-%d").to_string());
        vec![
            marked(!server.is_healthy, &server.name),
            state,
            server.lag.map_or_else(|| "-".to_owned(), |lag| lag.to_string()),
            contact,
            fit(&server.version, 10),
            expires_at.unwrap_or_else(|| "-".to_owned()),
        ]
    });
    std::iter::once(heading.to_vec()).chain(rows).collect()
}

/// Omits the columns without values, and then the last ones that do not fit. `tribune federation` shows them all.
fn datacenter_rows(datacenters: &[DatacenterBody], now: Timestamp, columns: usize) -> Vec<Vec<String>> {
    let mut sorted: Vec<&DatacenterBody> = datacenters.iter().collect();
    sorted.sort_by_key(|it| !it.is_cut_off());
    let mut rows = vec![table::HEADINGS.map(str::to_owned).to_vec()];
    rows[0][0] = marked(false, "Datacenters");
    for datacenter in sorted {
        let mut cells = table::cells(datacenter, now);
        cells[0] = marked(datacenter.is_cut_off(), &datacenter.name);
        rows.push(cells);
    }

    let has_values = |column: &usize| rows.iter().skip(1).any(|row| row[*column] != table::NO_VALUE);
    let mut shown: Vec<usize> = (0..table::HEADINGS.len()).filter(has_values).collect();
    loop {
        let select = |row: &Vec<String>| shown.iter().map(|&column| row[column].clone()).collect::<Vec<_>>();
        let selected: Vec<_> = rows.iter().map(select).collect();
        if align_columns(&selected).lines().all(|line| line.width() <= columns) {
            return selected;
        }
        shown.pop();
    }
}

fn quota_line(usage: &QuotaStatus, style: ReportStyle) -> String {
    let line = format!("State: {}, {}% of {}", format_bytes(usage.state_bytes), usage.percent(), usage.quota());
    format!("\n{}\n", paragraph("  ", &replace_controls(&line), style))
}

fn backup_line(backup: &BackupStatus) -> String {
    match backup.saved {
        Some(saved) => format!("\n  Last backup on this server: {saved:.0}\n"),
        None => format!("\n  No backup on this server yet.\n  {RUN_BACKUP_JOB}.\n"),
    }
}

fn kv_copy_lines(status: &ClusterStatus, style: ReportStyle) -> String {
    let mut text = String::new();
    for copy in &status.kv_copies {
        let line =
            replace_controls(&format!("Keys under {} from {}: {}", copy.prefix, copy.from, copy.describe_state()));
        text.push_str(&format!("\n{}", paragraph("  ", &line, style)));
    }
    if text.is_empty() { text } else { text + "\n" }
}

fn acl_copy_line(copy: &AclCopy, now: Timestamp, style: ReportStyle) -> String {
    let confirmed = match copy.confirmed {
        Some(at) if copy.error.is_some() => format!("last in sync {} ago", format_age(at, now)),
        Some(at) => format!("in sync {} ago", format_age(at, now)),
        // Only the leader's memory has the time, so the replica may well be complete.
        None => "not yet synced by the current leader".to_owned(),
    };
    let mark = if copy.error.is_some() { MARK } else { "  " };
    let line = fit(&format!("{mark}ACL replication from {}: {confirmed}", copy.source), style.columns);
    format!("\n{}\n", if copy.error.is_some() { style.colored(RED, &line) } else { line })
}

fn maintenance_rows(all: &[MaintenanceStatus], now: Timestamp) -> Vec<Vec<String>> {
    let heading = ["  In maintenance", "Node", "Since", "Reason"].map(str::to_owned);
    let rows = all.iter().take(CHECKS_MAX).map(|MaintenanceStatus { node, service_id, since, reason }| {
        vec![
            marked(false, if service_id.is_empty() { "(whole node)" } else { service_id }),
            fit(node, NAME_MAX),
            since.map_or_else(|| "unknown".to_owned(), |since| format_age(since, now)),
            if reason.is_empty() { "-".to_owned() } else { replace_controls(reason) },
        ]
    });
    std::iter::once(heading.to_vec()).chain(rows).collect()
}

/// Renders a check's location and age, with the cause on a second line.
fn check_lines(check: &CriticalCheck, now: Timestamp, style: ReportStyle) -> String {
    let since = match check.since {
        Some(since) => {
            let clock = since.to_zoned_datetime(TimeZone::system()).strftime("%H:%M").to_string();
            format!("since {clock}, {}", format_age(since, now))
        }
        None => "start unknown".to_owned(),
    };

    let service = if check.service.is_empty() { String::new() } else { format!("{}: ", check.service) };
    let width = style.columns - since.chars().count() - 2;
    let head = fit(&format!("{MARK}{service}{} on {}", check.name, check.node), width);
    let mut text = format!("{}\n", style.colored(RED, &format!("{head:width$}  {since}")));
    if !check.cause.is_empty() {
        text.push_str(&format!("{}\n", fit(&format!("    {}", check.cause), style.columns)));
    }
    text
}

/// Truncates text to `width` and removes control characters, because check output is untrusted.
fn fit(text: &str, width: usize) -> String {
    let shown: Vec<char> = text.chars().filter(|character| !character.is_control()).collect();
    if shown.len() > width { shown[..width - 1].iter().chain(&['…']).collect() } else { shown.into_iter().collect() }
}

/// Wraps text into an indented paragraph that starts with `mark`.
fn paragraph(mark: &str, text: &str, style: ReportStyle) -> String {
    let lines = wrap_text(text, style.columns - MARK.len());
    format!("{mark}{}", lines.join("\n  "))
}

#[cfg(test)]
mod tests {
    use tribune_api::diagnosis::{FailedQuery, ProblemKind, ProblemSeverity, diagnose};
    use tribune_client::federation::DatacenterDetails;

    use super::*;

    const NOW: i64 = 1_800_000_000;

    fn at(seconds_ago: i64) -> Timestamp {
        Timestamp::from_second(NOW - seconds_ago).unwrap()
    }

    fn server(name: &str, role: &str) -> ServerStatus {
        let day = 24 * 3600;
        ServerStatus {
            reload_failed: false,
            recovery_awaits: None,
            blocked_from: None,
            provisional: None,
            is_read_replica: false,
            is_tie_breaker: false,
            zone: None,
            vitals: Default::default(),
            name: name.into(),
            address: "10.0.0.3".into(),
            role: serde_json::from_value(role.into()).unwrap(),
            is_alive: true,
            is_healthy: true,
            since: Some(at(day)),
            lag: (role != "leader").then_some(0),
            last_contact_ms: (role != "leader").then_some(12),
            version: "0.1.0".into(),
            certificate_ends: Some(at(-100 * day)),
            imported_ca_ends: None,
        }
    }

    fn datacenter(name: &str, state: &str, servers_alive: usize, round_trip: Option<f64>) -> DatacenterBody {
        let name = name.into();
        let state = state.to_owned().into();
        let since = at(300).to_string();
        let details = Some(DatacenterDetails { version: "0.1.0".into(), ..DatacenterDetails::default() });
        DatacenterBody {
            name,
            state,
            relay: None,
            trust: None,
            removed: false,
            drained: false,
            since,
            servers: 3,
            servers_alive,
            round_trip,
            details,
        }
    }

    fn check(node: &str, name: &str, service: &str, since: Option<i64>, output: &str) -> CriticalCheck {
        let check_id = if service.is_empty() { "serfHealth" } else { "c" }.to_owned();
        let node = node.into();
        let name = name.into();
        let service = service.into();
        let cause = output.into();
        CriticalCheck { node, check_id, name, service, since: since.map(at), output: String::new(), cause }
    }

    fn federation_problem(kind: ProblemKind, subject: &str, what: &str) -> Problem {
        let severity = ProblemSeverity::Critical;
        Problem { kind, severity, subject: subject.into(), what: what.into(), next: "Check the network.".into() }
    }

    fn healthy_status() -> ClusterStatus {
        ClusterStatus {
            traffic_rules: Vec::new(),
            unsteered: Default::default(),
            quota: None,
            alerts: None,
            webhook_elsewhere: None,
            down_services: Vec::new(),
            reload_failed: false,
            foreign_servers: Default::default(),
            enrolled_hosts: None,
            backup: None,
            kept_nodes: Vec::new(),
            stalled_nodes: Vec::new(),
            failing_handbacks: Vec::new(),
            awaiting_clean_up: Vec::new(),
            unmonitored_nodes: Vec::new(),
            idle_tribune: None,
            allows_anonymous: false,
            exhausted_nodes: Vec::new(),
            datacenter: "dc1".into(),
            node: "alpha".into(),
            is_remote: false,
            has_leader: true,
            failure_tolerance: Some(1),
            expected_servers: 3,
            servers: vec![server("alpha", "leader"), server("beta", "voter"), server("gamma", "voter")],
            datacenters: Some(vec![datacenter("dc1", "local", 3, None), datacenter("dc2", "direct", 3, Some(0.0182))]),
            federation_problems: Vec::new(),
            critical_checks: Vec::new(),
            maintenance: Vec::new(),
            blocked_node: Default::default(),
            blocked_by_acls: Default::default(),
            unapplied_keys: Default::default(),
            left_out: Default::default(),
            findings: Default::default(),
            kv_copies: Vec::new(),
            acl_copy: None,
            nacos: None,
            xds: None,
            preferred_zone: None,
            leases: Vec::new(),
            stranded: Vec::new(),
            open_invitations: None,
            invitations: Vec::new(),
            missing_hosts: Vec::new(),
            unenrolled_members: Vec::new(),
            departed_servers: Vec::new(),
            ca: None,
            gossip_key: None,
            takeover: None,
            takeover_routes: Default::default(),
            idle_consul: None,
            unanswered: Vec::new(),
        }
    }

    /// One server down, one datacenter unreachable, three critical checks.
    fn at_three_in_the_morning() -> ClusterStatus {
        let mut status = ClusterStatus { failure_tolerance: Some(0), ..healthy_status() };
        let gamma = &mut status.servers[2];
        gamma.is_alive = false;
        gamma.is_healthy = false;
        gamma.lag = None;
        gamma.last_contact_ms = None;
        gamma.since = Some(at(250));

        let datacenters = status.datacenters.as_mut().unwrap();
        datacenters[0].servers_alive = 2;
        let mut lost = datacenter("dc3", "unreachable", 0, None);
        lost.details.as_mut().unwrap().reason = "a reason that is too long for the table".into();
        datacenters.push(lost);
        let what = "Datacenter dc3 is unreachable: timed out.";
        status.federation_problems.push(federation_problem(ProblemKind::DatacenterUnreachable, "dc3", what));

        let refused =
            "Get \"http://10.0.1.3:80/health\": dial tcp 10.0.1.3:80: connection refused by \u{1b}[2Jthe host";
        status.critical_checks = vec![
            check("gamma", "Serf Health Status", "", Some(250), "Agent not live or unreachable"),
            check("ip-10-0-1-3.eu-west-1.compute.internal", "HTTP on port 80", "web", Some(900), refused),
            check("db-1", "replication", "postgres", None, ""),
        ];
        status
    }

    fn report(status: &ClusterStatus) -> String {
        let problems = diagnose(status, at(0));
        text(status, &problems, at(0), ReportStyle { columns: COLUMNS_MIN, has_colors: false })
    }

    #[test]
    fn the_datacenters_are_marked_as_stale_without_a_running_server() {
        let mut status = ClusterStatus { has_leader: false, ..healthy_status() };
        assert!(!report(&status).contains("out of date"));
        for server in &mut status.servers {
            server.is_alive = false;
        }
        assert!(report(&status).contains("out of date"));
    }

    #[test]
    fn a_replaced_server_is_named_by_its_address() {
        let mut status = at_three_in_the_morning();
        status.servers[2].name.clear();
        let report = report(&status);
        assert!(report.contains("Raft still lists a former server at 10.0.0.3."), "{report}");
        assert!(!report.contains("force-leave"), "{report}");
    }

    #[test]
    fn a_lost_server_is_replaced_by_invitation_if_hosts_are_enrolled() {
        for (enrolled_hosts, is_advised) in [(Some(3), true), (Some(0), false)] {
            let status = ClusterStatus { enrolled_hosts, ..at_three_in_the_morning() };
            let report = report(&status).replace("\n  ", " ");
            assert_eq!(report.contains("tribune invite -server -replace=gamma"), is_advised, "{report}");
        }
    }

    #[test]
    fn problems_are_listed_first_with_advice() {
        let report = report(&at_three_in_the_morning());
        // The first line and the times of day depend on the time zone.
        let lines: Vec<&str> = report.lines().skip(1).collect();
        let expected = "
! Server gamma failed 4 min ago. dc1 loses quorum if one more fails.
  Restart it on 10.0.0.3. If it is permanently lost: tribune force-leave gamma

! Datacenter dc3 is unreachable: timed out.
  Check the network.

! Warning: 2 checks are critical, see below.
  Start with the most recent failure: HTTP on port 80 on
  ip-10-0-1-3.eu-west-1.compute.internal.

! Warning: Node gamma is unreachable.
  Start with gamma: its agent or the whole machine is unreachable.

  Servers  State   Lag  Last contact  Version  TLS until
! gamma    failed  -    4 min ago     0.1.0    2027-04-25
  alpha    leader  -    -             0.1.0    2027-04-25
  beta     voter   0    12 ms         0.1.0    2027-04-25

  Datacenters  State        Since  Servers  RTT    Version
! dc3          unreachable  5 min  0 of 3   -      0.1.0
  dc1          local        5 min  2 of 3   -      0.1.0
  dc2          direct       5 min  3 of 3   18 ms  0.1.0

  Critical checks";
        assert_eq!(lines[..expected.lines().count()].join("\n"), expected, "{report}");
        assert!(report.contains("\n! Serf Health Status on gamma  "), "{report}");
        assert!(
            report.contains("\n    Get \"http://10.0.1.3:80/health\": dial tcp 10.0.1.3:80: connection"),
            "{report}"
        );
        assert!(report.ends_with("start unknown\n"), "{report}");
        assert!(report.lines().all(|line| line.chars().count() <= COLUMNS_MIN), "{report}");
        assert!(!report.contains('\u{1b}'), "outputs of checks must not write on the terminal");
    }

    #[test]
    fn a_preferred_zone_has_a_line() {
        assert!(!report(&healthy_status()).contains("DNS"));
        let report = report(&ClusterStatus { preferred_zone: Some("a".to_owned()), ..healthy_status() });
        assert!(report.contains("\n  DNS on this agent prefers zone a\n"), "{report}");
    }

    #[test]
    fn terminated_hosts_do_not_hide_a_failing_application() {
        let terminated = |number| check(&format!("host-{number}"), "Serf Health Status", "", Some(60), "");
        let mut critical_checks: Vec<_> = (1..=21).map(terminated).collect();
        critical_checks.push(check("db-1", "replication", "postgres", Some(900), "lag"));
        let report = report(&ClusterStatus { critical_checks, ..healthy_status() });
        for part in [
            "most recent failure: replication on db-1.",
            "21 nodes are unreachable: host-1, ",
            "\n! postgres: replication on db-1",
            "… and 16 more: tribune watch",
        ] {
            assert!(report.contains(part), "{part}\n{report}");
        }
    }

    #[test]
    fn healthy_cluster_has_no_problem_markers() {
        let report = report(&healthy_status());
        assert!(report.starts_with("dc1: healthy at "), "{report}");
        assert!(!report.contains(MARK) && !report.contains("Critical"), "{report}");
    }

    #[test]
    fn lost_writes_are_a_warning_that_scripts_can_read() {
        let mut status = healthy_status();
        status.idle_consul.get_or_insert_default().lost_writes_found_by = Some("alpha".to_owned());
        let report = report(&status);
        assert!(report.starts_with("dc1: healthy") && report.contains("Warning: Writes have reached"), "{report}");
        assert_eq!(serde_json::to_value(&status).unwrap()["IdleConsul"]["LostWritesFoundBy"], "alpha");
    }

    #[test]
    fn only_faults_of_the_registry_change_the_verdict() {
        let expect = |change: fn(&mut ClusterStatus), verdict: &str, text: &str| {
            let mut status = healthy_status();
            change(&mut status);
            let report = report(&status);
            assert!(report.starts_with(&format!("dc1: {verdict} at")) && report.contains(text), "{report}");
        };
        expect(|it| it.critical_checks.push(check("n", "c", "web", None, "")), "healthy", "Warning: 1 check");
        expect(|it| it.servers[1].vitals.fsync_ms = 250, "healthy", "beta has a slow disk: fsync takes 250 ms");
        expect(|it| it.servers[1].vitals.round_trip_ms = 200, "healthy", "beta has a slow link");
        expect(|it| it.servers[1].vitals.clock_offset_ms = -120_000, "healthy", "server beta is 2 min behind");
        expect(|it| it.servers[0].vitals.fsync_ms = 12_000, "1 problem", "alpha hangs: fsync takes 12 s");
        expect(|it| it.servers[1].vitals.disk_full = true, "1 problem", "beta is nearly full");
        expect(|it| it.servers[1].vitals.diverged = true, "1 problem", "beta differs");
        expect(|it| it.servers[1].role = AutopilotRole::NonVoter, "1 problem", "beta is not a voter yet");
        expect(|it| it.servers.truncate(2), "1 problem", "only 2 of 3 servers");
        expect(|it| it.acl_copy = Some(AclCopy::default()), "1 problem", "has not replicated ACLs");
    }

    #[test]
    fn a_consul_server_is_noted_but_is_not_a_problem() {
        let report = report(&ClusterStatus { datacenters: None, ..healthy_status() });
        assert!(report.starts_with("dc1: healthy at ") && report.contains("Consul does not report"), "{report}");
    }

    #[test]
    fn a_federation_warning_is_shown_but_is_not_a_problem() {
        let warning = federation_problem(ProblemKind::DatacenterCache, "dc2", "The cache is full.");
        let warning = Problem { severity: ProblemSeverity::Warning, ..warning };
        let report = report(&ClusterStatus { federation_problems: vec![warning], ..healthy_status() });
        assert!(report.starts_with("dc1: healthy") && report.contains("The cache is full."), "{report}");
    }

    #[test]
    fn a_local_certificate_is_reported_once() {
        let expiry = |name: &str| {
            let what = format!("A server certificate of datacenter {name} expires soon.");
            federation_problem(ProblemKind::CertificateExpiring, name, &what)
        };
        let mut status = ClusterStatus { federation_problems: vec![expiry("dc1"), expiry("dc2")], ..healthy_status() };
        status.servers[0].certificate_ends = Some(at(-3 * 24 * 3600));
        let report = report(&status);
        assert!(report.starts_with("dc1: 2 problems") && !report.contains("of datacenter dc1"), "{report}");
    }

    #[test]
    fn acl_replication_age_and_error_are_reported() {
        let copy = AclCopy { source: "dc2".into(), confirmed: Some(at(7)), error: None };
        let report_of = |copy| report(&ClusterStatus { acl_copy: Some(copy), ..healthy_status() });
        let healthy = report_of(copy.clone());
        assert!(healthy.contains("\n  ACL replication from dc2: in sync 7 s ago\n"), "{healthy}");
        let failing = report_of(AclCopy { error: Some("it lacks permission 'acl:write'".into()), ..copy });
        assert!(failing.contains("\n! ACL replication from dc2 is failing: it lacks permission"), "{failing}");
        assert!(failing.contains("\n! ACL replication from dc2: last in sync 7 s ago\n"), "{failing}");
    }

    #[test]
    fn services_blocked_by_acls_are_a_warning() {
        let reason = "Permission denied: anonymous token lacks permission 'service:write' on \"web\".";
        let blocked_by_acls = ["service web", "service x"].map(|it| (it.to_owned(), reason.to_owned())).into();
        let report = report(&ClusterStatus { blocked_by_acls, ..healthy_status() }).replace("\n  ", " ");
        assert!(report.starts_with("dc1: healthy") && report.contains("! Warning: service web"), "{report}");
        assert!(report.contains("service web and 1 more on alpha cannot be registered: Permission denied"), "{report}");
        assert!(report.contains("-service-identity=NAME"), "{report}");
    }

    #[test]
    fn unmonitored_agents_are_a_problem() {
        let unmonitored_nodes = vec!["web-1".to_owned(), "web-2".to_owned()];
        let report = report(&ClusterStatus { unmonitored_nodes, ..healthy_status() });
        assert!(report.starts_with("dc1: 1 problem"), "{report}");
        assert!(report.contains("Gossip does not monitor the agent of web-1 and 1 more"), "{report}");
    }

    #[test]
    fn invalid_definitions_are_a_warning() {
        let left_out = ["a.hcl:3:1", "b.hcl:1:1"].map(|it| (it.to_owned(), "service \"web\": why".to_owned())).into();
        let report = report(&ClusterStatus { left_out, ..healthy_status() }).replace("\n  ", " ");
        assert!(report.starts_with("dc1: healthy") && report.contains("! Warning: alpha skipped"), "{report}");
        assert!(
            report.contains("alpha skipped the invalid definition at a.hcl:3:1 and 1 more: service \"web\": why."),
            "{report}"
        );
    }

    #[test]
    fn a_node_blocked_by_acls_is_a_problem() {
        let [blocked_by_acls, blocked_node] =
            ["check c", "node alpha"].map(|it| [(it.to_owned(), "ACL not found".to_owned())].into());
        let report = report(&ClusterStatus { blocked_by_acls, blocked_node, ..healthy_status() });
        assert!(report.starts_with("dc1: 1 problem"), "{report}");
        assert!(report.contains("! node alpha on alpha cannot be registered: ACL not found."), "{report}");
        assert!(report.contains("! Warning: check c on alpha cannot be registered"), "{report}");
    }

    #[test]
    fn open_invitations_are_shown_only_if_there_are_some() {
        let with = |open_invitations| report(&ClusterStatus { open_invitations, ..healthy_status() });
        let line = format!("\n  Open invitations: 2. To see them: {}tribune invite list\n", sudo_prefix());
        assert!(with(Some(2)).contains(&line));
        assert!(!with(Some(0)).contains("invit") && !with(None).contains("invit"));
    }

    #[test]
    fn an_overdue_lease_is_a_warning() {
        let lease = serde_json::json!({"Node": "k8s", "TTL": "1h", "IdleSeconds": 90});
        let leases = vec![serde_json::from_value(lease).unwrap()];
        let report = report(&ClusterStatus { leases, ..healthy_status() });
        assert!(report.starts_with("dc1: healthy") && report.contains("! Warning: The lease of node k8s"), "{report}");
    }

    #[test]
    fn a_provisional_catalog_is_reported_with_its_age_and_changes() {
        let mut status = healthy_status();
        let catalog = tribune_api::agent::ProvisionalSummary { since: at(180), differing_nodes: 4 };
        status.servers[1].provisional = Some(catalog);
        let report = report(&status).replace("\n  ", " ");
        assert!(report.contains("provisional catalog for 3 min. It has unreplicated changes"), "{report}");
        assert!(report.contains("services or checks of 4 nodes."), "{report}");
    }

    #[test]
    fn a_denied_query_suggests_another_token() {
        let report_of = |is_denied| {
            let unanswered = vec![FailedQuery { subject: "the servers' health", reason: "any".into(), is_denied }];
            report(&ClusterStatus { unanswered, ..healthy_status() }).replace("\n  ", " ")
        };
        let denied = report_of(true);
        assert!(denied.contains("Repeat this with a token") && !denied.contains("check the log"), "{denied}");
        assert!(report_of(false).contains("Query another agent"));
    }

    #[test]
    fn only_a_new_server_is_reported_as_new() {
        let report_of = |role: &str| {
            let mut status = healthy_status();
            status.servers[1] = ServerStatus { is_healthy: false, ..server("beta", role) };
            report(&status).replace("\n  ", " ")
        };
        let old = report_of("voter");
        let new = report_of("non-voter");
        assert!(old.contains("is unhealthy. It has just failed or restarted."), "{old}");
        assert!(new.contains("is not healthy yet. A new server needs a few seconds."), "{new}");
    }

    #[test]
    fn quorum_loss_and_certificate_expiry_are_reported() {
        let mut status = at_three_in_the_morning();
        status.has_leader = false;
        status.failure_tolerance = None;
        status.servers[0].certificate_ends = Some(at(-3 * 24 * 3600));
        status.servers[1].is_alive = false;
        status.servers.push(ServerStatus { is_read_replica: true, ..server("delta", "non-voter") });
        let report = report(&status).replace("\n  ", " ");
        for part in [
            "! dc1 has no leader: writes fail",
            "Start servers until 2 of 3 are running.",
            "The certificate of server alpha expires in 3 days.",
        ] {
            assert!(report.contains(part), "{part}\n{report}");
        }
    }

    #[test]
    fn maintenance_is_no_problem_and_comes_after_failures() {
        let node = "n1".to_owned();
        let reason = "new disk".to_owned();
        let maintenance = vec![MaintenanceStatus { node, service_id: String::new(), since: Some(at(60)), reason }];
        let table = "\n  In maintenance  Node  Since  Reason\n  (whole node)    n1    1 min  new disk\n";
        let planned = report(&ClusterStatus { maintenance: maintenance.clone(), ..healthy_status() });
        assert!(planned.starts_with("dc1: healthy") && planned.ends_with(table), "{planned}");
        assert!(report(&ClusterStatus { maintenance, ..at_three_in_the_morning() }).ends_with(table));
    }

    #[test]
    fn a_dead_node_is_not_blamed_for_earlier_failures() {
        let mut status = at_three_in_the_morning();
        status.critical_checks[1].node = "gamma".into();
        let report = report(&status).replace("\n  ", " ");
        assert!(report.contains("unreachable. Also check web, which had failed on that node before"), "{report}");
    }

    #[test]
    fn servers_of_a_leaderless_remote_datacenter_get_no_verdict() {
        let report =
            report(&ClusterStatus { is_remote: true, has_leader: false, servers: Vec::new(), ..healthy_status() });
        assert!(report.contains("against one of its agents") && !report.contains("Last contact"), "{report}");
    }
}
