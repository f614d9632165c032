//! A running agent: the real binary in a child process, with its own data directory and ports.

use std::ffi::OsString;
use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use nix::sys::signal::Signal;
use nix::unistd::Pid;
use rustix::process::{WaitId, WaitIdOptions, waitid};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::host::{Host, free_port};
use crate::http::{Request, Response};
use crate::namespace::ALL_NETWORKS;
use crate::program::{Program, end_program};
use crate::wait::eventually;

/// Time allowed on a busy machine for a server to become leader and register its own node.
const READY_LIMIT: Duration = Duration::from_secs(60);
/// Time allowed for a server to exit after a shutdown request.
const END_LIMIT: Duration = Duration::from_secs(30);
/// Timeout for one readiness probe of a starting node.
const REQUEST_LIMIT: Duration = Duration::from_secs(5);
/// Time allowed for a lost host or datacenter to be listed as failed, which frees its name.
const NAME_LIMIT: Duration = Duration::from_secs(120);
/// The pause before `join` is repeated.
const JOIN_PAUSE: Duration = Duration::from_secs(1);
/// The configuration directory of an enrolled node, below its temporary directory.
const CONFIG_DIR: &str = "tribune.d";

/// The settings of a test node.
#[derive(Debug, Clone)]
pub struct NodeSettings {
    /// The binary to run.
    pub program: Program,
    /// The host that the node runs on.
    pub host: Host,
    /// Arguments after `agent`, placed before the data directory and the configuration file.
    pub arguments: Vec<String>,
    /// The node's readiness condition.
    pub ready: Ready,
    /// Merged into the base configuration of every test node.
    pub configuration: Value,
    /// A command prefix that runs the agent, such as a shell that first sets a limit.
    pub wrapper: Vec<String>,
    /// The data directory. Defaults to one in the node's temporary directory.
    pub data_dir: Option<PathBuf>,
    /// Whether `init` or `join` writes the node's configuration, which `configuration` then overrides.
    pub is_enrolled: bool,
}

/// The condition under which a node counts as started.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ready {
    /// The node is the leader and is in the catalog.
    Leads,
    /// The node responds over HTTP. Cluster membership is checked elsewhere.
    Responding,
}

/// A test node. By default, the only server of datacenter `dc1`, named `scenario`.
pub struct TestNode {
    settings: NodeSettings,
    dir: TempDir,
    child: Child,
    running: bool,
    http: SocketAddr,
    dns: SocketAddr,
}

impl Default for NodeSettings {
    fn default() -> Self {
        Self {
            program: Program::under_test(),
            host: Host::local(),
            arguments: vec!["-server".to_owned(), "-bootstrap-expect=1".to_owned()],
            ready: Ready::Leads,
            configuration: json!({}),
            wrapper: Vec::new(),
            data_dir: None,
            is_enrolled: false,
        }
    }
}

impl NodeSettings {
    /// Returns settings with default-deny ACLs. Requests without a token use the agent's default token, which is a
    /// management token; create the tokens under test with [`TestNode::token`].
    pub fn with_access_control() -> Self {
        let secret = "11111111-bbbb-4000-8000-000000000001";
        // Old Consul versions also accept the name `master`.
        let tokens = json!({"master": secret, "default": secret, "replication": secret});
        let acl = json!({"enabled": true, "default_policy": "deny", "tokens": tokens});
        Self { configuration: json!({"acl": acl}), ..Self::default() }
    }
}

impl TestNode {
    /// Starts a node with the default settings and waits until it is ready.
    pub fn start() -> Result<Self> {
        Self::start_with(NodeSettings::default())
    }

    /// Starts a node and waits until it is ready.
    pub fn start_with(settings: NodeSettings) -> Result<Self> {
        let mut node = Self::launch(settings)?;
        node.wait_ready()?;
        Ok(node)
    }

    /// Starts a node without waiting for it.
    pub fn launch(settings: NodeSettings) -> Result<Self> {
        Self::launch_in(settings, TempDir::with_prefix("tribune-test-")?)
    }

