//! A host with its own address, configuration directory and data directory, on which the real commands run.

#![allow(clippy::unwrap_used, reason = "a host that cannot be set up fails the test, as a step does")]

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tempfile::TempDir;
use tribune_api::invitation::InvitationCode;
use tribune_core::DatacenterName;
use tribune_core::acl::AclId;
use tribune_net::HostKey;
use tribune_net::ca::{CertificateAndKey, CertificateHolder, CertificateRequest, issue_certificate};

use crate::agent::{Agent, contains};
use crate::step::{step, wait};
use crate::{
    Host, Ports, Program, SmallDisk, end_program, free_port, long_election_timeout, merge_json, request_shutdown,
    sign_for_itself,
};

/// The configuration that `init` and `join` write.
pub const AGENT_FILE: &str = "config/00-agent.hcl";
/// The CA certificate that they write.
pub const CA_FILE: &str = "config/ca.pem";
/// The management token of a datacenter's first server.
pub const MANAGEMENT_FILE: &str = "config/management.token";
/// A server's copy of the CA, with its key.
pub const CA_KEY_FILE: &str = "data/auto-encrypt-ca.json";
/// The host's own key.
pub const HOST_KEY_FILE: &str = "data/host-key.json";
/// The common name of the certificate in which a host presents that key.
pub const HOST_KEY_NAME: &str = "Tribune host key";
/// The operator socket.
pub const SOCKET_FILE: &str = "data/operator.sock";
/// The secrets of a join whose outcome is unknown.
pub const PENDING_FILE: &str = "data/enrollment.json";
/// If this file exists, the agent, `init` and `join` see it as `/etc/hosts`.
pub const HOSTS_FILE: &str = "hosts";
/// The same for `/etc/resolv.conf`.
pub const RESOLVER_FILE: &str = "resolv.conf";
/// The test's own configuration, which overrides the generated one.
pub const OVERRIDES_FILE: &str = "config/50-test.json";

/// A host. It kills its agent when it is dropped, and prints the log if the test has failed.
pub struct Machine {
    /// The node name.
    pub name: String,
    /// The address at which other hosts reach it.
    pub address: Ipv4Addr,
    /// The command that enters its network namespace, if it has one.
    wrapper: Vec<String>,
    program: Program,
    ports: Ports,
    https_port: u16,
    overrides: Value,
    /// The disk of its data directory, if it has one of its own. It is unmounted before `dir` is removed.
    pub disk: Option<SmallDisk>,
    dir: TempDir,
    process: Option<Child>,
}

impl Machine {
    /// Returns a host whose configuration has only its address, its ports and timing for a busy machine.
    pub fn new(name: &str) -> Self {
        let host = Host::loopback();
        let address = host.address;
        let ports = Ports::choose(&host).unwrap();
        let https_port = free_port().unwrap();
        let dir = TempDir::with_prefix("tribune-enrollment-").unwrap();
        fs::create_dir(dir.path().join("config")).unwrap();

        let mut overrides = json!({
            "bind_addr": address, "client_addr": address, "addresses": {"https": address},
            "ports": ports.configuration(true), "retry_interval": "1s", "retry_interval_wan": "1s",
        });
        overrides["ports"]["https"] = json!(https_port);
        let machine = Self {
            name: name.to_owned(),
            address,
            wrapper: Vec::new(),
            program: Program::Tribune,
            ports,
            https_port,
            overrides,
            disk: None,
            dir,
            process: None,
        };
        machine.configured(&long_election_timeout())
    }

    /// Returns a host on which neither `init` nor `join` will run.
    pub fn unattended(name: &str) -> Self {
        let machine = Self::new(name);
        let configuration = json!({"node_name": name, "data_dir": machine.path("data")});
        machine.configured(&configuration)
    }

    /// Returns a host in a network namespace, which has the default ports and detects its address.
    pub fn on_host(name: &str, host: &Host) -> Self {
        let mut machine = Self::new(name);
        machine.address = host.address;
        machine.wrapper.clone_from(&host.wrapper);
        machine.ports = Ports::choose(host).unwrap();
        machine.overrides = json!({"client_addr": "0.0.0.0", "retry_interval": "1s"});
        machine.configured(&long_election_timeout())
    }

