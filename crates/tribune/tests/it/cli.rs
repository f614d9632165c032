//! Runs the real binary's commands against an in-process node.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::time::{Duration, Instant};

use tokio::runtime::Runtime;
use tribune_agent::Daemon;
use tribune_agent::config::settings::Settings;
use tribune_agent::config::{ConfigSource, ConfigSources};
use tribune_agent::logging::LogHandle;
use tribune_net::ca::{self, CaRequest, CertificateHolder, CertificateRequest};

/// Timeout for fast operations on a busy machine.
const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// A development node on ports of the system's choice.
pub(crate) struct Node {
    runtime: Runtime,
    daemon: Option<Daemon>,
    address: String,
}

/// The output of a command.
#[derive(Debug)]
pub(crate) struct CliOutput {
    pub(crate) code: i32,
    pub(crate) out: String,
    pub(crate) err: String,
}

impl Node {
    fn start() -> Self {
        Self::start_with("")
    }

    pub(crate) fn start_with(more: &str) -> Self {
        let fragment = r#"node_name = "alpha"  ports { http = "auto"  dns = "auto"  server = "auto"  serf_lan = "auto"  serf_wan = "auto" }"#;
        let files = vec![ConfigSource::Fragment(format!("{fragment} {more}"))];
        let sources = ConfigSources { files, is_dev: true, ..ConfigSources::default() };
        let (settings, _) = Settings::read(&sources).unwrap();
        let runtime = Runtime::new().unwrap();
        let requests = runtime.handle().clone();
        let log = LogHandle::silent("info".parse().unwrap());
        let daemon = runtime.block_on(Daemon::start(settings, log, Some(sources), requests)).unwrap();
        let address = daemon.http_addresses[0].to_string();
        let node = Self { runtime, daemon: Some(daemon), address };
        // The leader adds it after the node itself.
        node.until("catalog services", |output| output.out.contains("consul"));
        node
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_tribune"));
        command.args(line.split(' ')).env("CONSUL_HTTP_ADDR", &self.address).env_remove("CONSUL_HTTP_TOKEN");
        command
    }

    pub(crate) fn run(&self, line: &str) -> CliOutput {
        CliOutput::from(self.command(line).output().unwrap())
    }

    /// Sends a request for which there is no command, and returns the body of the response.
    pub(crate) fn send(&self, method: &str, path: &str, body: &str) -> String {
        let mut stream = TcpStream::connect(&self.address).unwrap();
        let head = format!("{method} {path} HTTP/1.0\r\nHost: localhost\r\nContent-Length: {}", body.len());
        stream.write_all(format!("{head}\r\n\r\n{body}").as_bytes()).unwrap();
        let response = std::io::read_to_string(stream).unwrap();
        assert_eq!(response.split(' ').nth(1), Some("200"), "{path}: {response}");
        response.split_once("\r\n\r\n").unwrap().1.to_owned()
    }

