//! nginx with the upstream from its page, which consul-template regenerates.
//!
//! A failed instance keeps serving, so nginx stops using it only if a reload has succeeded.

use std::collections::BTreeSet;
use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use serde_json::json;
use tribune_integration::step::{step, wait};
use tribune_integration::{Backend, Client, Request, free_port};

use super::consul_template::{ConsulTemplate, TemplateSite};
use super::snippet::Snippet;

const PAGE: &str = "integrations/nginx.md";
/// Enough requests to reach each instance several times.
const REQUEST_COUNT: usize = 10;

#[test]
#[ignore = "needs nginx and consul-template; run .ci/suite docs"]
fn nginx_reloads_with_an_empty_upstream_and_recovers() {
    let site = TemplateSite::start();
    let [one, two] = ["one", "two"].map(|name| Backend::start(name, Ipv4Addr::LOCALHOST).unwrap());
    let nginx = Nginx::start(site.dir());
    let _renderer = nginx.follow(&site, Snippet::find(PAGE, "upstream web"));
    wait("nginx listens without instances", || nginx.responds_with(&["502"]));

    site.set_health(one.address(), "passing");
    site.set_health(two.address(), "passing");
    wait("nginx uses both instances", || nginx.responds_with(&["one", "two"]));

    site.set_health(one.address(), "critical");
    wait("nginx uses the remaining instance", || nginx.responds_with(&["two"]));

    site.set_health(two.address(), "critical");
    wait("nginx uses no instance", || nginx.responds_with(&["502"]));

    site.set_health(one.address(), "passing");
    wait("nginx recovers", || nginx.responds_with(&["one"]));
}

#[test]
#[ignore = "needs nginx and consul-template; run .ci/suite docs"]
fn without_the_else_branch_nginx_keeps_a_failed_instance() {
    let site = TemplateSite::start();
    let one = Backend::start("one", Ipv4Addr::LOCALHOST).unwrap();
    site.set_health(one.address(), "passing");
    let nginx = Nginx::start(site.dir());
    let template = Snippet::find(PAGE, "upstream web").with("{{- else }}\n    server 127.0.0.1:65535 down;\n", "");
    let renderer = nginx.follow(&site, template);
    wait("nginx uses the instance", || nginx.responds_with(&["one"]));

    site.set_health(one.address(), "critical");
    wait("the reload fails", || renderer.has_logged("no servers are inside upstream"));
    wait("consul-template exits", || renderer.has_logged("[ERR] (cli)"));
    step("nginx still uses the instance", || nginx.responds_with(&["one"]));
}

struct Nginx {
    process: Client,
    /// The program and the options that select this nginx.
    command: Vec<String>,
    dir: PathBuf,
    frontend: SocketAddr,
}

impl Nginx {
    /// Starts nginx without any server, and returns when it can be reloaded.
    fn start(parent: &Path) -> Self {
        let program = Client::find("nginx").unwrap();
        let dir = parent.join("nginx");
        fs::create_dir_all(dir.join("conf.d")).unwrap();
        let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map(|it| format!("{it}_temp_path {it};"));
        let http = format!("access_log off; {} include conf.d/*.conf;", temporary.join(" "));
        let configuration = format!("daemon off; pid nginx.pid; error_log stderr; events {{}} http {{ {http} }}");
        fs::write(dir.join("nginx.conf"), configuration).unwrap();

        let options = ["-p", dir.to_str().unwrap(), "-c", "nginx.conf", "-e", "stderr"];
        let process = Client::start(&program, &options, &dir.join("nginx.log")).unwrap();
        let command = [program.to_str().unwrap()].into_iter().chain(options).map(str::to_owned).collect();
        let nginx = Self { process, command, dir, frontend: (Ipv4Addr::LOCALHOST, free_port().unwrap()).into() };
        wait("nginx has started", || {
            ensure!(!fs::read(nginx.dir.join("nginx.pid"))?.is_empty(), "the PID file is empty");
            Ok(())
        });
        nginx
    }

    /// Starts the consul-template that configures and reloads this nginx.
    fn follow(&self, site: &TemplateSite, template: Snippet) -> ConsulTemplate {
        let source = self.dir.join("web.tpl");
        fs::write(&source, template.with("8080", self.frontend).text()).unwrap();
        let block = Snippet::find(PAGE, "destination")
            .with(r#"["nginx""#, json!(self.command).to_string().trim_end_matches(']'))
            .with("/etc/consul-template/web.tpl", source.display())
            .with("/etc/nginx", self.dir.display());
        ConsulTemplate::start(&(site.connection() + block.text()), &self.dir)
    }

    /// Checks which instances respond, in alphabetical order. An error counts as its status code.
    fn responds_with(&self, expected: &[&str]) -> Result<()> {
        let mut found = BTreeSet::new();
        for _ in 0..REQUEST_COUNT {
            let response = Request::new("GET", "/").send(self.frontend)?;
            found.insert(if response.status == 200 { response.text() } else { response.status.to_string() });
        }
        ensure!(found.iter().eq(expected), "{found:?}\n{}", fs::read_to_string(self.dir.join("nginx.log"))?);
        Ok(())
    }
}

impl Drop for Nginx {
    fn drop(&mut self) {
        // If it were killed, its worker would stay.
        if let Err(error) = self.process.end() {
            eprintln!("nginx does not end: {error:#}");
        }
    }
}