    /// Runs `init` or `join` with its space-separated flags on a new host, and starts the node without waiting for it.
    pub(crate) fn enroll(settings: NodeSettings, command: &str, invitation: Option<&str>) -> Result<Self> {
        let dir = TempDir::with_prefix("tribune-test-")?;
        fs::create_dir(dir.path().join(CONFIG_DIR))?;
        write_configuration(&settings, dir.path())?;
        run_setup(&settings, dir.path(), command, invitation)?;
        Self::launch_in(settings, dir)
    }

    /// Runs `join -wan` on the host of an enrolled server.
    pub(crate) fn join_wan(&self, invitation: &str) -> Result<()> {
        run_setup(&self.settings, self.dir.path(), "join -wan", Some(invitation))
    }

    /// Returns the configuration directory of an enrolled node.
    pub(crate) fn config_dir(&self) -> PathBuf {
        self.dir.path().join(CONFIG_DIR)
    }

    fn launch_in(settings: NodeSettings, dir: TempDir) -> Result<Self> {
        let child = spawn(&settings, dir.path())?;
        let nowhere = SocketAddr::from((settings.host.address, 0));
        Ok(Self { settings, dir, child, running: true, http: nowhere, dns: nowhere })
    }

    /// Returns whether the node was started and has not been killed since. A paused node counts as running.
    pub fn running(&self) -> bool {
        self.running
    }

    /// Address of the HTTP API.
    pub fn http(&self) -> SocketAddr {
        self.http
    }

    /// Address of the DNS server, UDP and TCP.
    pub fn dns(&self) -> SocketAddr {
        self.dns
    }

    /// Process ID of the running agent.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Returns the node's data directory.
    pub fn data_dir(&self) -> PathBuf {
        data_dir(&self.settings, self.dir.path())
    }

    /// Returns a scratch directory for the test, which is deleted with the node.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Returns the agent's output since it was last started.
    pub fn log(&self) -> String {
        fs::read_to_string(self.dir.path().join("log")).unwrap_or_default()
    }

    /// Sends a GET on a new connection.
    pub fn get(&self, target: &str) -> Result<Response> {
        Request::new("GET", target).send(self.http)
    }

    /// Sends a GET that must return 200, and parses the JSON body.
    pub fn json(&self, target: &str) -> Result<Value> {
        let response = self.get(target)?;
        if response.status != 200 {
            bail!("GET {target} returned {}: {}", response.status, response.text());
        }
        response.json()
    }

    /// Sends a PUT that must return 200, with a JSON body, or an empty one for null.
    pub fn put(&self, target: &str, body: &Value) -> Result<Response> {
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let response = Request::new("PUT", target).body(body).send(self.http)?;
        if response.status != 200 {
            bail!("PUT {target} returned {}: {}", response.status, response.text());
        }
        Ok(response)
    }

    /// Creates a policy with this name and these rules and a token that has it. Returns the token's secret.
    pub fn token(&self, policy: &str, rules: &str) -> Result<String> {
        self.put("/v1/acl/policy", &json!({"Name": policy, "Rules": rules}))?;
        let token = self.put("/v1/acl/token", &json!({"Policies": [{"Name": policy}]}))?.json()?;
        Ok(token["SecretID"].as_str().context("token response has no secret")?.to_owned())
    }

