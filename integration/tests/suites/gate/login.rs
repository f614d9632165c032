//! What `tribune login` remembers, and which commands use it. The suite `docs` has the tests with a real provider.

use std::fs;
use std::io::{BufRead as _, BufReader, Read as _};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStderr, Command, Stdio};

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use tribune_integration::agent::contains;
use tribune_integration::machine::{Machine, succeeded, tribune};
use tribune_integration::oidc_provider::MockProvider;
use tribune_integration::{Request, end_program, free_port};

/// Returns a command of a user who has this home directory, and no other variable.
pub(crate) fn command_of_user(home: &Path, arguments: &str) -> Command {
    let mut command = tribune(arguments);
    command.env_clear().env("HOME", home).current_dir(home);
    command
}

/// A `tribune login` that waits for the person.
pub(crate) struct PendingLogin {
    child: Child,
    errors: BufReader<ChildStderr>,
    /// What it has printed before the address.
    pub(crate) prompt: String,
    pub(crate) url: String,
}

impl PendingLogin {
    pub(crate) fn start(command: &mut Command) -> Self {
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let errors = BufReader::new(child.stderr.take().unwrap());
        let mut login = Self { child, errors, prompt: String::new(), url: String::new() };
        while !login.url.starts_with("    http") {
            login.prompt += &std::mem::take(&mut login.url);
            assert!(login.errors.read_line(&mut login.url).unwrap() > 0, "no address was printed: {}", login.prompt);
        }
        login.url = login.url.trim().to_owned();
        login
    }

    /// Waits for the command, and returns the rest of its output on one line.
    pub(crate) fn finish(mut self) -> Result<String> {
        let mut text = String::new();
        self.child.stdout.take().unwrap().chain(&mut self.errors).read_to_string(&mut text)?;
        ensure!(self.child.wait()?.success(), "{text}");
        Ok(text.split_whitespace().collect::<Vec<_>>().join(" "))
    }
}

impl Drop for PendingLogin {
    fn drop(&mut self) {
        end_program(&mut self.child);
    }
}

/// A user, and a server whose auth method `company` makes everyone an administrator.
struct Workstation {
    server: Machine,
    provider: MockProvider,
    callback: SocketAddr,
}

impl Workstation {
    fn start() -> Self {
        let callback = SocketAddr::from((Ipv4Addr::LOCALHOST, free_port().unwrap()));
        let server = Machine::new("server1").initialized();
        let user = Self { server, provider: MockProvider::start().unwrap(), callback };
        user.add_method("company");
        user.server.run("acl role create -name=ops -policy-name=global-management").unwrap();
        user.server.run("acl binding-rule create -method=company -bind-type=role -bind-name=ops").unwrap();
        user
    }

    fn add_method(&self, name: &str) {
        let method = self.provider.method(name, &[&format!("http://{}/oidc/callback", self.callback)]);
        self.server.operator().ok("PUT", "/v1/acl/auth-method", &method).unwrap();
    }

    fn command(&self, arguments: &str) -> Command {
        command_of_user(&self.server.path(""), arguments)
    }

    fn run(&self, arguments: &str) -> String {
        succeeded(self.command(arguments).output().unwrap()).unwrap()
    }

    fn fails(&self, arguments: &str, expected: &[&str]) {
        let output = self.command(arguments).output().unwrap();
        assert!(!output.status.success(), "{arguments}: {output:?}");
        contains(&String::from_utf8_lossy(&output.stderr), expected).unwrap();
    }

    /// Logs in as a browser would, after a response with the wrong state.
    fn log_in(&self, flags: &str) -> String {
        let arguments = format!("login -flow=browser -oidc-callback-listen-addr={} {flags}", self.callback);
        let login = PendingLogin::start(&mut self.command(&arguments));
        let redirect = self.provider.authorize(&login.url).unwrap();
        for (state, status) in [("other", 400), (&redirect.state, 200)] {
            let mut query = form_urlencoded::Serializer::new(String::new());
            let query = query.append_pair("state", state).append_pair("code", &redirect.code).finish();
            assert_eq!(
                Request::new("GET", &format!("/oidc/callback?{query}")).send(self.callback).unwrap().status,
                status
            );
        }
        login.finish().unwrap()
    }

    fn https_flags(&self) -> String {
        format!("-http-addr=https://{} -ca-file=config/ca.pem", self.server.https())
    }

