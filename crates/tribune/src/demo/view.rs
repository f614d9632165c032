//! A snapshot of the leaders, members and instances that the agents report. It is polled several times per second, and
//! differences between snapshots become events.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use futures::future::join_all;
use hickory_proto::op::ResponseCode;
use tribune_client::agent::{self, MemberBody};
use tribune_client::{ApiQuery, Client, status};
use tribune_gossip::MemberStatus;

use super::plan::{BILLING, DATACENTERS, DemoPlan, PlannedNode, REQUEST_TIMEOUT, WEB};
use super::screen::format_list;
use crate::dns_client;

/// The state of both datacenters at one point in time.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct DemoView {
    /// The leader of each datacenter, if it is running and a quorum of servers reports it.
    pub(super) leaders: BTreeMap<&'static str, String>,
    /// The servers that report that leader.
    pub(super) informed: BTreeSet<String>,
    /// The status of each server as seen within its datacenter.
    pub(super) servers: BTreeMap<String, MemberStatus>,
    /// The status of each remote server, keyed by the observing datacenter and the server's WAN name.
    pub(super) remote: BTreeMap<(&'static str, String), MemberStatus>,
    /// The instance ports that DNS returns, keyed by datacenter and queried name. Absent if DNS does not answer.
    pub(super) offered: BTreeMap<(&'static str, String), Vec<u16>>,
}

fn describe_status(status: MemberStatus) -> &'static str {
    match status {
        MemberStatus::Alive => "is alive",
        MemberStatus::Leaving => "is leaving",
        MemberStatus::Left => "has left",
        MemberStatus::Failed => "has failed",
    }
}

/// Returns the DNS name of a service, optionally in a specific datacenter.
pub(super) fn dns_name(service: &str, datacenter: Option<&str>) -> String {
    match datacenter {
        Some(datacenter) => format!("{service}.service.{datacenter}.consul"),
        None => format!("{service}.service.consul"),
    }
}

/// Describes the ports on which DNS finds a service.
pub(super) fn on_ports(ports: &[u16]) -> String {
    match ports {
        [] => "has no instances".to_owned(),
        [port] => format!("is on port {port}"),
        _ => format!("is on ports {}", format_list(ports)),
    }
}

impl DemoView {
    /// Queries the running agents.
    pub(super) async fn query_agents(plan: &DemoPlan, runs: impl Fn(&str) -> bool) -> Self {
        let mut view = Self::default();
        let parts = join_all(DATACENTERS.map(|datacenter| {
            let running: Vec<&PlannedNode> = plan.servers(datacenter).filter(|node| runs(&node.name)).collect();
            query_datacenter(plan, datacenter, running)
        }));
        for part in parts.await {
            view.leaders.extend(part.leaders);
            view.informed.extend(part.informed);
            view.servers.extend(part.servers);
            view.remote.extend(part.remote);
            view.offered.extend(part.offered);
        }
        view
    }

    /// Adds what one server of `datacenter` reports about a remote server. That is alive if any of them reaches it,
    /// because a server that has just restarted has no link yet.
    fn note_remote(&mut self, datacenter: &'static str, name: String, status: MemberStatus) {
        let noted = self.remote.entry((datacenter, name)).or_insert(status);
        if status == MemberStatus::Alive {
            *noted = status;
        }
    }

    /// Returns whether each datacenter sees a live server in the other.
    pub(super) fn is_joined(&self) -> bool {
        DATACENTERS.iter().all(|datacenter| {
            let mut remote = self.remote.iter().filter(|((from, _), _)| from == datacenter);
            remote.any(|(_, status)| *status == MemberStatus::Alive)
        })
    }

    /// Returns the number of live servers in a datacenter.
    pub(super) fn alive_count(&self, plan: &DemoPlan, datacenter: &str) -> usize {
        let alive = |node: &&PlannedNode| self.servers.get(&node.name) == Some(&MemberStatus::Alive);
        plan.servers(datacenter).filter(alive).count()
    }

    /// Returns the ports that DNS in `datacenter` returns for a name, or `None` if it has not answered.
    pub(super) fn dns_ports(&self, datacenter: &'static str, name: &str) -> Option<&Vec<u16>> {
        self.offered.get(&(datacenter, name.to_owned()))
    }