    /// Replaces the binary, as a package does. A running agent keeps the previous one.
    pub fn install(&mut self, program: &Program) {
        self.program = program.clone();
    }

    /// Gives this host the same ports as another.
    pub fn with_ports_of(mut self, other: &Self) -> Self {
        self.ports = other.ports;
        self.https_port = other.https_port;
        self.configured(&json!({"ports": other.overrides["ports"]}))
    }

    /// Puts the data directory on a disk that a test can fill, which needs root.
    pub fn with_small_disk(mut self) -> Self {
        let disk = step("mount a disk", || SmallDisk::mount_in(self.dir.path(), "data"));
        step("enlarge it", || disk.enlarge());
        self.disk = Some(disk);
        self
    }

    /// Gives this host another address.
    pub fn at_address(mut self, address: Ipv4Addr) -> Self {
        self.address = address;
        self.configured(&json!({
            "bind_addr": address, "advertise_addr": address, "client_addr": address, "addresses": {"https": address},
        }))
    }

    /// Merges `changes` into the test's configuration file.
    pub fn configured(mut self, changes: &Value) -> Self {
        merge_json(&mut self.overrides, changes);
        // A running agent may read the file at any moment, and must not find it empty.
        let temporary = self.path("overrides.partial");
        fs::write(&temporary, self.overrides.to_string()).unwrap();
        fs::rename(temporary, self.path(OVERRIDES_FILE)).unwrap();
        self
    }

    /// Runs `init`, starts the agent and waits until the management token works.
    pub fn initialized(mut self) -> Self {
        step("init", || succeeded(self.host_command("init").output()?));
        self.start();
        self.wait_for_management();
        self
    }

    /// Joins the datacenter of an invitation, starts the agent and waits until it resolves its own name.
    pub fn joined(mut self, invitation: &str) -> Self {
        step("join", || self.join("", invitation));
        self.start();
        self.wait_for_dns();
        self
    }

    /// Becomes the first server of an invited datacenter, and waits until its management token works.
    pub fn federated(mut self, invitation: &str) -> Self {
        step("join the WAN", || self.join("-wan", invitation));
        self.start();
        self.wait_for_management();
        self
    }

    /// Returns `init` or `join` with these space-separated arguments and the flags that describe this host.
    pub fn host_command(&self, arguments: &str) -> Command {
        let mut command = self.resolving_command(arguments);
        command.arg(format!("-config-dir={}", self.path("config").display()));
        command.arg(format!("-data-dir={}", self.path("data").display()));
        command.arg(format!("-node={}", self.name)).arg("-no-start");
        command.args(self.wrapper.is_empty().then(|| format!("-advertise={}", self.address)));
        command
    }

    /// Runs `join`, which must succeed, and returns its output.
    pub fn join(&self, flags: &str, invitation: &str) -> Result<String> {
        succeeded(self.try_join(flags, invitation)?)
    }

    /// Checks that `join` fails with this text.
    pub fn fails_to_join(&self, flags: &str, invitation: &str, reason: &str) -> Result<()> {
        let output = self.try_join(flags, invitation)?;
        ensure!(output.status.code() == Some(1), "{}: {output:?}", self.name);
        contains(&one_line(&output.stderr), &[reason])
    }

    /// Checks that `join` fails with this text and changes no file.
    pub fn is_refused(&self, flags: &str, invitation: &str, reason: &str) -> Result<()> {
        let before = self.files();
        self.fails_to_join(flags, invitation, reason)?;
        let after = self.files();
        ensure!(after == before, "{}: {:?} changed to {:?}", self.name, before.keys(), after.keys());
        Ok(())
    }

    /// Runs `join`, whatever its result.
    pub fn try_join(&self, flags: &str, invitation: &str) -> Result<Output> {
        let file = self.path("invitation");
        fs::write(&file, format!("{invitation}\n"))?;
        Ok(self.host_command(&format!("join {flags}")).arg(format!("-invite-file={}", file.display())).output()?)
    }

    /// Runs a command against this agent with the management token. It must succeed.
    pub fn run(&self, arguments: &str) -> Result<String> {
        succeeded(self.operator_command(arguments).output()?)
    }

