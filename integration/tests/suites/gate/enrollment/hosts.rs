//! One datacenter: `init`, and the ways in which servers and client hosts join it.

use std::fs::{self, File};
use std::io::Read as _;
use std::os::unix::fs::PermissionsExt as _;

use flate2::read::GzDecoder;
use serde_json::json;
use tribune_api::invitation::InvitationCode;
use tribune_integration::agent::contains;
use tribune_integration::machine::{
    AGENT_FILE, CA_FILE, CA_KEY_FILE, HOST_KEY_FILE, MANAGEMENT_FILE, Machine, PENDING_FILE, has_text, secret_of,
    succeeded, tribune,
};
use tribune_integration::step::{step, wait};

use crate::fixtures::tls_client::TlsClient;

/// The exit code for a configuration that a restart cannot fix.
const EXIT_CONFIGURATION: i32 = 78;
const INVITATION_VARIABLE: &str = "TRIBUNE_INVITATION";

#[test]
#[ignore = "slow; run .ci/run"]
fn invited_hosts_form_a_secure_datacenter_that_survives_its_first_server() {
    let mut first = Machine::new("server-1").initialized();
    let for_servers = first.invite("-server -uses=2");
    let second = Machine::new("server-2").joined(&for_servers);
    let third = Machine::new("server-3").joined(&for_servers);
    let for_client = first.invite("-client");
    let client = Machine::new("client-1");
    let log_file = client.path("named.log");
    let client = client.configured(&json!({"log_file": log_file})).joined(&for_client);
    wait("all servers vote", || first.has_voters(3));
    wait("the log has the configured name", || contains(&fs::read_to_string(&log_file)?, &["INFO"]));

    for machine in [&first, &second, &third, &client] {
        assert_eq!(mode(machine, AGENT_FILE), 0o640);
        assert_eq!(mode(machine, HOST_KEY_FILE), 0o600);
        assert_eq!(machine.read(CA_FILE), first.read(CA_FILE));
        assert!(!machine.path(PENDING_FILE).exists(), "{}", machine.name);
        step("the default policy is deny", || machine.agent().fails("PUT", "/v1/kv/a", 403, "Permission denied"));
    }
    for server in [&first, &second, &third] {
        assert_eq!(mode(server, CA_KEY_FILE), 0o600);
        let status = step("HTTPS verifies", || TlsClient::new(server, None).send(server.https(), "GET", "/ui/", &[]));
        assert!(matches!(status, Some(200..400)), "{}: {status:?}", server.name);
    }
    let token = first.management_token();
    assert_eq!(mode(&first, MANAGEMENT_FILE), 0o600);
    assert_eq!(first.files().values().filter(|content| has_text(content, &token)).count(), 1);
    assert!([&second, &third, &client].iter().all(|machine| !machine.stores(&token)));

    let configuration = || [&first, &second, &client].map(|machine| machine.read(AGENT_FILE));
    let before = configuration();
    step("init again", || contains(&succeeded(first.host_command("init").output()?)?, &["already"]));
    step("join a server again", || contains(&second.join("", &for_servers)?, &["already"]));
    step("join a client again", || contains(&client.join("", &for_client)?, &["already"]));
    assert_eq!(configuration(), before);
    assert_eq!(first.management_token(), token);
    step("no further use is counted", || first.lists(&for_servers, "used", 2));

    let late = first.invite("-client");
    first.kill();
    wait("the others accept writes", || client.with_token(&token).register("web", "10.1.0.1"));
    wait("and serve DNS", || client.agent().resolves("web.service", &["10.1.0.1"]));
    Machine::new("client-2").joined(&late);
}

#[test]
#[ignore = "slow; run .ci/run"]
fn an_enrolled_client_host_can_write_only_its_own_node() {
    let server = Machine::new("server-1").initialized();
    let client = Machine::new("client-1").joined(&server.invite("-client"));
    step("write a key", || server.operator().ok("PUT", "/v1/kv/private", &json!(1)));
    let connection = TlsClient::new(&server, Some(&server.certificate_for(&client)));
    let status = |method: &str, target: &str, body: &str| {
        let target = format!("/v1/{target}?token={}", client.node_token());
        connection.send(server.rpc(), method, &target, body.as_bytes()).unwrap()
    };

    let node = |name: &str| json!({"Node": name, "Address": client.address});
    assert_eq!(status("PUT", "catalog/register", &node("client-1").to_string()), Some(200));
    let mut instance = node("client-1");
    instance["SkipNodeUpdate"] = json!(true);
    instance["Service"] = json!({"Service": "web"});
    for body in [node("server-1"), node("other"), instance] {
        assert_eq!(status("PUT", "catalog/register", &body.to_string()), Some(403), "{body}");
    }
    for target in ["kv/private", "snapshot", "acl/tokens", "operator/keyring", "tribune/invitations"] {
        assert_eq!(status("GET", target, ""), Some(403), "{target}");
    }
    assert_eq!(status("POST", "tribune/invitations", ""), Some(403));
    assert!(server.stores(&server.signing_key_line()));
    assert!(!client.stores(&server.signing_key_line()));
}

