//! Commands to try while the demo runs, filled in with the chosen ports.

use std::net::SocketAddr;
use std::time::Duration;

use super::plan::{BILLING, DemoPlan, PlannedNode, WEB};
use super::view::dns_name;
use crate::columns::align_columns;

/// Maximum age of a cached response to accept while the other datacenter is unreachable.
pub(super) const STALE_MAX: Duration = Duration::from_secs(600);

/// Terminal width that the output fits in.
const COLUMNS: usize = 80;

/// Returns the API path for a service's healthy instances, with extra query parameters.
fn health_path(service: &str, parameters: &str) -> String {
    format!("/v1/health/service/{service}?passing{parameters}")
}

/// Renders the addresses and instances of each server.
pub(super) fn server_table(plan: &DemoPlan) -> String {
    let mut rows = vec![["  Server", "HTTP", "DNS", "Cluster", "WAN"].map(str::to_owned).to_vec()];
    let mut running = vec![["  Server", "Instances"].map(str::to_owned).to_vec()];
    for node in &plan.nodes {
        let instances: Vec<String> =
            node.instances.iter().map(|instance| format!("{} :{}", instance.id, instance.address.port())).collect();
        running.push(vec![format!("  {}", node.name), instances.join(", ")]);
        rows.push(vec![
            format!("  {}", node.name),
            node.http.to_string(),
            node.dns.to_string(),
            node.rpc.to_string(),
            node.link.to_string(),
        ]);
    }
    format!("{}\n{}", align_columns(&rows), align_columns(&running))
}

/// Returns the URL of the web UI.
pub(super) fn web_address(plan: &DemoPlan) -> String {
    plan.nodes.first().map(|local_node| format!("http://{}/ui/", local_node.http)).unwrap_or_default()
}

/// Renders the few commands of the first screen.
pub(super) fn first_commands(plan: &DemoPlan) -> String {
    let (Some(local_node), Some(remote_node)) = (plan.nodes.first(), plan.nodes.last()) else { return String::new() };
    let remote = remote_node.datacenter;
    let commands = [
        dig_command(local_node, &dns_name(WEB, None)),
        dig_command(local_node, &dns_name(BILLING, Some(remote))),
        curl_command("", local_node.http, &health_path(BILLING, &format!("&dc={remote}"))),
    ];
    commands.map(|command| format!("  {command}\n")).concat()
}

/// Renders all commands for another terminal, with explanations. `program` is the path of this binary.
pub(super) fn commands(plan: &DemoPlan, program: &str) -> String {
    let (Some(local_node), Some(remote_node)) = (plan.nodes.first(), plan.nodes.last()) else { return String::new() };
    let local = dns_name(WEB, None);
    let remote = dns_name(BILLING, Some(remote_node.datacenter));
    let dc = format!("&dc={}", remote_node.datacenter);
    let stale_max = STALE_MAX.as_secs();
    let http = local_node.http;
    let lines = [
        (
            "look up local instances, or those of the other datacenter if none is healthy",
            dig_command(local_node, &local),
        ),
        ("look up instances in the other datacenter", dig_command(local_node, &remote)),
        ("the same over HTTP", curl_command("", http, &health_path(BILLING, &dc))),
        (
            "from the cache, even with the link cut: see X-Cache and Age",
            curl_command(
                &format!("-i -H 'Cache-Control: stale-if-error={stale_max}' "),
                http,
                &health_path(BILLING, &format!("{dc}&cached")),
            ),
        ),
        ("note X-Consul-Index …", curl_command("-i ", http, &health_path(WEB, ""))),
        ("… and block until the result changes", curl_command("", http, &health_path(WEB, "&wait=5m&index=INDEX"))),
        ("list the members of this datacenter", format!("{program} members -http-addr={http}")),
        ("show each datacenter and the state of its link", format!("{program} federation -http-addr={http}")),
    ];
    lines.map(|(about, command)| format!("  # {about}\n  {command}\n")).concat()
}

fn dig_command(node: &PlannedNode, name: &str) -> String {
    format!("dig @{} -p {} {name} SRV", node.dns.ip(), node.dns.port())
}

fn curl_command(options: &str, http: SocketAddr, target: &str) -> String {
    let line = format!("curl {options}'{http}{target}'");
    // Two lines that a shell reads as one, where one would be wider than a terminal.
    if line.len() + 2 > COLUMNS { format!("curl {options}\\\n    '{http}{target}'") } else { line }
}

/// The key bindings and their descriptions.
pub(super) const KEYS: [(char, &str); 7] = [
    ('w', "cut or restore the link between the datacenters"),
    ('i', "stop or restart an instance of web"),
    ('f', "stop or restart all of web in dc1: web.service.consul fails over to dc2"),
    ('l', "kill the leader of dc1, watch the election, and restart it"),
    ('k', "kill the quorum of dc1, see discovery continue, and restart the servers"),
    ('h', "show more commands and the addresses of the servers"),
    ('q', "quit"),
];

#[cfg(test)]
mod tests {
    use super::*;
    use crate::demo::plan::tests::plan;

    #[test]
    fn commands_name_the_ports_that_were_chosen() {
        let text = commands(&plan(3), "tribune");
        for command in [
            "  dig @127.0.0.1 -p 8600 web.service.consul SRV\n",
            "  dig @127.0.0.1 -p 8600 billing.service.dc2.consul SRV\n",
            "  curl '127.0.0.1:8500/v1/health/service/billing?passing&dc=dc2'\n",
            "  curl -i -H 'Cache-Control: stale-if-error=600' \\\n    '127.0.0.1:8500/v1/health/service/billing?passing&dc=dc2&cached'\n",
            "  tribune federation -http-addr=127.0.0.1:8500\n",
        ] {
            assert!(text.contains(command), "{command}\n{text}");
        }
        assert!(text.lines().all(|line| line.len() <= COLUMNS), "{text}");
    }

    #[test]
    fn guide_lists_every_server() {
        let text = server_table(&plan(3));
        let lines = text.lines().filter(|line| line.starts_with("  dc2-1"));
        let cells = lines.map(|line| line.split("  ").map(str::trim).filter(|cell| !cell.is_empty()).collect());
        let expected: [Vec<&str>; 2] = [
            vec!["dc2-1", "127.0.0.1:9500", "127.0.0.1:9600", "127.0.0.1:9300", "127.0.0.1:9450"],
            vec!["dc2-1", "web-4 :8084, web-5 :8085, billing-1 :9091, billing-2 :9092"],
        ];
        assert_eq!(cells.collect::<Vec<Vec<&str>>>(), expected);
        assert!(text.lines().all(|line| line.len() <= COLUMNS), "{text}");
    }
}
