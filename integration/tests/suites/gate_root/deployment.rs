//! Two datacenters set up by following Consul's documentation: configuration directories with Consul's keys, default
//! ports, one machine per agent, and Tribune in place of `consul`.

mod unauthenticated_networks;

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, ensure};
use tempfile::TempDir;
use tribune_integration::{CertificateAuthority, CertificateFiles, Host, Network, Program, eventually};

use crate::LIMIT;

/// Configuration of every agent. `DC`, `ROLE` and `JOIN` are filled in per host, as an operator would.
const AGENT: &str = r#"
datacenter = "DC"
data_dir   = "data"
log_level  = "INFO"
encrypt    = "pUqJrVyVRj5jsiYEkM/tFQYfWyJIv4s3XkvDwy7Cu5s="

ca_file   = "consul-agent-ca.pem"
cert_file = "DC-ROLE-consul-0.pem"
key_file  = "DC-ROLE-consul-0-key.pem"

verify_incoming        = true
verify_outgoing        = true
verify_server_hostname = true

bind_addr   = "{{ GetInterfaceIP \"eth0\" }}"
client_addr = "127.0.0.1 {{ GetPrivateIP }}"
retry_join  = ["JOIN"]
"#;

/// Additional configuration of the servers.
const SERVER: &str = r#"
server           = true
bootstrap_expect = EXPECT
ui               = true
retry_join_wan   = ["WAN"]

performance {
  raft_multiplier = 1
}
"#;

/// One host with the agent that runs on it.
struct Machine {
    host: Host,
    dir: TempDir,
    agent: Child,
}

/// The per-host settings.
struct Role<'a> {
    name: &'a str,
    datacenter: &'a str,
    /// `server` or `client`, as in the name of its certificate.
    role: &'a str,
    /// Number of servers in the host's datacenter.
    expect: usize,
    join: String,
    join_wan: String,
}

impl Machine {
    /// Runs `agent -config-dir=consul.d` in a directory that also holds the certificates.
    fn start(host: &Host, certificates: &CertificateFiles, role: &Role<'_>) -> Result<Self> {
        let dir = TempDir::with_prefix("tribune-deployment-")?;
        for file in [&certificates.authority, &certificates.certificate, &certificates.key] {
            fs::copy(file, dir.path().join(file.file_name().context("a certificate without a name")?))?;
        }

        let settings = dir.path().join("consul.d");
        fs::create_dir(&settings)?;
        let agent = AGENT.replace("DC", role.datacenter).replace("ROLE", role.role).replace("JOIN", &role.join);
        fs::write(settings.join("consul.hcl"), agent)?;
        if role.role == "server" {
            let server = SERVER.replace("EXPECT", &role.expect.to_string()).replace("WAN", &role.join_wan);
            fs::write(settings.join("server.hcl"), server)?;
        }

        let log = File::create(log_of(dir.path()))?;
        let agent = command(host, dir.path())?
            .args(["agent", "-config-dir=consul.d", "-node", role.name])
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()?;
        Ok(Self { host: host.clone(), dir, agent })
    }

    /// Runs a command on this host and returns its output, or an error with its message.
    fn run(&self, arguments: &[&str]) -> Result<String> {
        let output = command(&self.host, self.dir.path())?.args(arguments).output()?;
        ensure!(output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8(output.stdout)?)
    }

    /// Waits until `count` lines of a command's output contain `word`.
    fn wait_lines(&mut self, count: usize, word: &str, arguments: &[&str]) {
        let mut last = Ok(String::new());
        let waited = eventually(&format!("{arguments:?} has {count} lines with {word}"), LIMIT, || {
            ensure!(self.agent.try_wait()?.is_none(), "the agent has ended");
            last = self.run(arguments);
            let lines = last.iter().flat_map(|text| text.lines());
            Ok(lines.filter(|line| line.split_whitespace().any(|it| it == word)).count() == count)
        });
        let log = fs::read_to_string(log_of(self.dir.path())).unwrap_or_default();
        waited.with_context(|| format!("the last response was {last:?}; the agent's log:\n{log}")).unwrap();
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        // Both calls fail only if the process has already exited.
        let _ = self.agent.kill();
        let _ = self.agent.wait();
    }
}

fn log_of(dir: &Path) -> PathBuf {
    dir.join("log")
}

/// The program on a host.
fn command(host: &Host, dir: &Path) -> Result<Command> {
    let (first, rest) = host.wrapper.split_first().context("a host without a network of its own")?;
    let mut command = Command::new(first);
    command.args(rest).arg(Program::under_test().path()?).current_dir(dir);
    Ok(command)
}

#[test]
#[ignore = "needs root; run .ci/run"]
fn consul_configuration_files_deploy_two_datacenters() {
    let network = Network::create(6).unwrap();
    let authority = CertificateAuthority::create(&Program::under_test()).unwrap();
    let [first, other] = [0, 5].map(|number| network.hosts()[number].address.to_string());
    let start = |number: usize, name: &str, datacenter: &str, role: &str, expect: usize| {
        let certificates = if role == "server" { authority.server(datacenter) } else { authority.client(datacenter) };
        let [join, join_wan] = if datacenter == "dc1" { [&first, &other] } else { [&other, &first] }.map(String::clone);
        let role = Role { name, datacenter, role, expect, join, join_wan };
        Machine::start(&network.hosts()[number], &certificates.unwrap(), &role).unwrap()
    };
    let mut server = start(0, "server-1", "dc1", "server", 3);
    let _others = [start(1, "server-2", "dc1", "server", 3), start(2, "server-3", "dc1", "server", 3)];
    let mut clients = [start(3, "client-1", "dc1", "client", 3), start(4, "client-2", "dc1", "client", 3)];
    let mut remote = start(5, "remote", "dc2", "server", 1);

    for client in &mut clients {
        client.wait_lines(5, "alive", &["members"]);
        client.wait_lines(3, "true", &["operator", "raft", "list-peers"]);
    }
    server.wait_lines(4, "alive", &["members", "-wan"]);

    // A service registered on one host is visible from the other hosts and from the other datacenter.
    clients[0].wait_lines(1, "service:", &["services", "register", "-name=web", "-port=80"]);
    clients[1].wait_lines(1, "web", &["catalog", "services"]);
    remote.wait_lines(1, "web", &["catalog", "services", "-datacenter=dc1"]);
    clients[1].wait_lines(1, "Success!", &["kv", "put", "config/limit", "100"]);
    remote.wait_lines(1, "100", &["kv", "get", "-datacenter=dc1", "config/limit"]);
}