#[test]
#[ignore = "slow; run .ci/run"]
fn snapshots_listings_and_the_audit_trail_have_invitations_but_no_secrets() {
    let server = Machine::new("server-1").initialized();
    let invitation = server.invite("-client -uses=2");
    let id = InvitationCode::parse(&invitation).unwrap().id;
    let client = Machine::new("client-1").joined(&invitation);
    step("the use is counted", || server.lists(&invitation, "open", 1));
    let history = || server.run("history -kind acl -format=json");
    wait("the audit trail has it", || contains(&history()?, &["invitation", id.as_str(), "client-1"]));

    let archive = step("save a snapshot", || server.operator().get("/v1/snapshot")).body;
    let mut snapshot = Vec::new();
    GzDecoder::new(archive.as_slice()).read_to_end(&mut snapshot).unwrap();
    let listing = step("list", || server.run("invite list -format=json"));
    let outputs = [snapshot, listing.into_bytes(), history().unwrap().into_bytes()];
    let secrets = [secret_of(&invitation), client.node_token(), server.management_token(), server.signing_key_line()];
    for (number, output) in outputs.iter().enumerate() {
        assert!(has_text(output, id.as_str()), "output {number} lacks the invitation");
        assert_eq!(secrets.iter().position(|secret| has_text(output, secret)), None, "output {number}");
    }
    assert!(!server.stores(&secret_of(&invitation)) && !server.stores(&client.node_token()));
    for machine in [&server, &client] {
        assert!(secrets.iter().all(|secret| !machine.read("log").contains(secret)), "{}", machine.name);
    }
}

#[test]
#[ignore = "slow; run .ci/run"]
fn an_agent_enrolls_once_with_an_invitation_from_its_configuration_or_environment() {
    let server = Machine::new("server-1").initialized();
    let invitation = server.invite("-client -uses=2");
    let mut inline = Machine::unattended("inline").configured(&json!({"invitation": invitation}));
    let from_file = Machine::unattended("from-file");
    let file = from_file.path("invitation");
    fs::write(&file, format!("{invitation}\n")).unwrap();
    let mut from_file = from_file.configured(&json!({"invitation_file": file}));
    let mut second_server = Machine::unattended("server-2");

    inline.start();
    from_file.start();
    second_server.start_with_environment(&[(INVITATION_VARIABLE, server.invite("-server").as_str())]);
    for machine in [&inline, &from_file, &second_server] {
        machine.wait_for_dns();
    }
    assert_eq!(second_server.signing_key(), server.signing_key());

    inline.kill();
    inline.start();
    inline.wait_for_dns();
    wait("a restart is no further use", || server.lists(&invitation, "used", 2));

    let mut surplus = Machine::unattended("surplus").configured(&json!({"invitation": invitation}));
    surplus.start();
    wait("a refused agent exits", || surplus.exit_code().map(drop));
    assert_eq!(surplus.exit_code().unwrap(), Some(EXIT_CONFIGURATION));
    step("it logs the reason", || contains(&surplus.read("log"), &["the invitation has been used"]));
}

#[test]
#[ignore = "slow; run .ci/run"]
fn join_reads_an_invitation_from_stdin_or_the_environment() {
    let server = Machine::new("server-1").initialized();
    let invitation = server.invite("-client -uses=2");

    let piped = Machine::new("piped");
    fs::write(piped.path("stdin"), &invitation).unwrap();
    let stdin = File::open(piped.path("stdin")).unwrap();
    step("join", || succeeded(piped.host_command("join -invite-file=-").stdin(stdin).output()?));
    let other = Machine::new("other");
    step("join", || succeeded(other.host_command("join").env(INVITATION_VARIABLE, &invitation).output()?));
    for machine in [&piped, &other] {
        assert!(server.host_id(&machine.name).unwrap().is_some());
    }
}

fn mode(machine: &Machine, file: &str) -> u32 {
    fs::metadata(machine.path(file)).unwrap().permissions().mode() & 0o777
}

#[test]
#[ignore = "slow; run .ci/run"]
fn a_server_without_its_data_directory_joins_again_but_starts_no_datacenter() {
    let first = Machine::new("server-1").initialized();
    let lost = Machine::new("server-2");
    step("join", || lost.join("", &first.invite("-server")));
    fs::remove_dir_all(lost.path("data")).unwrap();

    let before = lost.files();
    let init = lost.host_command("init").output().unwrap();
    assert!(String::from_utf8_lossy(&init.stderr).contains("this host was a server"), "{init:?}");
    assert!(lost.files() == before);

    // Without flags, it keeps its name, address and data directory.
    let mut join = tribune(&format!("join -config-dir={}", lost.path("config").display()));
    let joined = join.env("TRIBUNE_INVITATION", first.invite("-server -replace=server-2")).output().unwrap();
    assert!(joined.stdout.starts_with(b"server-2 is set up to join"), "{joined:?}");
    assert!(lost.read(AGENT_FILE).contains(&lost.address.to_string()) && lost.path(CA_KEY_FILE).exists());
}
