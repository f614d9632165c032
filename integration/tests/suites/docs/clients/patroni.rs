//! One Patroni cluster in two federated datacenters, with the policy and the configuration from its page.
//!
//! A partition cuts only Tribune's links. The members still reach each other, so only the lock keeps them apart.

use std::fs::{self, Permissions};
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};
use serde_json::json;
use tempfile::TempDir;
use tribune_integration::agent::{Agent, Token};
use tribune_integration::step::{step, wait};
use tribune_integration::{Client, free_port};

use super::snippet::{Snippet, read_page};
use crate::federation::lab::{Lab, with_client};

const PAGE: &str = "integrations/patroni.md";
/// The name for applications, without `.consul`.
const PRIMARY: &str = "primary.pg.service._all";
/// The number of the client agent in each datacenter.
const CLIENT: usize = 1;

#[test]
#[ignore = "needs Patroni and PostgreSQL; run .ci/suite docs"]
fn the_name_follows_the_only_primary_between_two_sites() {
    assert!(read_page(PAGE).contains(&format!("`{PRIMARY}.consul`")));
    let mut sites = Sites::start();
    let lock_in_dc1 = Snippet::find(PAGE, "dc: dc1");
    let [mut pg1, mut pg2] = [0, 1].map(|site| sites.member(site));
    pg1.start(lock_in_dc1.text());
    wait("pg1 is the primary", || pg1.has_role(Role::Primary));
    pg2.start(lock_in_dc1.text());
    wait_with_one_primary("pg2 replicates", [&pg1, &pg2], || pg1.streams());
    wait_with_one_primary("both sites find pg1", [&pg1, &pg2], || sites.resolve(&[0, 1], &pg1));
    step("write", || pg1.query("create table orders as select 1 as id"));
    wait("pg2 has the write", || pg2.query("select id from orders").map(drop));

    pg1.stop();
    wait("both sites find pg2", || sites.resolve(&[0, 1], &pg2));
    step("write", || pg2.query("insert into orders values (2)"));
    pg1.start(lock_in_dc1.text());
    wait_with_one_primary("pg1 returns as a replica", [&pg1, &pg2], || pg2.streams());

    step("cut the link", || sites.lab.cut(0, 1));
    wait_with_one_primary("dc1 finds pg1", [&pg1, &pg2], || sites.resolve(&[0], &pg1));
    step("write", || pg1.query("insert into orders values (3)"));
    wait_with_one_primary("dc2 finds no primary", [&pg1, &pg2], || sites.agent(1).cannot_resolve(PRIMARY));

    step("heal the link", || sites.lab.heal());
    wait_with_one_primary("both sites find pg1 again", [&pg1, &pg2], || sites.resolve(&[0, 1], &pg1));
    wait_with_one_primary("pg2 catches up", [&pg1, &pg2], || pg2.has_orders("1\n2\n3"));

    sites.lab.kill(0);
    wait_with_one_primary("pg1 steps down", [&pg1, &pg2], || pg1.has_role(Role::Replica));
    step("pg2 stays a replica", || pg2.has_role(Role::Replica));
    pg1.stop();
    pg2.stop();
    pg2.start(lock_in_dc1.with("dc1", "dc2").text());
    wait("dc2 finds pg2", || sites.resolve(&[1], &pg2));
    step("no write is lost", || pg2.has_orders("1\n2\n3"));
}

#[test]
#[ignore = "needs Patroni and PostgreSQL; run .ci/suite docs"]
fn without_a_shared_datacenter_each_site_elects_a_primary() {
    let sites = Sites::start();
    let mut members = [0, 1].map(|site| sites.member(site));
    for member in &mut members {
        member.start("");
    }
    wait("there are two primaries", || members.iter().try_for_each(|member| member.has_role(Role::Primary)));
    for (site, member) in members.iter().enumerate() {
        let address = member.address.ip().to_string();
        wait("the site finds its own", || sites.agent(site).resolves("primary.pg.service", &[&address]));
    }
}

/// Waits for a condition, and panics if both members accept writes at any attempt.
#[track_caller]
fn wait_with_one_primary(description: &str, [one, other]: [&Member; 2], mut check: impl FnMut() -> Result<()>) {
    wait(description, || {
        // Reading the first again rules out a failover between the two reads.
        let are_both_primaries = [one, other, one].iter().all(|member| member.has_role(Role::Primary).is_ok());
        assert!(!are_both_primaries, "two primaries while waiting until {description}");
        check()
    });
}

/// Two datacenters with default-deny ACLs, and a global token with the policy of the page.
struct Sites {
    lab: Lab,
    token: Token,
}

impl Sites {
    fn start() -> Self {
        let lab = Lab::invite([with_client("dc1"), with_client("dc2")]);
        let policies = [0, 1].map(|site| Snippet::find(PAGE, "key_prefix").with("host1", lab.dc(site).name(CLIENT)));
        let rules = [policies[0].text(), policies[1].text(), Snippet::find(PAGE, "session_prefix").text()].concat();
        let [operator] = lab.operators();
        let token = step("create the token", || operator.create_token("patroni", &rules));
        let sites = Self { lab, token };
        wait("the token is replicated", || sites.agent(1).accepts(&sites.token));
        sites
    }

    fn agent(&self, site: usize) -> Agent {
        Agent::new(self.lab.dc(site), CLIENT)
    }