    /// Repeats the command until its output satisfies `awaited`.
    pub(crate) fn until(&self, line: &str, awaited: impl Fn(&CliOutput) -> bool) -> CliOutput {
        let started = Instant::now();
        loop {
            let output = self.run(line);
            if awaited(&output) {
                return output;
            }
            assert!(started.elapsed() < TEST_TIMEOUT, "{line}: {output:?}");
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    pub(crate) fn check(&self, line: &str, code: i32, out: &str, err: &str) {
        let output = self.run(line);
        assert_eq!((output.code, output.out.as_str()), (code, out), "{line}: {output:?}");
        assert!(output.err.starts_with(err) && output.err.is_empty() == err.is_empty(), "{line}: {output:?}");
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if let Some(daemon) = self.daemon.take() {
            self.runtime.block_on(daemon.stop(false));
        }
    }
}

impl From<Output> for CliOutput {
    fn from(output: Output) -> Self {
        Self {
            code: output.status.code().unwrap(),
            out: String::from_utf8(output.stdout).unwrap(),
            err: String::from_utf8(output.stderr).unwrap(),
        }
    }
}

pub(crate) fn write(dir: &Path, name: &str, text: &str) -> String {
    let file = dir.join(name);
    std::fs::write(&file, text).unwrap();
    file.display().to_string()
}

#[test]
fn read_commands_match_consuls_output() {
    let node = Node::start();
    let members = node.run("members");
    // Columns are as wide as the port that the system chose.
    let words: Vec<&str> = members.out.split_whitespace().collect();
    assert_eq!(
        words[..10].join(" "),
        "Node Address Status Type Build Protocol DC Partition Segment alpha",
        "{members:?}"
    );
    assert!(words[10].starts_with("127.0.0.1:"), "{members:?}");
    node.check("members -status=left", 2, "", "");
    node.check("members -status=(", 1, "", "Failed to compile status regexp");
    node.check("catalog datacenters", 0, "dc1\n", "");
    node.check("catalog services -tags", 0, "consul\n", "");
    node.check("catalog nodes -service=none", 0, "", "No nodes match the given query");
    node.check("catalog services -node=none", 0, "", "No services match the given query");
    node.check("catalog nodes -filter=bad==", 1, "", "Error listing nodes: Unexpected response code: ");
    let nodes = node.run("catalog nodes -stale");
    assert!(nodes.out.starts_with("Node   ID        Address    DC\nalpha  "), "{nodes:?}");
    let info = node.run("info");
    assert!(info.out.starts_with("agent:\n\tcheck_monitors = 0\n"), "{info:?}");
    node.check("reload", 0, "Configuration reload triggered\n", "");
}

#[test]
fn snapshot_save_writes_only_to_its_destination() {
    let node = Node::start();
    let dir = tempfile::tempdir().unwrap();
    let at = |name: &str| dir.path().join(name).display().to_string();
    let output = node.command("snapshot save -").output().unwrap();
    assert!(output.status.success() && output.stderr.starts_with(b"Saved and verified snapshot to index "));
    std::fs::write(at("saved"), &output.stdout).unwrap();
    assert!(node.run(&format!("snapshot inspect {}", at("saved"))).out.contains("Index"));

    nix::unistd::mkfifo(dir.path().join("pipe").as_path(), nix::sys::stat::Mode::S_IRWXU).unwrap();
    let saving = node.command(&format!("snapshot save {}", at("pipe"))).stderr(Stdio::piped()).spawn().unwrap();
    assert!(!std::fs::read(at("pipe")).unwrap().is_empty());
    assert!(saving.wait_with_output().unwrap().status.success());
    let kind = std::fs::symlink_metadata(at("pipe")).unwrap().file_type();
    assert!(std::os::unix::fs::FileTypeExt::is_fifo(&kind), "the pipe was replaced");

    std::os::unix::fs::symlink(at("saved"), at("link")).unwrap();
    assert_eq!(node.run(&format!("snapshot save {}", at("link"))).code, 0);
    assert!(std::fs::symlink_metadata(at("link")).unwrap().is_symlink(), "the link was replaced");
    assert_eq!(node.run(&format!("snapshot restore {}", at("link"))).out, "Restored snapshot\n");
}

#[test]
fn status_reports_cluster_health() {
    let node = Node::start();
    let healthy = node.run("status -wait=1m");
    assert!(healthy.out.starts_with("dc1: healthy at ") && healthy.out.contains("alpha"), "{healthy:?}");
    let federation = node.run("federation");
    assert!(federation.code == 0 && federation.out.contains("\ndc1         local"), "{federation:?}");
    assert!(node.run("federation -format=json").out.contains("\"State\": \"local\""));
    // Flags in front of the subcommand would otherwise be ignored, and the request sent to another agent.
    assert!(node.run("federation -token=x remove dc2").err.contains("error:"));
    let forced = node.run("force-leave alpha");
    assert!(forced.code == 1 && forced.err.contains("alpha is alive, so force-leave has no effect"), "{forced:?}");
    node.check("services register -name=web", 0, "Registered service: web\n", "Registered on node alpha.\n");
    node.check("maint -enable -service=web -reason=disk", 0, "Service maintenance is now enabled for \"web\"\n", "");
    let planned = node.until("status", |output| output.out.contains("In maintenance"));
    assert!(planned.code == 0 && planned.out.ends_with("  disk\n"), "{planned:?}");
    let check = r#"{"Name": "port", "TCP": "127.0.0.1:1", "Interval": "1s"}"#;
    node.send("PUT", "/v1/agent/service/register", &format!(r#"{{"Name": "db", "Check": {check}}}"#));
    node.until("status", |output| output.out.contains("\n    connection refused (127.0.0.1:1)\n"));
    let unhealthy =
        node.until("status", |output| output.out.contains("since ") && !output.out.contains("start unknown"));
    assert_eq!(unhealthy.code, 0, "a failing application is no fault of the registry: {unhealthy:?}");
    assert!(unhealthy.out.contains("! Warning: 1 check is critical, see below."), "{unhealthy:?}");
    assert!(unhealthy.out.contains("! db: port on alpha"), "{unhealthy:?}");
    let group = r#"{"Kind": "sameness-group", "Name": "eu", "Members": [{"Peer": "typo"}]}"#;
    node.send("PUT", "/v1/config", group);
    let json = node.run("status -format=json -wait=1s");
    assert!(json.out.contains("only unknown datacenters, so it cannot fail over: eu"), "{json:?}");
    assert!(json.code == 2 && json.out.starts_with("{\"Healthy\":false,"), "{json:?}");
    let mut watch = node.command("status -watch").stdin(Stdio::null()).stdout(Stdio::piped()).spawn().unwrap();
    let mut first = String::new();
    std::io::BufRead::read_line(&mut std::io::BufReader::new(watch.stdout.take().unwrap()), &mut first).unwrap();
    assert!(first.starts_with("dc1: 1 problem at "), "{first}");
    nix::sys::signal::kill(
        nix::unistd::Pid::from_raw(watch.id().try_into().unwrap()),
        nix::sys::signal::Signal::SIGTERM,
    )
    .unwrap();
    assert!(watch.wait().unwrap().success());
}

#[test]
fn status_watch_separates_reports_with_a_blank_line() {
    let node = Node::start();
    let mut watch = node.command("status -watch").stdin(Stdio::null()).stdout(Stdio::piped()).spawn().unwrap();
    let lines = std::io::BufReader::new(watch.stdout.take().unwrap());
    let lines: Vec<String> = std::io::BufRead::lines(lines)
        .map_while(Result::ok)
        .scan(0, |reports, line| {
            *reports += i32::from(line.starts_with("dc1: "));
            (*reports < 2).then_some(line)
        })
        .collect();
    assert_eq!(lines.last().unwrap(), "", "{lines:?}");
    assert!(wait(&mut watch).success());
}

/// `| head` terminates even when the agent has no more output.
#[test]
fn streaming_commands_exit_when_stdout_closes() {
    let node = Node::start();
    for line in ["status -watch", "status -watch -format=json", "monitor"] {
        let mut endless = node.command(line).stdin(Stdio::null()).stdout(Stdio::piped()).spawn().unwrap();
        drop(endless.stdout.take());
        assert!(wait(&mut endless).success(), "{line}");
    }
}

/// Waits for the end of a program that was left alone.
fn wait(program: &mut Child) -> ExitStatus {
    let started = Instant::now();
    loop {
        if let Some(status) = program.try_wait().unwrap() {
            return status;
        }
        if started.elapsed() > TEST_TIMEOUT {
            program.kill().unwrap();
        }
        std::thread::sleep(Duration::from_millis(20));
    }
}

#[test]
fn failed_join_reports_the_address_once() {
    let node = Node::start();
    let free = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let output = node.run(&format!("join {free}"));
    assert!(output.err.contains(&format!("(Failed to join {free}: Connection refused")), "{output:?}");
}

#[test]
fn wan_join_detects_a_consul_server() {
    let dir = tempfile::tempdir().unwrap();
    let ca = ca::create_ca(&CaRequest::default()).unwrap();
    let dc1 = tribune_core::DatacenterName::new("dc1").unwrap();
    let own = ca::issue_certificate(&ca, &CertificateRequest::new(CertificateHolder::Server, dc1, "consul"));
    let own = own.unwrap();
    let files = [("ca_file", &ca.certificate), ("cert_file", &own.certificate), ("key_file", &own.key)];
    let keys = files.map(|(key, text)| format!("{key} = {:?}", write(dir.path(), key, text)));
    let node = Node::start_with(&keys.join(" "));

    // The fake server responds to Consul's ping and closes any other connection.
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let mut request = [0; 2];
            if stream.read_exact(&mut request).is_ok() && request == [0, 0x82] {
                let _ = stream.write_all(&[2]);
            }
        }
    });
    let output = node.run(&format!("join -wan {address}"));
    assert!(output.err.contains(&format!("(Failed to join {address}: the peer is a Consul agent")), "{output:?}");
}

#[test]
fn keyring_error_names_the_rejecting_member() {
    let node = Node::start_with("encrypt = \"AQEBAQEBAQEBAQEBAQEBAQ==\"");
    let install = || node.run(&format!("keyring -install={}", node.run("keygen").out.trim()));
    let taken = (0..16).take_while(|_| install().code == 0).count();
    assert_eq!(taken, 15, "a keyring has room for 16 keys");
    let output = install();
    assert_eq!(output.code, 1, "{output:?}");
    for part in ["1/1 nodes reported failure", "alpha: the keyring holds 16 keys already"] {
        assert!(output.err.contains(part), "{output:?}");
    }
}

#[test]
fn service_event_is_not_delivered_to_later_registrations() {
    let node = Node::start();
    let fire = |words: &str| assert_eq!(node.run(&format!("event {words}")).code, 0, "{words}");
    // Once a later event has arrived, the earlier ones have been processed.
    let arrived = |name: &str| node.until("watch -type=event", |output| output.out.contains(name)).out;
    fire("-name=deploy -service=web");
    fire("-name=first");
    arrived("first");
    assert_eq!(node.run("services register -name=web").code, 0);
    fire("-name=second");
    let list = arrived("second");
    assert!(!list.contains("deploy"), "{list}");
    fire("-name=deploy -service=web");
    arrived("deploy");
}

#[test]
fn services_are_registered_and_deregistered_by_files_and_flags() {
    let node = Node::start();
    let dir = tempfile::tempdir().unwrap();
    let json = write(dir.path(), "web.json", r#"{"service": {"name": "web", "id": "w1", "tags": ["b", "a"]}}"#);
    let hcl = write(dir.path(), "two.hcl", "services { name = \"x1\" }\nservices { name = \"x2\" }\n");
    node.check(
        &format!("services register {json} {hcl}"),
        0,
        "\
Registered service: web\nRegistered service: x1\nRegistered service: x2\n",
        "Registered on node alpha.\n",
    );
    node.check(
        "services register -name=api -port 80 -tag=t -meta=k=v",
        0,
        "Registered service: api\n",
        "Registered on node alpha.\n",
    );
    let all = "api         t\nconsul      \nweb         a,b\nx1          \nx2\n";
    node.until("catalog services -tags", |output| output.out == all);
    node.check(&format!("services deregister {json}"), 0, "Deregistered service: w1\n", "");
    node.check("services deregister -id=api", 0, "Deregistered service: api\n", "");
    node.until("catalog services", |output| output.out == "consul\nx1\nx2\n");
    node.check("services register", 1, "", "Service registration requires at least one argument or flags.");
    node.check(&format!("services register -name=a {hcl}"), 1, "", "Service registration requires arguments or -id");
    node.check("services register nofile.json", 1, "", "Error: config: Open failed on nofile.json");
    let refused = node.run("services register -port=1");
    assert!(refused.err.contains("400 (Missing service name)"), "{refused:?}");
}

#[test]
fn maintenance_is_switched_and_shown() {
    let node = Node::start();
    node.check("services register -name=web", 0, "Registered service: web\n", "Registered on node alpha.\n");
    node.check("maint", 0, "", "");
    node.check("maint -enable -reason=disk", 0, "Node maintenance is now enabled\n", "");
    node.check("maint -enable -service=web -reason=new", 0, "Service maintenance is now enabled for \"web\"\n", "");
    node.check(
        "maint",
        0,
        "\
Node:\n  Name:   alpha\n  Reason: disk\n\nService:\n  ID:     web\n  Reason: new\n\n",
        "",
    );
    node.check("maint -disable", 0, "Node maintenance is now disabled\n", "");
    node.check("maint -disable -service=web", 0, "Service maintenance is now disabled for \"web\"\n", "");
    node.check("maint", 0, "", "");
    let enabled = "Service maintenance is now enabled for \"web\" on node \"alpha\"\n";
    node.check("maint -enable -node=alpha -service=web -datacenter=dc1 -reason=far", 0, enabled, "");
    node.check("maint", 0, "Service:\n  ID:     web\n  Reason: far\n\n", "");
    node.check("maint -disable -node=alpha", 0, "Node maintenance is now disabled for \"alpha\"\n", "");
    node.check("maint -enable -datacenter=dc2", 1, "", "Datacenter may only be provided with -node");
    let unknown = node.run("maint -enable -service=none");
    assert!(unknown.err.starts_with("Error enabling service maintenance: Unexpected response code: 404"));
    node.check("maint -enable -disable", 1, "", "Only one of -enable or -disable may be provided");
}

#[test]
fn watch_prints_once_or_runs_a_handler_on_each_change() {
    let node = Node::start();
    node.check("watch -type=services", 0, "{\n    \"consul\": []\n}\n", "");
    node.check("watch -type=service", 1, "", "Must specify a single service to watch");
    node.check("watch -type=event -name=a", 0, "[]\n", "");
    node.check("watch -type=services -shell=false false", 1, "", "Error executing handler: exit status 1");

    let dir = tempfile::tempdir().unwrap();
    let seen = dir.path().join("seen");
    let script = format!("(echo $CONSUL_INDEX; cat) >> {}", seen.display());
    let mut watch =
        node.command("watch -type=services sh -c").arg(format!("'{script}'")).stdout(Stdio::null()).spawn().unwrap();
    let lines = |count: usize| {
        let started = Instant::now();
        loop {
            let text = std::fs::read_to_string(&seen).unwrap_or_default();
            if text.lines().count() >= count {
                return text;
            }
            assert!(started.elapsed() < TEST_TIMEOUT, "{text:?}");
            std::thread::sleep(Duration::from_millis(50));
        }
    };
    assert!(lines(2).ends_with("{\"consul\":[]}\n"));
    node.check("services register -name=web", 0, "Registered service: web\n", "Registered on node alpha.\n");
    let text = lines(4);
    watch.kill().unwrap();
    watch.wait().unwrap();
    assert!(text.ends_with("{\"consul\":[],\"web\":[]}\n"), "{text:?}");
    let indexes: Vec<u64> = text.lines().filter_map(|line| line.parse().ok()).collect();
    assert!(indexes.len() == 2 && indexes[0] < indexes[1], "{indexes:?}");
}

#[test]
fn leave_waits_for_shutdown_and_later_commands_fail() {
    let mut node = Node::start();
    let address = node.address.clone();
    node.check("monitor -log-level=foo", 1, "", "Error starting monitor: Unexpected response code: 400");
    let mut daemon = node.daemon.take().unwrap();
    let (leave_sender, leave_requested) = tokio::sync::oneshot::channel();
    let (allow, allowed) = tokio::sync::oneshot::channel();
    let leaving = node.runtime.spawn(async move {
        daemon.wait_for_exit().await;
        leave_sender.send(()).unwrap();
        allowed.await.unwrap();
        daemon.stop(true).await;
    });
    let mut leave = node.command("leave").stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    node.runtime.block_on(leave_requested).unwrap();
    assert!(node.run("members").out.contains("alive"));
    assert!(leave.try_wait().unwrap().is_none(), "the command returned before the agent had left");
    allow.send(()).unwrap();
    let output = CliOutput::from(leave.wait_with_output().unwrap());
    assert_eq!((output.code, output.out.as_str()), (0, "Graceful leave complete\n"), "{output:?}");
    // It has left by then, so nothing is waited for before the next command.
    let output = CliOutput::from(
        Command::new(env!("CARGO_BIN_EXE_tribune")).args(["members", "-http-addr", &address]).output().unwrap(),
    );
    assert_eq!(output.code, 1);
    assert!(
        output
            .err
            .starts_with(&format!("Error retrieving members: cannot connect to http://{address}: connection refused")),
        "{output:?}"
    );
    node.runtime.block_on(leaving).unwrap();
}

#[test]
fn offline_commands_work_without_an_agent() {
    let run = |line: &str| {
        CliOutput::from(Command::new(env!("CARGO_BIN_EXE_tribune")).args(line.split(' ')).output().unwrap())
    };
    let key = run("keygen");
    assert_eq!((key.code, key.out.len()), (0, 45), "32 bytes in base64 and a line feed: {key:?}");
    assert_ne!(key.out, run("keygen").out);
    assert_eq!(run("-v").out, run("version").out);
    assert!(run("version -format=json").out.contains(r#""Version": "1.21.4""#));
    for (shell, flag) in [("bash", " -detailed "), ("zsh", "-detailed"), ("fish", " -o detailed ")] {
        let script = run(&format!("completion {shell}"));
        assert!(script.code == 0 && script.out.contains("datacenters"), "{shell}: {}", script.err);
        assert!(script.out.contains(flag) && !script.out.contains("--detailed"), "{shell}: {}", script.out);
    }
    for line in ["--help members", "members -h", "help members"] {
        let help = run(line);
        assert!(help.code == 0 && help.out.contains("Usage: tribune members "), "{line}: {help:?}");
    }
    assert!(run("help").out.contains("\n  members "));
    let wrong = run("lock -bogus x/y touch-nothing");
    assert_eq!((wrong.code, wrong.out.as_str()), (1, ""), "{wrong:?}");
    assert!(wrong.err.starts_with("flag provided but not defined: -bogus\n"), "{wrong:?}");
    assert!(run("man").out.contains(".TH"));
    let unknown = run("connect proxy");
    assert_eq!((unknown.code, unknown.out.as_str()), (127, ""));
    assert!(unknown.err.contains("not supported in this version") && unknown.err.contains("\n    members "));
    assert_eq!(run("members -bogus").code, 1);
    assert_eq!(run("catalog").code, 1);
}

#[test]
fn kv_commands_put_get_export_import_and_delete() {
    let node = Node::start();
    let dir = tempfile::tempdir().unwrap();
    node.check("kv put app/a 1", 0, "Success! Data written to: app/a\n", "");
    node.check("kv put offset -1", 0, "Success! Data written to: offset\n", "");
    node.check("kv get offset", 0, "-1\n", "");
    let exists = "Error! Did not write to offset: CAS performed with index=0 and key already exists.";
    node.check("kv put -cas offset 2", 1, "", exists);
    node.check("kv put -flags=7 app/b/c x", 0, "Success! Data written to: app/b/c\n", "");
    node.check("kv get app/a", 0, "1\n", "");
    node.check("kv get /app/a", 0, "1\n", "");
    node.check("kv get none", 1, "", "Error! No key exists at: none");
    node.check("kv get -keys app/", 0, "app/a\napp/b/\n", "");
    node.check("kv get -recurse -base64 app/", 0, "app/a:MQ==\napp/b/c:eA==\n", "");
    let detailed = node.run("kv get -detailed app/b/c");
    assert!(detailed.out.contains("\nFlags            7\n"), "{detailed:?}");
    node.check("kv put -cas -modify-index=1 app/a 2", 1, "", "Error! Did not write to app/a: CAS failed");
    node.check("kv put -acquire app/a 2", 1, "", "Error! Missing -session");
    let exported = node.run("kv export app/");
    assert!(exported.out.contains("\n\t\t\"flags\": 7,\n\t\t\"value\": \"eA==\"\n"), "{exported:?}");
    let file = write(dir.path(), "keys.json", &exported.out);
    node.check("kv delete -recurse app/", 0, "Success! Deleted keys with prefix: app/\n", "");
    node.check(&format!("kv import -prefix=copy/ @{file}"), 0, "Imported: copy/app/a\nImported: copy/app/b/c\n", "");
    node.check("kv delete copy/app/a", 0, "Success! Deleted key: copy/app/a\n", "");
    let watched = node.run("watch -type=key -key=copy/app/b/c");
    assert!(watched.out.starts_with("{\n    \"Key\": \"copy/app/b/c\",\n"), "{watched:?}");
    node.check("watch -type=keyprefix -prefix=none", 0, "null\n", "");
}

#[test]
fn a_program_runs_while_the_lock_is_held() {
    let node = Node::start();
    let dir = tempfile::tempdir().unwrap();
    let log = dir.path().join("log");
    let script = write(
        dir.path(),
        "work.sh",
        &format!("echo begin >> {0}; sleep 0.2; test $CONSUL_LOCK_HELD && echo end >> {0}", log.display()),
    );
    node.check("lock p", 1, "", "Key prefix and child command must be specified");
    node.check("lock -n=0 p true", 1, "", "Lock holder limit must be positive");
    node.check("lock -child-exit-code p false", 2, "", "");
    node.check("lock p false", 0, "", "");
    let together: Vec<_> = (0..3).map(|_| node.command(&format!("lock p sh {script}")).spawn().unwrap()).collect();
    for mut one in together {
        assert!(one.wait().unwrap().success());
    }
    assert_eq!(std::fs::read_to_string(&log).unwrap(), "begin\nend\n".repeat(3));
    node.check("kv get -keys -separator= p", 0, "", "");

    // Two at once; the third waits for longer than it is given.
    let hold = || node.command("lock -n=2 s sleep 1000").spawn().unwrap();
    let mut holders = [hold(), hold()];
    node.until("kv get s/.lock", |output| output.out.matches("true").count() == 2);
    let refused = node.run("lock -n=2 -timeout=300ms s true");
    assert!(refused.err.contains("timeout during lock acquisition"), "{refused:?}");
    let conflict = node.run("lock -n=3 s true");
    assert!(conflict.err.contains("semaphore limit conflict (lock: 2, local: 3)"), "{conflict:?}");

    // A session that ends takes the lock from its holder, whose program is stopped.
    destroy_contenders(&node, "s/");
    for holder in &mut holders {
        assert!(!holder.wait().unwrap().success(), "a lock that was lost cannot be let go");
    }

    // Of a holder that was killed nothing stays once its session has ended.
    let mut killed = node.command("lock -n=2 t sleep 20").spawn().unwrap();
    node.until("kv get t/.lock", |output| output.out.contains("true"));
    killed.kill().unwrap();
    killed.wait().unwrap();
    destroy_contenders(&node, "t/");
    node.until("kv get -keys -separator= t/", |output| output.out == "t/.lock\n");
}

/// Ends the sessions of all that hold a semaphore or wait for it.
fn destroy_contenders(node: &Node, prefix: &str) {
    for line in node.run(&format!("kv get -recurse {prefix}")).out.lines() {
        let session = line.strip_prefix(prefix).and_then(|rest| rest.split(':').next()).unwrap().to_owned();
        if session != ".lock" {
            node.runtime.block_on(destroy(&node.address, &session));
        }
    }
}

async fn destroy(address: &str, session: &str) {
    let addresses = vec![address.parse().unwrap()];
    let client = tribune_client::Client::new(tribune_client::Config { addresses, ..Default::default() });
    client.unwrap().destroy_session(session).await.unwrap();
}

#[test]
fn empty_variables_and_flags_count_as_unset() {
    let node = Node::start();
    let mut command = node.command("catalog datacenters");
    for name in [
        "HTTP_TOKEN",
        "HTTP_TOKEN_FILE",
        "HTTP_AUTH",
        "HTTP_SSL",
        "HTTP_SSL_VERIFY",
        "CACERT",
        "CAPATH",
        "CLIENT_CERT",
        "CLIENT_KEY",
        "TLS_SERVER_NAME",
        "NAMESPACE",
    ] {
        command.env(format!("CONSUL_{name}"), "");
    }
    let output = CliOutput::from(command.output().unwrap());
    assert_eq!((output.code, output.out.as_str()), (0, "dc1\n"), "{output:?}");
    // Behind these flags the variables still count, of which one names the node.
    node.check("catalog datacenters -http-addr= -token= -token-file= -ca-file= -client-cert=", 0, "dc1\n", "");
}

#[test]
fn usage_errors_have_specific_exit_codes() {
    let code = |words: &[&str]| {
        let output = CliOutput::from(Command::new(env!("CARGO_BIN_EXE_tribune")).args(words).output().unwrap());
        assert!(!output.err.is_empty() && output.out.is_empty(), "{output:?}");
        output.code
    };
    // The exit code keeps a service manager from restarting a misconfigured agent.
    assert_eq!([code(&["agent", "-bogus"]), code(&["agent", "word"]), code(&["agent", "-dns-port=x"])], [78; 3]);
    assert_eq!((code(&["members", "-bogus"]), code(&[]), code(&["bogus"])), (1, 127, 127));
}