    /// Sends a signal to the process. After SIGSTOP, waits until it has stopped: its threads keep serving requests until
    /// the one that receives the signal is scheduled.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        let pid = Pid::from_raw(self.child.id().cast_signed());
        nix::sys::signal::kill(pid, signal)?;
        if signal == Signal::SIGSTOP {
            // nix has no `waitid` on macOS.
            let child = WaitId::Pid(rustix::process::Pid::from_child(&self.child));
            waitid(child, WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT)?;
        }
        Ok(())
    }

    /// Kills the process with SIGKILL and waits for it to exit.
    pub fn kill(&mut self) -> Result<()> {
        self.child.kill()?;
        self.child.wait()?;
        self.running = false;
        Ok(())
    }

    /// Returns whether the process has exited since it was last started.
    pub fn has_ended(&mut self) -> Result<bool> {
        Ok(self.child.try_wait()?.is_some())
    }

    /// Waits for the process to exit on its own.
    pub fn wait_end(&mut self) -> Result<ExitStatus> {
        let mut ended = None;
        eventually("the process exits", END_LIMIT, || {
            ended = self.child.try_wait()?;
            Ok(ended.is_some())
        })
        .with_context(|| self.log_tail())?;
        self.running = false;
        ended.context("the process has not exited")
    }

    /// Restarts a killed or exited node with the same data and waits until it is ready.
    pub fn restart(&mut self) -> Result<()> {
        self.relaunch()?;
        self.wait_ready()
    }

    /// Like `restart`, without waiting.
    pub fn relaunch(&mut self) -> Result<()> {
        self.child = spawn(&self.settings, self.dir.path())?;
        self.running = true;
        Ok(())
    }

    /// Merges `overrides` into the configuration. Takes effect at the next start.
    pub fn configure(&mut self, overrides: &Value) -> Result<()> {
        merge_json(&mut self.settings.configuration, overrides);
        write_configuration(&self.settings, self.dir.path())
    }

    /// Moves the node to another host. Takes effect at the next start.
    pub fn move_to(&mut self, host: Host) {
        self.http.set_ip(host.address.into());
        self.dns.set_ip(host.address.into());
        self.settings.host = host;
    }

    /// Starts the agent on data that it is expected to reject. Returns its exit status and output.
    pub fn start_refused(&mut self) -> Result<(ExitStatus, String)> {
        self.child = spawn(&self.settings, self.dir.path())?;
        let status = self.wait_end()?;
        Ok((status, self.log()))
    }

    /// Switches to another binary. Takes effect at the next start.
    pub fn change_program(&mut self, program: Program) {
        self.settings.program = program;
    }

    /// Removes the wrapper command. Takes effect at the next start.
    pub fn remove_wrapper(&mut self) {
        self.settings.wrapper.clear();
    }

    /// Waits until the node is ready as its settings define it. Fails immediately if the process exits.
    pub fn wait_ready(&mut self) -> Result<()> {
        eventually("the node is ready", READY_LIMIT, || {
            if let Some(status) = self.child.try_wait()? {
                bail!("the process exited ({status}):\n{}", self.log());
            }
            let log = self.log();
            let (Some(http), Some(dns)) = (port_after(&log, "HTTP: "), port_after(&log, "DNS: ")) else {
                return Ok(false);
            };
            self.http.set_port(http);
            self.dns.set_port(dns);
            Ok(match self.settings.ready {
                Ready::Responding => self.responds(),
                Ready::Leads => self.leads(),
            })
        })
        .with_context(|| self.log_tail())
    }

    fn responds(&self) -> bool {
        let response = Request::new("GET", "/v1/agent/self").send_within(self.http, REQUEST_LIMIT);
        // With ACLs enabled, a 403 also shows that the agent is up.
        response.is_ok_and(|response| matches!(response.status, 200 | 403))
    }

    fn leads(&self) -> bool {
        let Ok(leader) = self.get("/v1/status/leader") else { return false };
        let Ok(checks) = self.get("/v1/health/node/scenario") else { return false };
        leader.status == 200 && leader.body.len() > 2 && checks.text().contains("serfHealth")
    }

    /// Returns the last lines of the log, for error messages.
    pub fn log_tail(&self) -> String {
        let log = self.log();
        let lines: Vec<_> = log.lines().collect();
        format!("log tail:\n{}", lines[lines.len().saturating_sub(30)..].join("\n"))
    }
}

impl Drop for TestNode {
    fn drop(&mut self) {
        end_program(&mut self.child);
    }
}

fn spawn(settings: &NodeSettings, dir: &Path) -> Result<Child> {
    write_configuration(settings, dir)?;
    let program = settings.program.path()?;
    let log = File::create(dir.join("log"))?;
    let mut command = host_command(settings)?;
    command.arg("agent").args(&settings.arguments).args(path_flags(settings, dir));
    let child = command.stdout(log.try_clone()?).stderr(log).spawn();
    child.with_context(|| format!("failed to start {}", program.display()))
}

