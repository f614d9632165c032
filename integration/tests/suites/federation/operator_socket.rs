//! What root can do without a token on hosts that `init` and `join` have set up.

use std::fs;
use std::os::unix::fs::MetadataExt as _;

use anyhow::{Result, bail};
use serde_json::{Value, json};
use tribune_integration::Program;
use tribune_integration::agent::contains;
use tribune_integration::machine::{Machine, SOCKET_FILE, tribune};
use tribune_integration::step::{step, wait};

fn shows(machine: &Machine, arguments: &str, text: &str) -> Result<()> {
    contains(&machine.run_as_root(arguments)?, &[text])
}

fn fails(machine: &Machine, arguments: &str, text: &str) -> Result<()> {
    match machine.run_as_root(arguments) {
        Ok(output) => bail!("{arguments} has succeeded: {output}"),
        Err(error) => contains(&error.to_string(), &[text]),
    }
}

fn create_token(machine: &Machine, flags: &str) -> String {
    let output = step(flags, || machine.run_as_root(&format!("acl token create -format=json {flags}")));
    let token: Value = step(&output, || Ok(serde_json::from_str(&output)?));
    token["SecretID"].as_str().unwrap().to_owned()
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn root_administers_only_its_site_and_replaces_a_lost_management_token() {
    let mut primary = Machine::new("server1").initialized();
    let follower = Machine::new("server2").joined(&primary.invite("-server"));
    let secondary = Machine::new("server4").federated(&primary.invite("-datacenter=dc2"));

    step("a follower writes", || follower.run_as_root("kv put owner root"));
    wait("the audit trail says who", || shows(&primary, "history -format=json", "Operator socket of server2"));
    step("a given token wins", || fails(&follower, "kv put -token=wrong owner other", "403"));
    let global = create_token(&follower, "-policy-name=global-management");
    wait("the new token works in dc2", || secondary.with_token(&global).get("/v1/acl/tokens").map(drop));

    wait("dc2 discovers dc1", || shows(&secondary, "catalog nodes -datacenter=dc1", "server1"));
    step("dc2 cannot write there", || fails(&secondary, "kv put -datacenter=dc1 owner other", "403"));
    step("or create a global token", || fails(&secondary, "acl token create -policy-name=global-management", "403"));

    primary.kill();
    wait("no leader is needed", || shows(&follower, "kv get -stale owner", "root"));
    let local = create_token(&secondary, "-local -policy-name=global-management");
    step("no primary is needed", || secondary.with_token(&local).ok("PUT", "/v1/kv/owner", &json!(1)));
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn a_site_without_management_tokens_can_be_promoted_but_not_bootstrapped() {
    let mut primary = Machine::new("server1").initialized();
    let secondary = Machine::new("server4").federated(&primary.invite("-datacenter=dc2"));
    wait("dc2 replicates", || shows(&secondary, "acl token list", "Management token of dc1"));
    for machine in [&primary, &secondary] {
        step("delete the management token", || {
            let token = machine.operator().get("/v1/acl/token/self")?.json()?;
            machine.run_as_root(&format!("acl token delete -accessor-id={}", token["AccessorID"].as_str().unwrap()))
        });
    }
    create_token(&primary, "-description=afterward -service-identity=web");
    wait("dc2 has the deletion", || shows(&secondary, "acl token list", "afterward"));

    primary.kill();
    wait("root promotes dc2", || shows(&secondary, "federation primary -force dc2", "is now the primary"));
    step("nobody can bootstrap", || fails(&secondary, "acl bootstrap -token=anonymous", "not allowed"));
    create_token(&secondary, "-policy-name=global-management");
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn root_on_a_client_host_diagnoses_and_operates_only_its_agent() {
    let mut server = Machine::new("server1").initialized();
    let token = create_token(&server, "-service-identity=web");
    let service = json!({"services": [{"name": "web", "port": 80, "token": token}]});
    let client = Machine::new("web1").configured(&service).joined(&server.invite("-client"));

    wait("status works", || shows(&client, "status", "server1"));
    wait("the service resolves", || server.agent().resolves("web.service", &[&client.address.to_string()]));
    // The agent caches these responses, which must not pass for current during the outage.
    for command in ["health", "health web", "health -datacenter=dc1", "catalog services"] {
        wait(command, || shows(&client, command, "web"));
    }
    step("maintenance works", || client.run_as_root("maint -enable -service=web -reason=patching"));
    wait("and reaches the catalog", || shows(&server, "status -format=json", "patching"));
    for command in ["kv put a b", "acl token list", "invite -server", "services register -name=db", "keyring -list"] {
        step(command, || fails(&client, command, "Permission denied"));
    }

    server.kill();
    step("members needs no server", || shows(&client, "members", "web1"));
    step("nor does the list of checks", || shows(&client, "maint", "patching"));
    step("nor does a new check", || client.run_as_root("maint -enable -reason=unplugged"));
    wait("or its cause", || fails(&client, "health", "unplugged"));
    wait("also for one service", || fails(&client, "health web", "unplugged"));
    step("nor does a reload", || client.run_as_root("reload"));
    step("a cached table is no success", || fails(&client, "health -datacenter=dc1", "from a cache"));
    step("a cached list is marked", || {
        let socket = format!("unix://{}", client.path(SOCKET_FILE).display());
        let output = tribune("catalog services").env("CONSUL_HTTP_ADDR", socket).output()?;
        contains(&String::from_utf8([output.stdout, output.stderr].concat())?, &["web", "from a cache"])
    });
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn neither_a_check_nor_a_tcp_client_acts_as_the_operator() {
    let server = Machine::new("server1").configured(&json!({"enable_script_checks": true})).initialized();
    let socket = server.path(SOCKET_FILE);
    assert_eq!(fs::metadata(&socket).unwrap().mode() & 0o777, 0o600);

    let address = format!("-http-addr=unix://{}", socket.display());
    let program = Program::Tribune.path().unwrap();
    let check = json!({"Name": "write", "Args": [program, "kv", "put", address, "stolen", "1"], "Interval": "1s"});
    step("register the check", || server.operator().ok("PUT", "/v1/agent/check/register", &check));
    wait("it fails", || contains(&server.operator().get("/v1/agent/checks")?.json()?.to_string(), &["Failed writing"]));

    let over_tcp = server.with_token(&format!("tribune-operator:{}", server.node_token()));
    step("the secret is refused over TCP", || over_tcp.fails("PUT", "/v1/kv/stolen", 403, "operator socket"));
    step("nothing was written", || fails(&server, "kv get stolen", "No key exists"));
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn token_update_keeps_other_grants_and_import_prefix_is_a_directory() {
    let server = Machine::new("server1").initialized();
    let accessor = "00000001-1111-4222-8333-000000000001";
    for command in
        ["policy create -name=first", "policy create -name=second", "role create -name=team -policy-name=first"]
    {
        step(command, || server.run_as_root(&format!("acl {command}")));
    }
    create_token(&server, &format!("-accessor={accessor} -policy-name=first -role-name=team -service-identity=web"));
    for flag in ["-append-policy-name=second", "-description=x"] {
        let output = step(flag, || server.run_as_root(&format!("acl token update -accessor-id={accessor} {flag}")));
        step("the token has all grants", || contains(&output, &["- first", "- second", "- team", "web ("]));
    }

    step("import", || server.run_as_root(r#"kv import -prefix=a [{"key":"k","value":"eA=="}]"#));
    step("the prefix is a directory", || shows(&server, "kv get -recurse a", "a/k:x"));
}
