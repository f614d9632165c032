//! A company's host name as an alias of a service, with the record and the forwarding rule from "Forward DNS".
//!
//! ```text
//!   test ──▶ Unbound ─┬─▶ BIND, with example.com and a root zone that stands for the internet
//!                     ╰─▶ Tribune, for `consul`
//! ```

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};
use hickory_proto::rr::RecordType;
use tribune_integration::agent::Agent;
use tribune_integration::step::{step, wait};
use tribune_integration::{Client, DnsProbe, TestNode, free_port};

use super::snippet::Snippet;

const PAGE: &str = "deploy/forward-dns.md";
const HOST_NAME: &str = "shop.example.com.";
const TARGET: &str = "web.service.consul.";
const ZONE_HEAD: &str = "$TTL 300\n@ SOA ns.example.com. admin.example.com. 1 3600 600 86400 0\n@ NS ns.example.com.\n\
    ns.example.com. A 127.0.0.1\n";

#[test]
#[ignore = "needs BIND and Unbound; run .ci/suite docs"]
fn an_existing_host_name_follows_the_healthy_instances() {
    let (node, agent) = start_with_instance();
    let company = NameServer::bind(node.dir(), record().text());
    let resolver = NameServer::unbound(node.dir(), &company, &forwarding_rule(&node));
    wait("the host name resolves", || resolver.answers("NOERROR", &["10.0.1.21"]));

    step("register another instance", || agent.register("web", "10.0.1.22"));
    step("fail the first", || agent.set_health("web", "10.0.1.21", "critical"));
    // The wait is shorter than the TTL of the alias.
    wait("the host name follows", || resolver.answers("NOERROR", &["10.0.1.22"]));
}

#[test]
#[ignore = "needs BIND and Unbound; run .ci/suite docs"]
fn each_documented_mistake_breaks_the_host_name() {
    let (node, _) = start_with_instance();
    let rule = forwarding_rule(&node);
    let company = NameServer::bind(node.dir(), record().text());

    let without_rule = NameServer::unbound(node.dir(), &company, "");
    wait("a resolver that does not forward denies the name", || without_rule.answers("NXDOMAIN", &[]));

    let without_dot = NameServer::bind(node.dir(), record().with(".consul.", ".consul").text());
    let resolver = NameServer::unbound(node.dir(), &without_dot, &rule);
    wait("a relative target does not exist", || resolver.answers("NXDOMAIN", &[]));

    let local_data = format!("{rule}\nserver:\n  local-data: \"{}\"", record().text().trim());
    let resolver = NameServer::unbound(node.dir(), &company, &local_data);
    wait("Unbound does not follow a local alias", || resolver.answers("NOERROR", &[]));
}

fn start_with_instance() -> (TestNode, Agent) {
    let node = TestNode::start().unwrap();
    let agent = Agent::at("agent", node.http(), node.dns(), None);
    step("register", || agent.register("web", "10.0.1.21"));
    wait("the service resolves", || agent.resolves("web.service", &["10.0.1.21"]));
    (node, agent)
}

fn record() -> Snippet {
    Snippet::find(PAGE, HOST_NAME)
}

fn forwarding_rule(node: &TestNode) -> String {
    let command = Snippet::find(PAGE, "forward-addr").with("127.0.0.1@8600", node.dns().to_string().replace(':', "@"));
    command.between("<<'END'\n", "\nEND").to_owned()
}

/// BIND or Unbound on loopback. Neither contacts any server that the test has not started.
struct NameServer {
    _process: Client,
    address: SocketAddr,
    log: PathBuf,
}

impl NameServer {
    /// Starts an authoritative server with this record in `example.com`.
    fn bind(parent: &Path, record: &str) -> Self {
        let port = free_port().unwrap();
        let dir = parent.join(format!("bind-{port}"));
        fs::create_dir(&dir).unwrap();
        fs::write(dir.join("root"), ZONE_HEAD).unwrap();
        fs::write(dir.join("company"), [ZONE_HEAD, record].concat()).unwrap();
        let configuration = format!(
            r#"controls {{ }};
options {{
    directory "{}"; pid-file none; session-keyfile none;
    listen-on port {port} {{ 127.0.0.1; }}; listen-on-v6 {{ none; }};
    recursion no; notify no; dnssec-validation no;
}};
zone "." {{ type primary; file "root"; }};
zone "example.com" {{ type primary; file "company"; }};
"#,
            dir.display()
        );
        let server = Self::start("named", &["-g", "-n", "1"], port, &configuration, &dir);
        // Unbound would avoid a server that has failed once.
        wait("BIND has loaded its zones", || {
            for zone in [".", "example.com."] {
                let response = DnsProbe::new(server.address).query(zone, RecordType::SOA)?;
                ensure!(!response.answers.is_empty(), "{}", fs::read_to_string(&server.log)?);
            }
            Ok(())
        });
        server
    }

    /// Starts a recursive resolver with further settings, whose root and `example.com` are at `company`.
    fn unbound(dir: &Path, company: &Self, settings: &str) -> Self {
        let port = free_port().unwrap();
        let company_port = company.address.port();
        let configuration = format!(
            r#"server:
  interface: 127.0.0.1@{port}
  outgoing-interface: 127.0.0.1
  do-ip6: no
  username: ""
  chroot: ""
  pidfile: ""
  use-syslog: no
  do-not-query-localhost: no
stub-zone:
  name: "."
  stub-addr: 127.0.0.1@{company_port}
stub-zone:
  name: "example.com."
  stub-addr: 127.0.0.1@{company_port}
{settings}
"#
        );
        Self::start("unbound", &["-d"], port, &configuration, dir)
    }

    fn start(program: &str, options: &[&str], port: u16, configuration: &str, dir: &Path) -> Self {
        let file = dir.join(format!("{program}-{port}.conf"));
        fs::write(&file, configuration).unwrap();
        let log = file.with_extension("log");
        let arguments = [options, &["-c", file.to_str().unwrap()]].concat();
        let process = Client::start(&Client::find(program).unwrap(), &arguments, &log).unwrap();
        Self { _process: process, address: (Ipv4Addr::LOCALHOST, port).into(), log }
    }

    /// Checks the status and the addresses with which `dig` resolves the host name.
    fn answers(&self, status: &str, addresses: &[&str]) -> Result<()> {
        let port = self.address.port().to_string();
        let output = Command::new(Client::find("dig")?).args(["@127.0.0.1", "-p", &port, HOST_NAME]).output()?;
        let response = String::from_utf8(output.stdout)?;
        let found: Vec<_> =
            response.lines().filter_map(|line| Some(line.strip_prefix(TARGET)?.split_once("\tA\t")?.1)).collect();
        let is_expected = response.contains(&format!("status: {status},")) && found == addresses;
        ensure!(is_expected, "{response}\n{}", fs::read_to_string(&self.log)?);
        Ok(())
    }
}
