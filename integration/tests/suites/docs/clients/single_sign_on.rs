//! Single sign-on with a real provider and a real browser: the web UI, and both flows of `tribune login`.
//!
//! The provider is on `localhost` and each agent on its own address, so the browser treats them as different sites.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};
use tempfile::TempDir;
use tribune_integration::agent::contains;
use tribune_integration::machine::{Machine, succeeded};
use tribune_integration::{Browser, Client, eventually, free_port};

use crate::gate::login::{PendingLogin, command_of_user};

const LIMIT: Duration = Duration::from_secs(60);

/// A primary datacenter whose auth method `company` makes the provider's group `platform` administrators.
struct Company {
    browser: Browser,
    provider: Option<Client>,
    server: Machine,
    issuer: String,
    redirects: Vec<String>,
    /// The flag with which `tribune login` listens on a listed address.
    listen_flag: String,
    dir: TempDir,
}

impl Company {
    /// Lists the web UI of `others` too.
    fn start(client_id: &str, others: &[&Machine]) -> Self {
        let dir = TempDir::new().unwrap();
        let server = Machine::new("server1").initialized();
        let listen = format!("localhost:{}", free_port().unwrap());
        let hosts = [&server].into_iter().chain(others.iter().copied());
        let mut redirects: Vec<_> = hosts.map(|host| page(host, "oidc/callback")).collect();
        redirects.push(format!("http://{listen}/oidc/callback"));
        let mut company = Self {
            browser: Browser::start(dir.path()).unwrap(),
            provider: None,
            server,
            issuer: format!("https://localhost:{}", free_port().unwrap()),
            redirects,
            listen_flag: format!("-oidc-callback-listen-addr={listen}"),
            dir,
        };
        // A narrow screen hides the person's name in a menu.
        company.browser.set_viewport(1400, false).unwrap();
        company.start_provider();

        let config = json!({
            "OIDCDiscoveryURL": company.issuer, "OIDCClientID": client_id, "OIDCClientSecret": "example-secret",
            "OIDCDiscoveryCACert": fs::read_to_string(company.path("provider-ca.pem")).unwrap(),
            "OIDCScopes": ["email", "groups"], "ListClaimMappings": {"groups": "groups"},
            "AllowedRedirectURIs": company.redirects,
        });
        let method = json!({"Name": "company", "Type": "oidc", "DisplayName": "<Example> Corp", "Config": config});
        let role = json!({"Name": "platform", "Policies": [{"Name": "global-management"}]});
        let selector = "platform in list.groups";
        let rule = json!({"AuthMethod": "company", "BindType": "role", "BindName": "platform", "Selector": selector});
        for (kind, body) in [("auth-method", method), ("role", role), ("binding-rule", rule)] {
            company.server.operator().ok("PUT", &format!("/v1/acl/{kind}"), &body).unwrap();
        }
        company
    }

    /// Starts the provider with a new signing key and without sessions.
    fn start_provider(&mut self) {
        let installed = std::env::var_os("TRIBUNE_TEST_OIDC_PROVIDER").expect("run .ci/suite docs, which installs it");
        let mut arguments = vec![self.dir.path().to_str().unwrap(), &self.issuer];
        arguments.extend(self.redirects.iter().map(String::as_str));
        let log = self.path("provider.log");
        self.provider = Some(Client::start(&Path::new(&installed).join("run"), &arguments, &log).unwrap());
        eventually("the provider listens", LIMIT, || Ok(fs::read_to_string(&log)?.contains("ready"))).unwrap();
    }

    fn path(&self, file: &str) -> PathBuf {
        self.dir.path().join(file)
    }

    fn command(&self, arguments: &str) -> Command {
        command_of_user(self.dir.path(), arguments)
    }

    /// Returns `tribune login` for the HTTPS port of a host.
    fn login(&self, host: &Machine) -> Command {
        let ca = host.path("config/ca.pem");
        self.command(&format!(
            "login -http-addr=https://{} -ca-file={} {}",
            host.https(),
            ca.display(),
            self.listen_flag
        ))
    }

    fn click(&self, label: &str) {
        self.browser.click(label).unwrap();
    }

    fn sees(&self, selector: &str, text: &str) -> String {
        self.browser.wait_for_text(selector, text).unwrap()
    }

