//! consul-template with the policy, the template and the configuration from its page.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use serde_json::json;
use tribune_integration::agent::{Agent, contains};
use tribune_integration::step::{step, wait};
use tribune_integration::{Client, TestNode};

use super::snippet::Snippet;
use crate::federation::lab::{Lab, with_client};

const PAGE: &str = "integrations/consul-template.md";

#[test]
#[ignore = "needs consul-template; run .ci/suite docs"]
fn a_file_follows_keys_and_instances_and_outlasts_failed_reads() {
    let mut site = TemplateSite::start();
    let [source, destination, reloaded] = ["app.tpl", "app.conf", "reloaded"].map(|name| site.dir().join(name));
    fs::write(&source, Snippet::find(PAGE, "keyOrDefault").text()).unwrap();
    let configuration = Snippet::find(PAGE, "destination")
        .with("127.0.0.1:8500", site.agent().http())
        .with("SECRET_ID", &site.secret)
        .with("/etc/consul-template/app.tpl", source.display())
        .with("/etc/app/app.conf", destination.display())
        .with(r#"["systemctl", "reload", "app"]"#, json!(["cp", destination, reloaded]));
    let renderer = ConsulTemplate::start(configuration.text(), site.dir());
    let was_reloaded_with = |expected: &str| {
        let found = fs::read_to_string(&reloaded)?;
        ensure!(found == expected, "{found:?}");
        Ok(())
    };
    wait("the default is rendered", || was_reloaded_with("limit = 100\n"));

    step("write the key", || site.operator.ok("PUT", "/v1/kv/config/app/limit", &json!(5)));
    site.set_health(([10, 1, 0, 1], 81).into(), "passing");
    site.set_health(([10, 1, 0, 2], 82).into(), "passing");
    wait("both are rendered", || was_reloaded_with("limit = 5\nserver = 10.1.0.1:81\nserver = 10.1.0.2:82\n"));

    site.set_health(([10, 1, 0, 1], 81).into(), "warning");
    let remaining = "limit = 5\nserver = 10.1.0.2:82\n";
    wait("only the passing instance is rendered", || was_reloaded_with(remaining));

    step("kill the agent", || site.lab.dc_mut(0).kill(1));
    wait("reads fail", || renderer.has_logged("retry attempt 2"));
    assert_eq!(fs::read_to_string(&destination).unwrap(), remaining);

    step("restart the agent", || site.lab.dc_mut(0).restart(1));
    site.set_health(([10, 1, 0, 2], 82).into(), "critical");
    wait("the empty list is rendered", || was_reloaded_with("limit = 5\n"));
}

/// A datacenter with default-deny ACLs, a client agent, and a token with the policy of the page.
pub(super) struct TemplateSite {
    lab: Lab,
    operator: Agent,
    secret: String,
}

impl TemplateSite {
    pub(super) fn start() -> Self {
        let lab = Lab::invite([with_client("dc1")]);
        let [operator] = lab.operators();
        let token = step("create the token", || operator.create_token("app", Snippet::find(PAGE, "policy =").text()));
        Self { lab, operator, secret: token.secret }
    }

    pub(super) fn dir(&self) -> &Path {
        self.agent().dir()
    }

    /// Returns the part of the page's configuration that connects to the agent.
    pub(super) fn connection(&self) -> String {
        let configuration = Snippet::find(PAGE, "destination");
        let configuration = configuration.with("127.0.0.1:8500", self.agent().http()).with("SECRET_ID", &self.secret);
        configuration.between("", "template {").to_owned()
    }

    /// Registers an instance of `web` on a node of its own, with a check that has this status.
    pub(super) fn set_health(&self, address: SocketAddr, status: &str) {
        let registration = json!({
            "Node": format!("web-{}", address.port()), "Address": address.ip(),
            "Service": {"ID": "web", "Service": "web", "Port": address.port()},
            "Check": {"CheckID": "web", "Name": "web", "ServiceID": "web", "Status": status},
        });
        step("register", || self.operator.ok("PUT", "/v1/catalog/register", &registration));
    }

    fn agent(&self) -> &TestNode {
        self.lab.dc(0).node(1)
    }
}

/// A running consul-template. It prints its log if the test has failed.
pub(super) struct ConsulTemplate {
    _process: Client,
    log: PathBuf,
}

impl ConsulTemplate {
    pub(super) fn start(configuration: &str, dir: &Path) -> Self {
        let program = std::env::var_os("TRIBUNE_TEST_CONSUL_TEMPLATE")
            .expect("run .ci/suite docs, or set TRIBUNE_TEST_CONSUL_TEMPLATE to the path of consul-template");
        let file = dir.join("consul-template.hcl");
        fs::write(&file, configuration).unwrap();
        let log = file.with_extension("log");
        let process = Client::start(Path::new(&program), &["-config", file.to_str().unwrap()], &log).unwrap();
        Self { _process: process, log }
    }

    pub(super) fn has_logged(&self, text: &str) -> Result<()> {
        contains(&fs::read_to_string(&self.log)?, &[text])
    }
}

impl Drop for ConsulTemplate {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("consul-template:\n{}", fs::read_to_string(&self.log).unwrap_or_default());
        }
    }
}