    /// Runs a command through the operator socket, without a token. It must succeed.
    pub fn run_as_root(&self, arguments: &str) -> Result<String> {
        let address = format!("unix://{}", self.path(SOCKET_FILE).display());
        succeeded(command_of(&self.program, arguments).env("CONSUL_HTTP_ADDR", address).output()?)
    }

    /// Runs `invite` with these flags and returns the invitation.
    pub fn invite(&self, flags: &str) -> String {
        let output = self.operator_command(&format!("invite {flags}")).output().unwrap();
        assert!(output.status.success(), "invite {flags}: {output:?}");
        let text = String::from_utf8(output.stdout).unwrap();
        assert_eq!(text.lines().count(), 1, "{text}");
        text.trim().to_owned()
    }

    /// Checks the status and the number of uses with which `invite list` shows an invitation.
    pub fn lists(&self, invitation: &str, status: &str, uses: u32) -> Result<()> {
        let id = InvitationCode::parse(invitation)?.id;
        let list: Value = serde_json::from_slice(&self.operator_command("invite list -format=json").output()?.stdout)?;
        let row = list.as_array().into_iter().flatten().find(|row| row["ID"] == id.as_str());
        let row = row.with_context(|| format!("{id} is missing from {list}"))?;
        ensure!(row["Status"] == status && row["Uses"] == uses, "not {status} with {uses} uses: {row}");
        Ok(())
    }

    /// Checks the number of voters in this server's datacenter.
    pub fn has_voters(&self, expected: usize) -> Result<()> {
        let configuration = self.operator().get("/v1/operator/raft/configuration")?.json()?;
        let servers = configuration["Servers"].as_array().into_iter().flatten();
        ensure!(servers.filter(|server| server["Voter"] == true).count() == expected, "{configuration}");
        Ok(())
    }

    /// Restarts the agent in a mount namespace whose `/proc` is empty, and waits until its management token works.
    pub fn restart_without_proc(&mut self) {
        let script = r#"mount -t tmpfs none /proc && exec "$@""#;
        self.wrapper = ["unshare", "--map-root-user", "--mount", "sh", "-c", script, "sh"].map(str::to_owned).into();
        self.stop();
        self.start();
        self.wait_for_management();
    }

    /// Starts the agent without waiting for it.
    pub fn start(&mut self) {
        self.start_with_environment(&[]);
    }

    /// Like `start`, with these environment variables.
    pub fn start_with_environment(&mut self, variables: &[(&str, &str)]) {
        assert!(self.process.is_none(), "{} is already running", self.name);
        let log = File::options().create(true).append(true).open(self.path("log")).unwrap();
        let mut command = self.resolving_command("agent");
        command.arg(format!("-config-dir={}", self.path("config").display())).envs(variables.iter().copied());
        self.process = Some(command.stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap());
    }

    /// Stops the agent with SIGTERM, and waits for it to exit.
    pub fn stop(&mut self) {
        let mut process = self.process.take().unwrap();
        step("stop the agent", || request_shutdown(&mut process).inspect_err(|_| end_program(&mut process)));
    }

    /// Returns the most memory that the agent has had resident.
    pub fn peak_resident_mib(&self) -> usize {
        let status = fs::read_to_string(format!("/proc/{}/status", self.pid())).unwrap();
        let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
        peak.trim_end_matches("kB").trim().parse::<usize>().unwrap() / 1024
    }

    /// Returns the process ID of the running agent.
    pub fn pid(&self) -> u32 {
        self.process.as_ref().unwrap().id()
    }