    /// Describes the changes since `before`, one per line.
    pub(super) fn changes_since(&self, before: &Self) -> Vec<String> {
        let mut changes = Vec::new();
        for datacenter in DATACENTERS {
            match (before.leaders.get(datacenter), self.leaders.get(datacenter)) {
                (old, Some(new)) if old != Some(new) => changes.push(format!("{datacenter}: {new} is the leader")),
                (Some(old), None) => changes.push(format!("{datacenter}: no leader (was {old})")),
                _ => {}
            }
        }

        for (name, status) in &self.servers {
            if before.servers.get(name).is_some_and(|old| old != status) {
                changes.push(format!("{name} {}", describe_status(*status)));
            }
        }
        for ((from, name), status) in &self.remote {
            if before.remote.get(&(from, name.clone())) != Some(status) {
                changes.push(format!("{from} sees that {name} {}", describe_status(*status)));
            }
        }
        for ((from, name), ports) in &self.offered {
            let Some(old) = before.offered.get(&(from, name.clone())).filter(|old| *old != ports) else {
                continue;
            };
            let gone: Vec<u16> = old.iter().filter(|port| !ports.contains(port)).copied().collect();
            let new: Vec<u16> = ports.iter().filter(|port| !old.contains(port)).copied().collect();
            let mut line = format!("{from}: {name} {}", on_ports(ports));
            if !gone.is_empty() {
                line.push_str(&format!("; gone: {}", format_list(&gone)));
            }
            if !new.is_empty() {
                line.push_str(&format!("; new: {}", format_list(&new)));
            }
            changes.push(line);
        }
        changes
    }
}

async fn query_datacenter(plan: &DemoPlan, datacenter: &'static str, running: Vec<&PlannedNode>) -> DemoView {
    let mut view = DemoView::default();
    let Some(first) = running.first() else { return view };
    let leaders = join_all(running.iter().map(|node| query_leader(&node.client)));
    let names = queried_names(datacenter);
    let names_ref = &names;
    let answers = join_all(names_ref.iter().map(|name| dns_client::query_srv(first.dns, name, REQUEST_TIMEOUT)));
    let wan = join_all(running.iter().map(|node| query_members(&node.client, agent::members().wan())));
    let (leaders, answers, lan, wan) =
        tokio::join!(leaders, answers, query_members(&first.client, agent::members()), wan);

    let runs = |leader: &PlannedNode| running.iter().any(|node| node.name == leader.name);
    if let Some(leader) = majority_leader(plan, datacenter, &leaders).filter(|leader| runs(leader)) {
        view.leaders.insert(datacenter, leader.name.clone());
        let names_it = |named: &Option<SocketAddr>| *named == Some(leader.rpc);
        let informed = running.iter().zip(&leaders).filter(|(_, named)| names_it(named));
        view.informed = informed.map(|(node, _)| node.name.clone()).collect();
    }

    view.servers = lan.into_iter().map(|(name, _, status)| (name, status)).collect();
    for (name, _, status) in wan.into_iter().flatten().filter(|(_, of, _)| of != datacenter) {
        view.note_remote(datacenter, name, status);
    }
    for (name, answer) in names.into_iter().zip(answers) {
        if let Ok(found) = answer
            && matches!(found.code, ResponseCode::NoError | ResponseCode::NXDomain)
        {
            view.offered.insert((datacenter, name), found.ports);
        }
    }
    view
}

/// Returns the leader reported by a quorum of all of the datacenter's servers.
fn majority_leader<'a>(plan: &'a DemoPlan, datacenter: &str, named: &[Option<SocketAddr>]) -> Option<&'a PlannedNode> {
    let majority = plan.servers(datacenter).count() / 2 + 1;
    let votes = |address: &SocketAddr| named.iter().flatten().filter(|other| *other == address).count();
    let address = named.iter().flatten().find(|address| votes(address) >= majority)?;
    plan.node_at(*address)
}

/// Returns the names to look up in a datacenter: its own service and, in the first, the second's exclusive service.
fn queried_names(datacenter: &str) -> Vec<String> {
    let own = dns_name(WEB, None);
    if datacenter == DATACENTERS[0] { vec![own, dns_name(BILLING, Some(DATACENTERS[1]))] } else { vec![own] }
}

async fn query_leader(agent: &Client) -> Option<SocketAddr> {
    agent.query(&status::leader()).await.ok()?.value.parse().ok()
}

