//! The manual's rolling deployment, on hosts that `init` and `join` have set up, under load through DNS and HAProxy.
//!
//! The application responds with 503 while it starts, so only Tribune's answers keep requests away from it. Its check
//! tolerates failures, so its last result is still `passing` when maintenance ends.

use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tribune_integration::machine::{Machine, OVERRIDES_FILE, SOCKET_FILE, succeeded};
use tribune_integration::step::{step, wait};
use tribune_integration::{Client, Program, Request, free_port};

use super::snippet::Snippet;

/// The restart returns at once, and the application is ready five seconds later.
const SYSTEMCTL: &str = "#!/bin/sh\nrm \"$READY\"\n(sleep 5; echo \"$VERSION\" >\"$READY.new\"; \
                         mv \"$READY.new\" \"$READY\") >/dev/null 2>&1 &\n";

/// A web server that responds with the content of a file, and with 503 while that is missing.
struct SlowApplication {
    address: SocketAddr,
    ready: PathBuf,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl SlowApplication {
    fn start(host: &Machine) -> Self {
        let listener = TcpListener::bind((host.address, 0)).unwrap();
        let address = listener.local_addr().unwrap();
        let ready = host.path("ready");
        fs::write(&ready, "old\n").unwrap();
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = stop.clone();
        let file = ready.clone();
        let thread = thread::spawn(move || {
            for mut stream in listener.incoming().flatten().take_while(|_| !stopped.load(Ordering::Relaxed)) {
                // HAProxy's own check sends nothing.
                let _ = stream.read(&mut [0; 4096]);
                let (status, body) = fs::read_to_string(&file).map_or((503, String::new()), |version| (200, version));
                let head = format!("HTTP/1.1 {status} -\r\nConnection: close\r\nContent-Length: {}", body.len());
                let _ = stream.write_all(format!("{head}\r\n\r\n{body}").as_bytes());
            }
        });
        Self { address, ready, stop, thread: Some(thread) }
    }
}

impl Drop for SlowApplication {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        let _ = TcpStream::connect(self.address);
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

#[test]
#[ignore = "needs a client; run .ci/suite docs"]
fn the_rolling_deployment_of_the_manual_fails_no_request() {
    let first = Machine::new("server1").initialized();
    let _servers = ["server2", "server3"].map(|name| Machine::new(name).joined(&first.invite("-server")));
    let remote = Machine::new("server4").federated(&first.invite("-datacenter=dc2"));
    let hosts = ["web1", "web2"].map(|name| Machine::new(name).joined(&first.invite("-client")));
    let proxy_host = Machine::new("proxy").joined(&first.invite("-client"));
    let token = step("a token", || first.run("acl token create -format=json -service-identity=web"));
    let token = serde_json::from_str::<Value>(&token).unwrap()["SecretID"].as_str().unwrap().to_owned();
    let applications = hosts.each_ref().map(|host| register(host, &token));
    wait("both are served", || ensure_two(proxy_host.agent().srv_records("web.service")?.len()));
    wait("dc2 knows the token", || remote.with_token(&token).run("health -datacenter=dc1 web").map(drop));
    let (_haproxy, frontend) = start_haproxy(&proxy_host);
    wait("HAProxy serves", || fetch(frontend).map(drop));

    let through_dns = || {
        let record = proxy_host.agent().srv_records("web.service")?.into_iter().next().context("no instance")?;
        let application = applications.iter().find(|it| it.address.port() == record.port).context("unknown port")?;
        fetch(application.address)
    };
    let script = Snippet::find("use/register-and-check-services.md", "-drain=").text().to_owned();
    let is_done = AtomicBool::new(false);
    let outcomes = thread::scope(|scope| {
        let loads = [
            scope.spawn(|| send_requests(&is_done, through_dns)),
            scope.spawn(|| send_requests(&is_done, || fetch(frontend))),
        ];
        let roll_out = || {
            let socket = format!("unix://{}", hosts[0].path(SOCKET_FILE).display());
            deploy(&script, &socket, "", &applications[0], "as root")?;
            deploy(&script, &hosts[1].http().to_string(), &token, &applications[1], "with a token")?;
            let from_afar = script.replace("-node=_agent ", "").replace("maint ", "maint AT ");
            let from_afar = from_afar.replace("health ", "health AT ").replace("AT", "-datacenter=dc1 -node=web1");
            deploy(&from_afar, &remote.http().to_string(), &token, &applications[0], "from dc2")
        };
        let rolled_out = roll_out();
        is_done.store(true, Ordering::Relaxed);
        step("the deployment", || rolled_out);
        loads.map(|load| load.join().unwrap())
    });

    for (outcomes, path) in outcomes.iter().zip(["DNS", "HAProxy"]) {
        let failures: Vec<_> = outcomes.iter().filter_map(|outcome| outcome.as_ref().err()).collect();
        assert!(failures.is_empty(), "{path}: {} of {} failed: {}", failures.len(), outcomes.len(), failures[0]);
        for version in ["old", "as root", "with a token"] {
            assert!(outcomes.iter().flatten().any(|seen| seen == version), "{path}: no response was {version:?}");
        }
    }
}

fn ensure_two(instances: usize) -> Result<()> {
    ensure!(instances == 2, "{instances} instances");
    Ok(())
}

fn register(host: &Machine, token: &str) -> SlowApplication {
    let application = SlowApplication::start(host);
    let check =
        json!({"HTTP": format!("http://{}/", application.address), "Interval": "2s", "FailuresBeforeCritical": 10});
    let service = json!({"ID": "web-1", "Name": "web", "Port": application.address.port(), "Check": check});
    wait("register", || host.with_token(token).ok("PUT", "/v1/agent/service/register", &service).map(drop));
    application
}

fn start_haproxy(host: &Machine) -> (Client, SocketAddr) {
    let frontend = SocketAddr::from(([127, 0, 0, 1], free_port().unwrap()));
    let overrides: Value = serde_json::from_str(&host.read(OVERRIDES_FILE)).unwrap();
    let dns = format!("{}:{}", host.address, overrides["ports"]["dns"]);
    let configuration = Snippet::find("integrations/haproxy.md", "frontend www");
    let file = host.path("haproxy.cfg");
    fs::write(&file, configuration.with(":8080", frontend).with("127.0.0.1:8600", dns).text()).unwrap();
    let arguments = ["-n", "200", "-f", file.to_str().unwrap()];
    (Client::start(&Client::find("haproxy").unwrap(), &arguments, &host.path("haproxy.log")).unwrap(), frontend)
}

/// Runs the script with a stand-in for `systemctl`. When it ends, the new version must be running.
fn deploy(script: &str, agent: &str, token: &str, application: &SlowApplication, version: &str) -> Result<()> {
    let programs = tempfile::tempdir()?;
    let systemctl = programs.path().join("systemctl");
    fs::write(&systemctl, SYSTEMCTL)?;
    fs::set_permissions(&systemctl, fs::Permissions::from_mode(0o755))?;
    std::os::unix::fs::symlink(Program::Tribune.path()?, programs.path().join("tribune"))?;

    let mut shell = Command::new("sh");
    shell.args(["-ec", script]).env("PATH", format!("{}:/usr/bin:/bin", programs.path().display()));
    shell.env("CONSUL_HTTP_ADDR", agent).env("CONSUL_HTTP_TOKEN", token);
    let output = succeeded(shell.env("READY", &application.ready).env("VERSION", version).output()?)?;
    ensure!(fetch(application.address).is_ok_and(|seen| seen == version), "{version}: returned early: {output}");
    Ok(())
}

fn send_requests(is_done: &AtomicBool, send: impl Fn() -> Result<String>) -> Vec<Result<String>> {
    let mut outcomes = Vec::new();
    while !is_done.load(Ordering::Relaxed) {
        outcomes.push(send());
        thread::sleep(Duration::from_millis(5));
    }
    outcomes
}

fn fetch(address: SocketAddr) -> Result<String> {
    let response = Request::new("GET", "/").send(address)?;
    ensure!(response.status == 200, "{address} responded with {}", response.status);
    Ok(response.text().trim().to_owned())
}