    fn go_to_provider(&self, host: &Machine) {
        self.browser.open(&page(host, "login")).unwrap();
        self.click("Log in with <Example> Corp");
    }

    /// Fills in the provider's pages.
    fn sign_in_as(&self, account: &str) {
        self.browser.fill("login", account).unwrap();
        self.browser.fill("password", "any\u{e007}").unwrap();
        self.sees("h1", "Authorize");
        self.click("Continue");
    }

    fn forget_cookies(&self) {
        self.browser.develop("Network.clearBrowserCookies", &json!({})).unwrap();
    }

    fn count_logins(&self) -> usize {
        let tokens = self.server.operator().get("/v1/acl/tokens").unwrap().json().unwrap();
        tokens.as_array().unwrap().iter().filter(|token| token["AuthMethod"] == "company").count()
    }
}

fn page(host: &Machine, path: &str) -> String {
    format!("https://{}/ui/{path}", host.https())
}

#[test]
#[ignore = "needs a client; run .ci/suite docs"]
fn the_web_ui_of_a_secondary_logs_in_and_out() {
    let secondary = Machine::new("server2");
    let mut company = Company::start("tribune", &[&secondary]);
    let secondary = secondary.federated(&company.server.invite("-datacenter=dc2"));
    secondary.run("kv put pool 10").unwrap();
    // Until the new datacenter has its link to the primary, its login page rightly has no button.
    let has_joined = || Ok(secondary.agent().get("/v1/tribune/sign-in/methods")?.json()?["Methods"][0].is_object());
    eventually("the secondary reaches the primary", LIMIT, has_joined).unwrap();

    company.browser.open(&page(&secondary, "dc2/kv/pool?edit")).unwrap();
    company.click("Log in");
    company.click("Log in with <Example> Corp");
    company.sign_in_as("user1");
    company.sees(".reader", "user1@example.com");
    let address = company.browser.run("return location.href").unwrap();
    assert!(address.as_str().unwrap().starts_with(&page(&secondary, "dc2/kv/pool?edit")), "{address}");

    // An outage of the provider does not affect a login that exists.
    company.provider = None;
    company.browser.fill("value", "20").unwrap();
    company.click("Review changes");
    company.click("Save");
    let has_author = || Ok(secondary.run("history -key=pool")?.contains("by user1@example.com"));
    eventually("the history names the person", LIMIT, has_author).unwrap();

    assert_eq!(company.count_logins(), 1);
    company.click("user1@example.com");
    company.click("Log out");
    company.sees(".reader", "Log in");
    assert_eq!(company.count_logins(), 0);

    // The provider returns with another key, and a link cannot make the login lead to another site.
    company.start_provider();
    company.browser.open(&page(&secondary, &format!("login?from={}/", company.issuer))).unwrap();
    company.click("Log in with <Example> Corp");
    company.sign_in_as("user2");
    company.sees(".reader", "user2@example.com");

    company.server.kill();
    company.click("user2@example.com");
    company.click("Log out");
    company.sees("main", "Logged out, but the token remains");
    company.sees(".reader", "Log in");
}

#[test]
#[ignore = "needs a client; run .ci/suite docs"]
fn the_web_ui_shows_the_reason_for_a_failed_login() {
    let company = Company::start("tribune", &[]);
    company.go_to_provider(&company.server);
    company.click("[ Cancel ]");
    company.sees("[role=alert]", "the provider responded with access_denied");

    company.click("Log in with <Example> Corp");
    company.sign_in_as("user3");
    company.sees("[role=alert]", "binding rule");

    let unlisted = format!("http://{}/ui/", company.server.http());
    company.browser.open(&format!("{unlisted}login")).unwrap();
    company.click("Log in with <Example> Corp");
    company.sees("[role=alert]", &format!("{unlisted}oidc/callback"));

    // A valid response for a login that this browser has not started.
    company.forget_cookies();
    let body = json!({"AuthMethod": "company", "RedirectURI": company.redirects[0], "ClientNonce": "elsewhere"});
    let started: Value = company.server.agent().ok("POST", "/v1/acl/oidc/auth-url", &body).unwrap().json().unwrap();
    company.browser.open(started["AuthURL"].as_str().unwrap()).unwrap();
    company.sign_in_as("user1");
    company.sees("[role=alert]", "started in another browser");
    assert_eq!(company.count_logins(), 0);
}