/// Returns the name, datacenter and status of each member that an agent knows.
async fn query_members(agent: &Client, query: ApiQuery<Vec<MemberBody>>) -> Vec<(String, String, MemberStatus)> {
    let Ok(reply) = agent.query(&query).await else { return Vec::new() };
    reply.value.into_iter().filter_map(convert_member).collect()
}

fn convert_member(mut member: MemberBody) -> Option<(String, String, MemberStatus)> {
    let status = MemberStatus::from_number(member.status)?;
    Some((member.name, member.tags.remove("dc")?, status))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::demo::plan::tests::plan;

    fn view(leader: Option<&str>, remote: MemberStatus, ports: &[u16]) -> DemoView {
        let mut view = DemoView::default();
        view.leaders.extend(leader.map(|name| ("dc1", name.to_owned())));
        view.servers.insert("dc1-1".into(), MemberStatus::Alive);
        view.remote.insert(("dc1", "dc2-1.dc2".into()), remote);
        view.remote.insert(("dc2", "dc1-1.dc1".into()), MemberStatus::Alive);
        view.offered.insert(("dc1", "web.service.consul".into()), ports.to_vec());
        view
    }

    #[test]
    fn only_changes_are_reported() {
        let before = view(Some("dc1-1"), MemberStatus::Alive, &[8081, 8082]);
        assert_eq!(before.changes_since(&before), Vec::<String>::new());
        let after = view(Some("dc1-2"), MemberStatus::Failed, &[8082, 8083]);
        assert_eq!(
            after.changes_since(&before),
            [
                "dc1: dc1-2 is the leader",
                "dc1 sees that dc2-1.dc2 has failed",
                "dc1: web.service.consul is on ports 8082 and 8083; gone: 8081; new: 8083",
            ]
        );
        let headless = view(None, MemberStatus::Failed, &[8082, 8083]);
        assert_eq!(headless.changes_since(&after), ["dc1: no leader (was dc1-2)"]);
    }

    #[test]
    fn a_restarted_server_without_a_link_does_not_make_the_other_datacenter_fail() {
        let before = view(Some("dc1-1"), MemberStatus::Alive, &[8081]);
        let mut after = view(Some("dc1-1"), MemberStatus::Failed, &[8081]);
        for status in [MemberStatus::Alive, MemberStatus::Failed] {
            after.note_remote("dc1", "dc2-1.dc2".into(), status);
        }
        assert_eq!(after.changes_since(&before), Vec::<String>::new());
    }

    #[test]
    fn first_view_reports_leaders_and_remote_datacenters() {
        let first = view(Some("dc1-1"), MemberStatus::Alive, &[8081]);
        let changes = first.changes_since(&DemoView::default());
        assert_eq!(changes.len(), 3, "{changes:?}");
        assert!(first.is_joined());
        assert!(!view(None, MemberStatus::Failed, &[]).is_joined());
    }

    #[test]
    fn leader_is_the_one_reported_by_most_servers() {
        let plan = plan(3);
        let named = |numbers: &[u8]| {
            let address = |&number: &u8| (number > 0).then(|| plan.nodes[usize::from(number) - 1].rpc);
            numbers.iter().map(address).collect::<Vec<_>>()
        };
        let leader =
            |datacenter: &str, named: &[_]| majority_leader(&plan, datacenter, named).map(|it| it.name.clone());
        assert_eq!(leader("dc1", &named(&[2, 2, 0])).as_deref(), Some("dc1-2"));
        assert_eq!(leader("dc1", &named(&[0, 3, 3])).as_deref(), Some("dc1-3"));
        assert_eq!(leader("dc1", &named(&[1, 2, 3])), None);
        assert_eq!(leader("dc1", &named(&[2])), None, "one of three is not most of them");
        let alone = [Some(plan.nodes[3].rpc)];
        assert_eq!(leader("dc2", &alone).as_deref(), Some("dc2-1"));
    }

    #[test]
    fn members_are_parsed_from_the_api_response() {
        let tags = [("dc".into(), "dc2".into())].into();
        let member = MemberBody { name: "dc2-1.dc2".into(), status: 4, tags, ..MemberBody::default() };
        assert_eq!(convert_member(member), Some(("dc2-1.dc2".into(), "dc2".into(), MemberStatus::Failed)));
        assert_eq!(convert_member(MemberBody { name: "x".into(), ..MemberBody::default() }), None);
    }
}