    fn file(&self) -> PathBuf {
        self.server.path(".local/state/tribune/login.json")
    }

    fn remembered(&self, field: &str) -> String {
        let login: Value = serde_json::from_slice(&fs::read(self.file()).unwrap()).unwrap();
        login[field].as_str().unwrap().to_owned()
    }
}

#[test]
#[ignore = "starts many commands; run .ci/run"]
fn a_login_is_used_only_at_its_address_and_without_another_token() {
    let user = Workstation::start();
    contains(&user.log_in(&user.https_flags()), &["Logged in as: user1@example.com", "Roles: ops"]).unwrap();
    assert_eq!(fs::metadata(user.file()).unwrap().permissions().mode() & 0o777, 0o600);
    succeeded(user.command("kv put a 1").current_dir("/").output().unwrap()).unwrap();
    let own = format!("-http-addr=https://{}/", user.server.https());
    user.run(&format!("kv put {own} a 2"));

    let other = format!("-http-addr={}", user.server.http());
    user.fails(&format!("kv put {other} a 3"), &["Permission denied", "your login is only for https://"]);
    user.fails(&format!("logout {other}"), &["Your login is for https://"]);
    let anonymous = user.command(&format!("kv put {} a 4", user.https_flags())).env("TRIBUNE_LOGIN_FILE", "").output();
    contains(&String::from_utf8_lossy(&anonymous.unwrap().stderr), &["Permission denied"]).unwrap();
    user.fails(&format!("kv put {} -token=wrong a 5", user.https_flags()), &["ACL not found"]);
    assert_eq!(user.run("kv get a"), "2");

    assert!(!user.run("lock -shell=false job /usr/bin/env").contains(&user.remembered("secret")));
    user.fails("leave", &["where you have logged in"]);
    user.fails("maint -enable", &["where you have logged in"]);

    fs::set_permissions(user.file(), fs::Permissions::from_mode(0o644)).unwrap();
    user.fails("kv get a", &["other users have access", "run tribune login"]);
    user.fails("logout", &["Removed ", "remains valid"]);
    assert!(!user.file().exists());
}

#[test]
#[ignore = "starts many commands; run .ci/run"]
fn commands_report_a_revoked_login_and_logout_reports_a_remaining_token() {
    let mut user = Workstation::start();
    user.log_in(&user.https_flags());
    user.server.run(&format!("acl token delete -accessor-id={}", user.remembered("accessor"))).unwrap();
    for command in ["kv get a", "members", "catalog services", "status", "watch -type=nodes"] {
        user.fails(command, &["Your login as user1@example.com", "run tribune login"]);
    }

    user.log_in("");
    let token = user.server.with_token(&user.remembered("secret"));
    contains(&user.run("logout"), &["Logged out user1@example.com"]).unwrap();
    token.fails("GET", "/v1/acl/token/self", 403, "ACL not found").unwrap();
    user.fails(&format!("logout {}", user.https_flags()), &["not logged in"]);

    user.log_in(&user.https_flags());
    let accessor = user.remembered("accessor");
    user.server.kill();
    user.fails("logout", &["Forgot the login, but could not destroy its token", &accessor]);
    assert!(!user.file().exists());
}

#[test]
#[ignore = "starts many commands; run .ci/run"]
fn consuls_flags_leave_the_remembered_login_alone() {
    let user = Workstation::start();
    let agent = user.https_flags();
    user.log_in(&agent);
    let remembered = user.remembered("secret");
    user.add_method("partners");
    user.fails("login", &["Choose an auth method with -method", "company", "partners"]);
    user.fails(&format!("login {agent} -method=m -token-sink-file=sink"), &["Missing required '-bearer-token-file'"]);

    user.log_in(&format!("{agent} -type=oidc -method=company -token-sink-file=sink -meta=host=a"));
    let token = user.server.with_token(&fs::read_to_string(user.server.path("sink")).unwrap());
    assert_eq!(token.get("/v1/acl/token/self").unwrap().json().unwrap()["AuthMethod"], json!("company"));
    user.run(&format!("logout {agent} -token-file=sink"));
    token.fails("GET", "/v1/acl/token/self", 403, "ACL not found").unwrap();
    assert_eq!(user.remembered("secret"), remembered);
    user.run("kv put a 1");
}