#[test]
#[ignore = "needs a client; run .ci/suite docs"]
fn an_edit_survives_a_login_in_another_tab() {
    let company = Company::start("tribune", &[]);
    company.go_to_provider(&company.server);
    company.sign_in_as("user1");
    company.sees(".reader", "user1@example.com");
    company.browser.open(&page(&company.server, "dc1/kv/pool?edit")).unwrap();
    company.browser.fill("value", "size = 20").unwrap();
    company.forget_cookies();
    company.click("Review changes");
    company.click("I have logged in");
    company.sees("dialog[open]", "You have not logged in yet");

    let find_tabs = || company.browser.develop("Target.getTargets", &json!({})).unwrap()["targetInfos"].clone();
    let switch_to = |address_part: &str| {
        eventually("the tab is open", LIMIT, || {
            let tabs = find_tabs();
            let tab = tabs.as_array().unwrap().iter().find(|tab| tab["url"].as_str().unwrap().contains(address_part));
            Ok(tab.is_some_and(|tab| company.browser.call("/window", json!({"handle": tab["targetId"]})).is_ok()))
        })
        .unwrap();
    };
    company.click("Log in from a new tab");
    switch_to("/ui/login");
    company.click("Log in with <Example> Corp");
    company.sign_in_as("user1");
    company.sees(".reader", "user1@example.com");
    switch_to("?edit");
    company.click("I have logged in");
    company.sees(".difference", "size = 20");
}

#[test]
#[ignore = "needs a client; run .ci/suite docs"]
fn the_command_opens_a_browser_or_names_the_port_to_forward() {
    let company = Company::start("tribune-browser", &[]);
    let opener = company.path("opener");
    fs::write(&opener, "#!/bin/sh\necho \"$1\" >\"$0.url\"\n").unwrap();
    fs::set_permissions(&opener, fs::Permissions::from_mode(0o755)).unwrap();

    let login = PendingLogin::start(company.login(&company.server).env("BROWSER", &opener));
    let was_opened = || Ok(fs::read_to_string(company.path("opener.url")).is_ok_and(|url| url.trim() == login.url));
    eventually("the printed address is opened", LIMIT, was_opened).unwrap();
    company.browser.open(&login.url).unwrap();
    company.sign_in_as("user1");
    company.sees("body", "Logged in as user1@example.com");
    contains(&login.finish().unwrap(), &["Logged in as: user1@example.com", "Roles: platform", "Until: "]).unwrap();
    succeeded(company.command("kv put pool 10").output().unwrap()).unwrap();

    // This client may not use the device flow. The address and the CA are remembered.
    let again = format!("login {}", company.listen_flag);
    let login = PendingLogin::start(company.command(&again).env("SSH_CONNECTION", "remote"));
    contains(&login.prompt, &["ssh -L "]).unwrap();
    company.forget_cookies();
    company.browser.open(&login.url).unwrap();
    company.click("[ Cancel ]");
    contains(&login.finish().unwrap_err().to_string(), &["access_denied"]).unwrap();

    // The failed attempt has left the first login alone.
    assert_eq!(company.count_logins(), 1);
    contains(&succeeded(company.command("logout").output().unwrap()).unwrap(), &["Logged out user1@"]).unwrap();
    assert_eq!(company.count_logins(), 0);
}

#[test]
#[ignore = "needs a client; run .ci/suite docs"]
fn the_device_flow_works_through_a_client_agent() {
    let company = Company::start("tribune", &[]);
    let client = Machine::new("web1").joined(&company.server.invite("-client"));
    let mut command = company.command(&format!("login -http-addr={}", client.http()));
    let login = PendingLogin::start(command.env("SSH_CONNECTION", "remote").env("DISPLAY", ":0"));
    contains(&login.prompt, &["on any device"]).unwrap();

    company.browser.open(&login.url).unwrap();
    company.sees("h1", "Confirm Device");
    company.click("Continue");
    company.sign_in_as("user2");
    contains(&login.finish().unwrap(), &["Logged in as: user2@example.com"]).unwrap();
    succeeded(company.command("kv put pool 10").output().unwrap()).unwrap();
}
