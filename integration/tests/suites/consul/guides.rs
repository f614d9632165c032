//! The guide for a live migration, in six setups of the Consul whose path is `TRIBUNE_TEST_CONSUL`.
//!
//! In `../docs/guides`, `consul.sh` builds the setup, and `applications.py` checks the guarantees throughout. Three
//! tests go on with the pages on operation.

mod offline;

use crate::docs::guides::BINARY;
use crate::docs::guides::lab::Lab;
use crate::docs::guides::redirect_rules::newer_nft;
use crate::fixtures::migration_guides::LIVE;
use crate::fixtures::page::{self, Step};

const ONE_SERVER: &str = "admin=10.0.0.10 server1=10.0.1.11 web1=10.0.1.21";
const MORE_SERVERS: &str = "server2=10.0.1.12 server3=10.0.1.13";
const SECONDARY: &str = "server4=10.0.2.11 server5=10.0.2.12 server6=10.0.2.13 web3=10.0.2.21";
const NEW_HOST: &str = "web2=10.0.1.22";

/// The page with the functions for single hosts. It includes those of the guide.
const HOST_EVENTS: &str = "migration-hosts";

#[test]
#[ignore = "needs root and Consul; run .ci/consul"]
fn plain_consul_is_migrated_with_the_newer_nft() {
    assert!(std::path::Path::new(&newer_nft()).is_absolute(), "the hosts link to TRIBUNE_TEST_NFT");
    let site = ConsulSite::start("plain", ONE_SERVER, "plain");
    site.lab.follow(
        LIVE,
        &[command(r#"for host in server1 web1; do ssh $host sudo ln -sf "$LAB/nft-new" /usr/sbin/nft; done"#)],
    );
    site.migrate();
}

#[test]
#[ignore = "needs root and Consul; run .ci/consul"]
fn consul_with_acls_is_migrated() {
    ConsulSite::start("acls", ONE_SERVER, "acls").migrate();
}

#[test]
#[ignore = "needs root and Consul; run .ci/consul"]
fn consul_with_tls_is_migrated() {
    ConsulSite::start("tls", ONE_SERVER, "tls").migrate();
}

#[test]
#[ignore = "needs root and Consul; run .ci/consul"]
fn three_servers_are_migrated_and_operated() {
    let site = ConsulSite::start("three", &format!("{ONE_SERVER} {MORE_SERVERS} {NEW_HOST}"), "acls tls three");
    site.migrate();
    site.operate(&["everyday-tasks", "restore-keys", "alerts", "enrollment"]);
}

#[test]
#[ignore = "needs root and Consul; run .ci/consul"]
fn plain_federation_is_migrated_closed_and_loses_its_primary() {
    let site =
        ConsulSite::start("plain-federation", &format!("{ONE_SERVER} {MORE_SERVERS} {SECONDARY}"), "three federated");
    site.migrate();
    site.lab.follow(LIVE, &[hidden("acls_are_closed")]);
    site.operate(&["primary-loss"]);
}

#[test]
#[ignore = "needs root and Consul; run .ci/consul"]
fn secure_federation_is_migrated_upgraded_and_rebuilt() {
    let hosts = format!("{ONE_SERVER} {MORE_SERVERS} {SECONDARY}");
    let site = ConsulSite::start("secure-federation", &hosts, "acls tls three federated");
    site.migrate();
    site.operate(&["upgrades", "server-loss", "acls", "tls", "backup", "recovery"]);
}

#[test]
#[ignore = "needs root and Consul; run .ci/consul"]
fn a_host_is_refused_reset_added_and_cleaned_up() {
    let site = ConsulSite::start("hosts", &format!("{ONE_SERVER} {NEW_HOST}"), "acls tls");
    let mut steps = vec![hidden("web2_runs_consul")];
    for mut step in site.steps().into_iter().filter(|step| !step.is_optional) {
        let events: &[&str] = match step.script.as_str() {
            script if script.contains("takeover check") => &[
                "a_refusal_changes_nothing",
                "a_host_without_tribune_prevents_the_switch",
                "reset_gives_consul_its_clients_back",
                "web2_joins_twice",
                "check_is_ready_at_once",
                "an_interrupted_join_prevents_the_switch",
                "clients_do_not_notice_the_reload",
                "the_rules_return_after_a_reboot",
                "the_rules_survive_the_firewall",
            ],
            script if script.contains("takeover finish") => &[
                "a_host_cannot_go_back_alone",
                "a_host_that_joins_after_the_switch_keeps_its_services",
                "tribune_follows_the_unit_of_consul",
                "a_connection_to_consul_is_noticed_and_closed",
            ],
            script if script.contains("takeover clean-up") => {
                &["hosts_are_reminded", "clean_up_waits_for_the_firewall"]
            }
            _ => &[],
        };
        steps.extend(events.iter().map(|name| hidden(name)));
        step.assertions.retain(|assertion| assertion.name != "intact_after_a_ttl");
        steps.push(step);
    }
    site.follow(HOST_EVENTS, steps);
}

/// Hosts on which Consul runs.
struct ConsulSite {
    lab: Lab,
    hosts: String,
    /// The arguments of `consul.sh`.
    features: &'static str,
}

impl ConsulSite {
    fn start(name: &str, hosts: &str, features: &'static str) -> Self {
        assert!(std::env::var_os("TRIBUNE_TEST_CONSUL").is_some(), "set TRIBUNE_TEST_CONSUL to the path of Consul");
        let lab = Lab::start(name, hosts, BINARY);
        lab.follow(LIVE, &[command(&format!(r#"bash "$LAB/consul.sh" {features}"#))]);
        Self { lab, hosts: hosts.to_owned(), features }
    }

    /// Follows the whole guide, and then removes Consul from the hosts.
    fn migrate(&self) {
        let mut steps = self.steps();
        steps.extend([hidden("applications_stop"), hidden("consul_is_uninstalled")]);
        self.follow(LIVE, steps);
    }

    /// Runs steps of the guide, after the export that it asks for.
    fn follow(&self, functions: &str, mut steps: Vec<Step>) {
        if self.features.contains("acls") {
            let export = command(r#"export CONSUL_HTTP_TOKEN="$(cat "$LAB/home/admin/migration/management.token")""#);
            steps.insert(0, Step { hosts: vec!["server1".to_owned()], ..export });
        }
        self.lab.follow(functions, &steps);
    }

    /// Returns the steps of the guide with the names of this site's hosts, which is all that a reader changes.
    fn steps(&self) -> Vec<Step> {
        let mut steps = page::read(LIVE);
        for step in &mut steps {
            if !self.hosts.contains("server2") {
                step.script = step.script.replace(" server2 server3", "");
            }
            if !self.hosts.contains("server4") {
                step.script = step.script.replace(" web3 server1", " server1").replace(" server4;", ";");
            } else if step.script.contains("-datacenter=dc2") {
                let for_client = step.script.lines().last().unwrap().to_owned();
                for host in ["server5", "server6"] {
                    step.script += &format!("\n{}", for_client.replace("-client", "-server").replace("web3", host));
                }
            }
            step.script = step.script.replace(" server4;", " server4 server5 server6;");
        }
        steps.retain(|step| self.hosts.contains("server4") || !step.script.contains("-datacenter=dc2"));
        steps
    }

    /// Sets up the workstation and the examples as the pages on deployment do, and follows `guides`.
    fn operate(&self, guides: &[&str]) {
        self.lab.follow(LIVE, &[hidden("only_the_examples_of_the_manual_run")]);
        let setups: &[&str] =
            if self.hosts.contains("server4") { &["deployment", "federation"] } else { &["deployment"] };
        for guide in setups {
            let mut steps = page::read(guide);
            steps.retain(|step| !step.script.contains("tribune init") && !step.script.contains("invit"));
            for step in &mut steps {
                self.trust_consul_too(step);
                // The anonymous token keeps what it could read in Consul.
                step.assertions.retain(|assertion| assertion.name != "secured");
            }
            self.lab.follow(guide, &steps);
        }
        for guide in guides {
            self.lab.follow(guide, &page::read(guide));
        }
    }

    /// Appends Consul's CA wherever a step saves Tribune's, as the last section of the guide asks.
    fn trust_consul_too(&self, step: &mut Step) {
        for file in ["dc1-ca.pem", "dc2-ca.pem"] {
            let saved = format!("ca.pem > {file}");
            if self.features.contains("tls") {
                let appended = format!("{saved}; cat ~/migration/consul-agent-ca.pem >> {file}");
                step.script = step.script.replace(&saved, &appended);
            }
        }
    }
}

fn command(script: &str) -> Step {
    Step { script: script.to_owned(), hosts: vec!["admin".to_owned()], ..Step::default() }
}

/// Returns a step that only calls a function of the guide.
fn hidden(name: &str) -> Step {
    Step { given: vec![name.to_owned()], ..command(":") }
}