    /// Returns a stopped member on the host of a site's client agent.
    fn member(&self, site: usize) -> Member {
        let agent = self.lab.dc(site).http(CLIENT);
        let settings = Snippet::find(PAGE, "scope: pg")
            .with("pg1", format!("pg{}", site + 1))
            .with("127.0.0.1:8500", agent)
            .with("SECRET_ID", &self.token.secret);
        Member::new(settings, agent.ip())
    }

    /// Checks that the name has only this member at these sites, and that the member accepts writes.
    fn resolve(&self, sites: &[usize], member: &Member) -> Result<()> {
        for site in sites {
            let found = self.agent(*site).addresses(PRIMARY)?;
            ensure!(found == [member.address.ip().to_string()], "site {site} finds {found:?}");
        }
        member.has_role(Role::Primary)
    }
}

#[derive(Debug, PartialEq)]
enum Role {
    Primary,
    Replica,
}

/// One Patroni and its PostgreSQL. It prints its log if the test has failed.
struct Member {
    patroni: Option<Client>,
    /// The page's part of `patroni.yml`, which ends inside `consul`.
    settings: Snippet,
    address: SocketAddr,
    api: SocketAddr,
    binaries: PathBuf,
    dir: TempDir,
}

impl Member {
    fn new(settings: Snippet, host: IpAddr) -> Self {
        let dir = TempDir::with_prefix("tribune-test-").unwrap();
        // PostgreSQL refuses to run as root, so another user needs access.
        fs::set_permissions(dir.path(), Permissions::from_mode(0o777)).unwrap();
        let [address, api] = [(); 2].map(|()| SocketAddr::new(host, free_port().unwrap()));
        let versions = fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
        let binaries = versions.map(|version| version.path().join("bin")).find(|dir| dir.join("initdb").is_file());
        let binaries = binaries.expect("this test needs PostgreSQL: apt-get install postgresql");
        Self { patroni: None, settings, address, api, binaries, dir }
    }

    /// Starts Patroni with further lines under `consul`.
    fn start(&mut self, consul: &str) {
        let python = std::env::var("TRIBUNE_TEST_PYTHON")
            .expect("run .ci/suite docs, or set TRIBUNE_TEST_PYTHON to a Python with patroni[consul] and psycopg");
        let file = self.dir.path().join("patroni.yml");
        fs::write(&file, [self.settings.text(), consul, &self.database_settings()].concat()).unwrap();
        let mut words = vec![python.as_str(), "-m", "patroni", file.to_str().unwrap()];
        if nix::unistd::geteuid().is_root() {
            words.splice(..0, ["setpriv", "--reuid=postgres", "--regid=postgres", "--clear-groups"]);
        }
        self.patroni = Some(Client::start(Path::new(words[0]), &words[1..], &self.log()).unwrap());
    }

    /// Returns the part of `patroni.yml` that does not concern Tribune. `ttl` is the lowest that Patroni allows.
    fn database_settings(&self) -> String {
        let dir = self.dir.path();
        let restapi = json!({"listen": self.api, "connect_address": self.api});
        let dcs = json!({"ttl": 20, "loop_wait": 1, "retry_timeout": 6, "postgresql": {"use_pg_rewind": true}});
        let bootstrap = json!({"dcs": dcs, "initdb": [{"auth": "trust"}, "data-checksums", "no-sync"]});
        let postgresql = json!({
            "listen": self.address, "connect_address": self.address,
            "data_dir": dir.join("data"), "bin_dir": self.binaries, "pgpass": dir.join("pgpass"),
            "authentication": {"replication": {"username": "postgres"}, "superuser": {"username": "postgres"}},
            "parameters": {"unix_socket_directories": dir, "shared_buffers": "16MB", "fsync": "off"},
            "pg_hba": ["host all all 127.0.0.0/8 trust", "host replication all 127.0.0.0/8 trust"],
            "basebackup": {"checkpoint": "fast"},
        });
        format!("restapi: {restapi}\nbootstrap: {bootstrap}\npostgresql: {postgresql}\n")
    }

    /// Stops Patroni gracefully, because a killed one would leave its PostgreSQL behind.
    fn stop(&mut self) {
        if let Some(mut patroni) = self.patroni.take()
            && let Err(error) = patroni.end()
        {
            eprintln!("Patroni does not end: {error:#}");
        }
    }

    fn has_role(&self, expected: Role) -> Result<()> {
        let role = if self.query("select pg_is_in_recovery()")? == "t" { Role::Replica } else { Role::Primary };
        ensure!(role == expected, "{} is a {role:?}", self.address);
        Ok(())
    }

    /// Checks that a replica receives this member's writes. A base backup does not count.
    fn streams(&self) -> Result<()> {
        let replicas = self.query("select state from pg_stat_replication where application_name in ('pg1', 'pg2')")?;
        ensure!(replicas == "streaming", "{replicas:?}");
        Ok(())
    }

    fn has_orders(&self, expected: &str) -> Result<()> {
        let found = self.query("select id from orders order by id")?;
        ensure!(found == expected, "{found:?}");
        Ok(())
    }

    fn query(&self, statement: &str) -> Result<String> {
        let url = format!("postgresql://postgres@{}/postgres?connect_timeout=10", self.address);
        let output = Command::new(self.binaries.join("psql")).args(["-XAtc", statement, &url]).output()?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8(output.stdout)?.trim().to_owned())
    }

    fn log(&self) -> PathBuf {
        self.dir.path().join("patroni.log")
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        self.stop();
        if std::thread::panicking() {
            eprintln!("Patroni at {}:\n{}", self.address, fs::read_to_string(self.log()).unwrap_or_default());
        }
    }
}