    /// Kills the agent.
    pub fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            end_program(&mut process);
        }
    }

    /// Returns the exit code of the agent, or an error while it is running.
    pub fn exit_code(&mut self) -> Result<Option<i32>> {
        let process = self.process.as_mut().context("the agent was not started")?;
        Ok(process.try_wait()?.context("the agent is running")?.code())
    }

    /// Waits until the management token can write.
    pub fn wait_for_management(&self) {
        wait("the management token works", || self.operator().ok("PUT", "/v1/kv/ready", &json!(1)).map(drop));
    }

    /// Waits until the agent resolves its own node, which takes gossip, a certificate and a token.
    pub fn wait_for_dns(&self) {
        let name = format!("{}.node", self.name);
        wait("the agent resolves its node", || self.agent().resolves(&name, &[&self.address.to_string()]));
    }

    /// Returns a client that sends no token.
    pub fn agent(&self) -> Agent {
        Agent::at(&self.name, self.http(), self.socket(self.ports.dns), None)
    }

    /// Returns a client that sends this token.
    pub fn with_token(&self, secret: &str) -> Agent {
        Agent::at(&self.name, self.http(), self.socket(self.ports.dns), Some(secret.to_owned()))
    }

    /// Returns a client that sends this host's management token.
    pub fn operator(&self) -> Agent {
        self.with_token(&self.management_token())
    }

    /// Returns the secret in [`MANAGEMENT_FILE`].
    pub fn management_token(&self) -> String {
        self.read(MANAGEMENT_FILE).trim().to_owned()
    }

    /// Returns the secret of the agent's own token.
    pub fn node_token(&self) -> String {
        HostKey::try_from(self.host_identity().key).unwrap().token().expose_secret().to_owned()
    }

    /// Gives a host the key that its join will use, and returns that as it will be presented. A proxy that ends TLS must
    /// present it in the host's place.
    pub fn prepare_key(&self) -> CertificateAndKey {
        fs::create_dir_all(self.path("data")).unwrap();
        let stored = json!({"key": HostKey::generate().unwrap(), "node": self.name, "domain": "consul"});
        fs::write(self.path(HOST_KEY_FILE), stored.to_string()).unwrap();
        self.host_identity()
    }

    /// Returns the host's key, as it presents that to a server.
    pub fn host_identity(&self) -> CertificateAndKey {
        let stored: Value = serde_json::from_str(&self.read(HOST_KEY_FILE)).unwrap();
        let key = stored["key"].as_str().unwrap().to_owned();
        CertificateAndKey { certificate: sign_for_itself(&key, HOST_KEY_NAME, &[]).unwrap(), key }
    }

    /// Returns the accessor ID of the token of the host with this name, if this server has its record.
    pub fn host_id(&self, name: &str) -> Result<Option<String>> {
        let tokens = self.operator().get("/v1/acl/tokens")?.json()?;
        let is_of_host = |token: &&Value| {
            token["Description"].as_str().and_then(|text| text.split(',').next()) == Some(&format!("Agent of {name}"))
        };
        let token = tokens.as_array().into_iter().flatten().find(is_of_host);
        Ok(token.and_then(|token| token["AccessorID"].as_str()).map(str::to_owned))
    }

    /// Returns a certificate like the one that this server issues to a client host.
    pub fn certificate_for(&self, host: &Self) -> CertificateAndKey {
        let datacenter = DatacenterName::new("dc1").unwrap();
        let mut request = CertificateRequest::new(CertificateHolder::Client, datacenter, "consul");
        request.host = Some(AclId::new(&self.host_id(&host.name).unwrap().unwrap()).unwrap());
        issue_certificate(&self.signing_key(), &request).unwrap()
    }

    /// Returns the datacenter's CA, as a thief of this server's disk has it.
    pub fn signing_key(&self) -> CertificateAndKey {
        let stored: Value = serde_json::from_str(&self.read(CA_KEY_FILE)).unwrap();
        let field = |name: &str| stored[name].as_str().unwrap().to_owned();
        CertificateAndKey { certificate: field("certificate"), key: field("key") }
    }

    /// Returns a line of the CA's key that encodes private bytes, for searches.
    pub fn signing_key_line(&self) -> String {
        self.signing_key().key.lines().nth(2).unwrap().to_owned()
    }

    /// Returns whether any file of the configuration or data directory contains this text.
    pub fn stores(&self, text: &str) -> bool {
        self.files().values().any(|content| has_text(content, text))
    }

    /// Returns the contents of all files in the configuration and data directories.
    pub fn files(&self) -> BTreeMap<PathBuf, Vec<u8>> {
        ["config", "data"].iter().flat_map(|name| files_below(&self.path(name))).collect()
    }

    /// Returns the text of one of this host's files, which must exist.
    pub fn read(&self, file: &str) -> String {
        step(file, || Ok(fs::read_to_string(self.path(file))?))
    }

    /// Returns the full path of one of this host's files, such as [`AGENT_FILE`].
    pub fn path(&self, file: &str) -> PathBuf {
        self.dir.path().join(file)
    }

    /// Returns the address of the HTTP API.
    pub fn http(&self) -> SocketAddr {
        self.socket(self.ports.http)
    }

    /// Returns the address of the HTTPS API.
    pub fn https(&self) -> SocketAddr {
        self.socket(self.https_port)
    }

    /// Returns the address of the DNS server.
    pub fn dns(&self) -> SocketAddr {
        self.socket(self.ports.dns)
    }

    /// Returns the address of the server port.
    pub fn rpc(&self) -> SocketAddr {
        self.socket(self.ports.server)
    }

    /// Returns the address for gossip within the datacenter.
    pub fn gossip(&self) -> SocketAddr {
        self.socket(self.ports.serf_lan)
    }

    /// Returns the address of the WAN port.
    pub fn wan(&self) -> SocketAddr {
        self.socket(self.ports.serf_wan)
    }

    /// Returns a command that runs in this host's namespace, or resolves names with its [`HOSTS_FILE`] or
    /// [`RESOLVER_FILE`] if it has one.
    pub fn resolving_command(&self, arguments: &str) -> Command {
        let plain = command_of(&self.program, arguments);
        if let Some((program, prefix)) = self.wrapper.split_first() {
            let mut command = Command::new(program);
            command.args(prefix).arg(plain.get_program()).args(plain.get_args()).stdin(Stdio::null());
            return command;
        }
        let Some(file) = [HOSTS_FILE, RESOLVER_FILE].into_iter().find(|file| self.path(file).exists()) else {
            return plain;
        };
        let mut command = Command::new("unshare");
        command.args([
            "--map-root-user",
            "--mount",
            "sh",
            "-c",
            &format!(r#"mount --bind "$0" /etc/{file} && exec "$@""#),
        ]);
        command.arg(self.path(file)).arg(plain.get_program()).args(plain.get_args()).stdin(Stdio::null());
        command
    }

    fn socket(&self, port: u16) -> SocketAddr {
        (self.address, port).into()
    }

    fn operator_command(&self, arguments: &str) -> Command {
        let mut command = command_of(&self.program, arguments);
        command.env("CONSUL_HTTP_ADDR", self.http().to_string());
        command.env("CONSUL_HTTP_TOKEN_FILE", self.path(MANAGEMENT_FILE));
        command
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        self.kill();
        if std::thread::panicking() {
            let log = fs::read_to_string(self.path("log")).unwrap_or_default();
            eprintln!("log of {} at {}:\n{log}", self.name, self.address);
        }
    }
}

