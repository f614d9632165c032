//! Loads and removes the rules that send Consul's clients to Tribune, and closes the connections that predate a change.

use std::fs;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use tribune_agent::setup::from_consul::{OWN_SOURCES, RULES_TABLE, RedirectRules};

use super::units;
use crate::cli::program::run_program;

/// The units load this file, and a firewall may include it.
pub(super) const RULES_FILE: &str = "/etc/tribune-redirect.nft";

/// The files that the distributions' firewalls load.
const FIREWALL_FILES: [&str; 2] = ["/etc/nftables.conf", "/etc/sysconfig/nftables.conf"];

/// How long requests that have reached Consul directly may take to finish before their connections are closed.
const DRAIN_TIME: Duration = Duration::from_secs(2);
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(200);

pub(super) fn require_programs() -> anyhow::Result<()> {
    for program in ["nft", "conntrack", "ss"] {
        run_program(program, &["--version"], "").context("install the packages nftables, conntrack and iproute2")?;
    }
    Ok(())
}

/// Fails if the host's own rules treat one of Consul's ports in a way that would no longer apply.
pub(super) fn require_prepared_firewall(rules: &RedirectRules) -> anyhow::Result<()> {
    let ruleset = list_ruleset()?;
    let Some(port) = rules.find_unmatched_port(&ruleset) else { return Ok(()) };
    bail!(
        "this host's firewall has a rule for the port {0}, but will see {1} instead until the migration is over. Treat \
         {1} like {0}, and run this again. If that rule redirects another port to {0}, add -no-verify instead, and \
         point it to {1} afterward",
        port.usual,
        port.own
    )
}

/// Fails if the host's own rules would send clients to a port that is about to close, now or at their next reload.
pub(super) fn require_independent_firewall() -> anyhow::Result<()> {
    for file in FIREWALL_FILES.map(Path::new).into_iter().filter(|file| file.exists()) {
        let text = tribune_os::read_text_file(file, tribune_os::DOCUMENT_BYTES_MAX)?;
        let mut lines = text.lines().filter(|line| !line.trim_start().starts_with('#'));
        let own = lines.find(|line| line.contains(RULES_FILE) || line.contains(RULES_TABLE));
        if let Some(line) = own.or_else(|| RedirectRules::find_rule_to_own_port(&text)) {
            bail!("{} would send clients to the ports of the migration. Remove: {}", file.display(), line.trim());
        }
    }
    if let Some(rule) = RedirectRules::find_rule_to_own_port(&list_ruleset()?) {
        bail!("the firewall sends clients to a port of the migration. Point this rule back to the usual port: {rule}");
    }
    Ok(())
}

/// Lets this host reach Consul through the ports of the migration. Clients stay where they are.
pub(super) fn open_way_to_consul(rules: &RedirectRules) -> anyhow::Result<()> {
    if has_table()? { Ok(()) } else { load(&rules.way_to_consul()) }
}

/// Redirects all clients, also after a reboot and a reload of the firewall.
pub(super) fn redirect_clients(rules: &RedirectRules) -> anyhow::Result<()> {
    let text = rules.complete();
    load(&text)?;
    units::write_public(Path::new(RULES_FILE), &text)?;
    units::keep_rules_loaded()?;
    close_direct_connections(rules)
}

pub(super) fn remove_rules_file() -> anyhow::Result<()> {
    if Path::new(RULES_FILE).exists() {
        fs::remove_file(RULES_FILE).with_context(|| format!("cannot remove {RULES_FILE}"))?;
    }
    Ok(())
}

/// Removes the rules from the kernel. `dns_ports` are those on which Tribune has served DNS behind them.
pub(super) fn unload_rules(dns_ports: &[u16]) -> anyhow::Result<()> {
    if has_table()? {
        run_program("nft", &["delete", "table", "inet", RULES_TABLE], "").context("failed to remove the rules")?;
    }
    for port in dns_ports {
        forget_datagram_flows(&["--reply-port-src", &port.to_string()]);
    }
    Ok(())
}

fn load(rules: &str) -> anyhow::Result<()> {
    run_program("nft", &["-f", "-"], rules).map(drop).context("failed to load the rules; they need nftables 1.0.6")
}

fn list_ruleset() -> anyhow::Result<String> {
    run_program("nft", &["--stateless", "--terse", "list", "ruleset"], "").context("cannot list the firewall's rules")
}

fn has_table() -> anyhow::Result<bool> {
    let tables = run_program("nft", &["list", "tables", "inet"], "").context("cannot list the firewall's rules")?;
    Ok(tables.split_whitespace().any(|word| word == RULES_TABLE))
}

/// The rules apply only to new connections, so the others would stay with Consul after the switch.
fn close_direct_connections(rules: &RedirectRules) -> anyhow::Result<()> {
    let filter = direct_connections_filter(rules);
    let select = |options| run_program("ss", &[options, "state", "established", &filter], "");
    let deadline = Instant::now() + DRAIN_TIME;
    while !select("-Htn")?.is_empty() && Instant::now() < deadline {
        sleep(DRAIN_POLL_INTERVAL);
    }
    select("-HKtn")?;
    if let Some(dns) = rules.dns() {
        let port = dns.usual.to_string();
        forget_datagram_flows(&["--orig-port-dst", &port, "--reply-port-src", &port]);
    }

    let remaining = select("-Htn")?;
    let clients: Vec<_> = remaining.lines().filter_map(|line| line.split_whitespace().nth(3)).collect();
    ensure!(clients.is_empty(), "these clients are still connected to Consul; restart them: {}", clients.join(", "));
    Ok(())
}

/// Returns the filter of `ss` for Consul's end of the connections that have not come through Tribune.
fn direct_connections_filter(rules: &RedirectRules) -> String {
    let mut listeners = Vec::new();
    for port in rules.ports() {
        if port.addresses.is_empty() {
            listeners.push(format!("sport = :{}", port.usual));
        }
        listeners.extend(port.addresses.iter().map(|ip| format!("src {}", std::net::SocketAddr::new(*ip, port.usual))));
    }
    format!("( {} ) and not dst {OWN_SOURCES}", listeners.join(" or "))
}

/// A resolver that keeps its source port counts as one connection, and would keep its translation.
fn forget_datagram_flows(selection: &[&str]) {
    for family in ["ipv4", "ipv6"] {
        // It fails if there is no such flow.
        let _ = run_program("conntrack", &[&["-D", "-f", family, "-p", "udp"], selection].concat(), "");
    }
}