/// Runs `init` or `join`. As the manual advises, it is repeated while a lost predecessor still holds the name.
fn run_setup(settings: &NodeSettings, dir: &Path, arguments: &str, invitation: Option<&str>) -> Result<()> {
    let name = settings.configuration["node_name"].as_str().context("the node has no name")?;
    let mut command = host_command(settings)?;
    command.args(arguments.split_whitespace()).args(path_flags(settings, dir)).arg("-no-start");
    command.args([format!("-node={name}"), format!("-advertise={}", settings.host.address)]);
    command.envs(invitation.map(|invitation| ("TRIBUNE_INVITATION", invitation)));
    eventually(&format!("the name for `{arguments}` on {name} is free"), NAME_LIMIT, || {
        let output = command.output()?;
        if output.status.success() {
            return Ok(true);
        }
        let error = String::from_utf8_lossy(&output.stderr);
        if !error.contains("is in use") {
            bail!("`{arguments}` failed on {name}: {error}");
        }
        std::thread::sleep(JOIN_PAUSE);
        Ok(false)
    })
}

/// Returns the command that runs the binary on the node's host.
fn host_command(settings: &NodeSettings) -> Result<Command> {
    let wrappers = settings.host.wrapper.iter().chain(&settings.wrapper).map(OsString::from);
    let words: Vec<_> = wrappers.chain([settings.program.path()?.into()]).collect();
    let (first, rest) = words.split_first().context("nothing to start")?;
    let mut command = Command::new(first);
    command.args(rest).stdin(Stdio::null());
    Ok(command)
}

/// Returns the flags that locate the node's data and configuration.
fn path_flags(settings: &NodeSettings, dir: &Path) -> [String; 2] {
    let configuration = if settings.is_enrolled {
        format!("-config-dir={}", dir.join(CONFIG_DIR).display())
    } else {
        format!("-config-file={}", dir.join("agent.json").display())
    };
    [format!("-data-dir={}", data_dir(settings, dir).display()), configuration]
}

fn data_dir(settings: &NodeSettings, dir: &Path) -> PathBuf {
    settings.data_dir.clone().unwrap_or_else(|| dir.join("data"))
}

fn write_configuration(settings: &NodeSettings, dir: &Path) -> Result<()> {
    let mut configuration = json!({
        "datacenter": "dc1", "node_name": "scenario",
        "bind_addr": settings.host.address, "client_addr": settings.host.address,
        "log_level": "INFO", "disable_update_check": true, "performance": {"raft_multiplier": 1},
        "ports": ports(&settings.program)?,
    });
    if !settings.host.address.is_loopback() && !settings.is_enrolled && !settings.program.is_consul() {
        configuration["unauthenticated_networks"] = json!([ALL_NETWORKS]);
    }
    merge_json(&mut configuration, &settings.configuration);
    // The name sorts after that of the generated file, so these settings override it.
    let parent = if settings.is_enrolled { dir.join(CONFIG_DIR) } else { dir.to_owned() };
    fs::write(parent.join("agent.json"), configuration.to_string())?;
    Ok(())
}

/// Tribune picks its own ports and reports them. Consul cannot, so it gets ports that are currently free.
fn ports(program: &Program) -> Result<Value> {
    if !program.is_consul() {
        let any = "auto";
        return Ok(
            json!({"http": any, "dns": any, "server": any, "serf_lan": any, "serf_wan": -1, "https": -1, "grpc": -1}),
        );
    }
    let free = (0..4).map(|_| free_port()).collect::<Result<Vec<_>>>()?;
    Ok(json!({
        "http": free[0], "dns": free[1], "server": free[2], "serf_lan": free[3],
        "serf_wan": -1, "https": -1, "grpc": -1, "grpc_tls": -1,
    }))
}

/// Merges objects recursively and replaces all other values.
pub fn merge_json(under: &mut Value, overrides: &Value) {
    match (under, overrides) {
        (Value::Object(under), Value::Object(overrides)) => {
            for (key, value) in overrides {
                merge_json(under.entry(key).or_insert(Value::Null), value);
            }
        }
        (under, overrides) => *under = overrides.clone(),
    }
}

/// Parses a port from the startup banner, such as `HTTP: 8500` or `DNS: 8600`.
fn port_after(log: &str, label: &str) -> Option<u16> {
    let rest = log.split_once(label)?.1;
    let digits: String = rest.chars().take_while(char::is_ascii_digit).collect();
    digits.parse().ok().filter(|port| *port != 0)
}