/// Returns the output of a command that must have succeeded, without line breaks.
pub fn succeeded(output: Output) -> Result<String> {
    let text = one_line(&[output.stdout, output.stderr].concat());
    ensure!(output.status.success(), "{}: {text}", output.status);
    Ok(text)
}

/// Returns an invitation with changed fields and a correct checksum.
pub fn altered(invitation: &str, change: impl FnOnce(&mut InvitationCode)) -> String {
    let mut code = InvitationCode::parse(invitation).unwrap();
    change(&mut code);
    code.encode()
}

/// Returns the secret of an invitation.
pub fn secret_of(invitation: &str) -> String {
    InvitationCode::parse(invitation).unwrap().secret.expose_secret().to_owned()
}

/// Returns whether the bytes contain this text.
pub fn has_text(bytes: &[u8], text: &str) -> bool {
    regex::bytes::Regex::new(&regex::escape(text)).unwrap().is_match(bytes)
}

/// Returns a command that runs the binary with these space-separated arguments and no input.
pub fn tribune(arguments: &str) -> Command {
    command_of(&Program::Tribune, arguments)
}

fn command_of(program: &Program, arguments: &str) -> Command {
    let mut command = Command::new(program.path().unwrap());
    command.args(arguments.split_whitespace()).stdin(Stdio::null());
    command
}

fn one_line(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Omits the files that a running agent deletes meanwhile.
fn files_below(path: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().flat_map(|entry| files_below(&entry.path())).collect(),
        Err(_) => fs::read(path).into_iter().map(|content| (path.to_owned(), content)).collect(),
    }
}
