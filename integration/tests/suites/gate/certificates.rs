//! Certificate verification on a server's ports: certificates that are missing, expired, from another CA or for the
//! wrong role.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

use serde_json::json;
use tribune_integration::{
    CertificateAuthority, CertificateFiles, Client, ClusterSettings, Program, Request, TestCluster, eventually,
    free_port, long_election_timeout, skip,
};

/// How long curl may take for one request.
const SECONDS: &str = "20";

/// The outcome of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AccessResult {
    /// No request was let through at all.
    Refused,
    /// The request was denied.
    Forbidden,
    /// The request succeeded.
    Allowed,
}

/// Sends a request with curl, as an independent client.
fn request_with_curl(
    curl: &Path,
    to: SocketAddr,
    identity: Option<&CertificateFiles>,
    method: &str,
    path: &str,
) -> (AccessResult, String) {
    let mut command = Command::new(curl);
    command.args(["--silent", "--show-error", "--insecure", "--http2", "--max-time", SECONDS]);
    command.args(["--output", "/dev/null", "--write-out", "%{http_code}", "--request", method]);
    if let Some(identity) = identity {
        command.arg("--cert").arg(&identity.certificate).arg("--key").arg(&identity.key);
    }

    let output = command.arg(format!("https://{to}{path}")).output().unwrap();
    let code = String::from_utf8_lossy(&output.stdout).into_owned();
    let text = format!("{code} {}", String::from_utf8_lossy(&output.stderr));
    let result = if !output.status.success() {
        AccessResult::Refused
    } else if matches!(code.as_str(), "401" | "403") {
        AccessResult::Forbidden
    } else {
        AccessResult::Allowed
    };
    (result, text)
}

#[test]
#[ignore = "slow; run .ci/run"]
fn ports_accept_only_authorized_certificates() {
    use AccessResult::{Allowed, Forbidden, Refused};

    if Program::under_test().is_consul() {
        return skip("its ports speak another protocol");
    }
    let curl = Client::find("curl").unwrap();
    let program = Program::under_test();
    let own = CertificateAuthority::create(&program).unwrap();
    let other = CertificateAuthority::create(&program).unwrap();
    let https = free_port().unwrap();
    let settings = ClusterSettings {
        servers: 1,
        federated: true,
        configuration: long_election_timeout(),
        ..ClusterSettings::default()
    };
    let locations = settings.locations().unwrap();
    let mut extra = own.server("dc1").unwrap().configuration();
    extra["ports"] = json!({"https": https});

    let mut cluster = TestCluster::launch(settings, locations, &[extra]).unwrap();
    cluster.wait_formed().unwrap();
    let location = cluster.location(0);
    let at = |port: u16| SocketAddr::from((location.host.address, port));
    let rpc = at(location.ports.server);
    let wan = at(location.ports.serf_wan);
    let https = at(https);

    let server = own.server("dc1").unwrap();
    let client = own.client("dc1").unwrap();
    let remote_server = own.server("dc2").unwrap();
    let remote_client = own.client("dc2").unwrap();
    let expired = own.expired("server", "dc1").unwrap();
    let not_yet_valid = own.not_yet("server", "dc1").unwrap();
    let remote_expired = own.expired("server", "dc2").unwrap();
    let forged = other.server("dc1").unwrap();
    let remote_forged = other.server("dc2").unwrap();
    let read = ("GET", "/v1/status/leader");
    let vote = ("POST", "/raft/vote");

    // A caller that may read the catalog cannot reach agent endpoints, however the path is encoded.
    let stop = ("PUT", "/v1/agent/leave");
    let stop_escaped = ("PUT", "/v1/%61gent/leave");
    let link = ("POST", "/rpc/link");
    let cases = [
        ("a server of this datacenter on the RPC port", rpc, Some(&server), read, Allowed),
        ("nobody on the RPC port", rpc, None, read, Refused),
        ("an expired certificate on the RPC port", rpc, Some(&expired), read, Refused),
        ("a certificate before its time on the RPC port", rpc, Some(&not_yet_valid), read, Refused),
        ("another authority on the RPC port", rpc, Some(&forged), vote, Refused),
        ("a client agent that votes", rpc, Some(&client), vote, Forbidden),
        ("a client agent that asks", rpc, Some(&client), read, Allowed),
        ("a client agent that stops the server", rpc, Some(&client), stop, Forbidden),
        ("a client agent that does so in disguise", rpc, Some(&client), stop_escaped, Forbidden),
        ("a server of another datacenter that votes", rpc, Some(&remote_server), vote, Refused),
        ("a client agent of another datacenter that votes", rpc, Some(&remote_client), vote, Refused),
        ("a server of another datacenter that opens a link", wan, Some(&remote_server), link, Allowed),
        ("one that asks before it has joined", wan, Some(&remote_server), read, Forbidden),
        ("nobody on the WAN port", wan, None, link, Refused),
        ("an expired certificate on the WAN port", wan, Some(&remote_expired), link, Refused),
        ("another authority on the WAN port", wan, Some(&remote_forged), link, Refused),
        ("a client agent on the WAN port", wan, Some(&remote_client), link, Refused),
        ("a client agent over HTTPS", https, Some(&client), read, Allowed),
        ("nobody over HTTPS", https, None, read, Refused),
        ("an expired certificate over HTTPS", https, Some(&expired), read, Refused),
        ("another authority over HTTPS", https, Some(&forged), read, Refused),
    ];
    let wrong: Vec<_> = cases
        .into_iter()
        .filter_map(|(caller, to, identity, (method, path), expected)| {
            let (result, output) = request_with_curl(&curl, to, identity, method, path);
            (result != expected).then(|| format!("{caller}: {result:?} instead of {expected:?}: {output}"))
        })
        .collect();
    assert!(wrong.is_empty(), "{}\n{}", wrong.join("\n"), cluster.log_tails());
    cluster.write("after", "fine").unwrap();
}

/// Consul's agents would talk in plaintext. Whichever side has the certificate, the client agent's log has the remedy.
#[test]
#[ignore = "slow; run .ci/run"]
fn a_certificate_that_is_meant_for_https_is_reported_with_its_remedy() {
    const CLIENT: usize = 1;
    let authority = CertificateAuthority::create(&Program::Tribune).unwrap();
    let own = authority.server("dc1").unwrap();
    let files = json!({"ca_file": own.authority, "cert_file": own.certificate, "key_file": own.key});
    for (holder, failure) in [(CLIENT, "the peer does not use TLS"), (0, "the peer uses TLS but this node does not")] {
        let settings = ClusterSettings { program: Program::Tribune, servers: 1, clients: 1, ..Default::default() };
        let locations = settings.locations().unwrap();
        let https = format!("https://{}:{}", locations[holder].host.address, locations[holder].ports.serf_wan);
        let mut extra = [json!({}), json!({})];
        extra[holder] = files.clone();
        extra[holder]["ports"] = json!({"https": locations[holder].ports.serf_wan});
        let mut cluster = TestCluster::launch(settings, locations, &extra).unwrap();

        let has_remedy = |line: &str| line.contains(failure) && line.contains("to the block tls.https");
        let reported = || Ok(cluster.node(CLIENT).log().lines().any(has_remedy));
        eventually("the remedy", crate::LIMIT, reported).unwrap_or_else(|_| panic!("{}", cluster.log_tails()));
        let warning = "ca_file also requires TLS between agents";
        assert!(cluster.node(holder).log().contains(warning), "{}", cluster.log_tails());

        let moved = json!({"ca_file": "", "cert_file": "", "key_file": "", "tls": {"https": files}});
        cluster.node_mut(holder).configure(&moved).unwrap();
        cluster.kill(holder).unwrap();
        cluster.restart(holder).unwrap();
        cluster.wait_formed().unwrap();
        cluster.send_until_ok(CLIENT, &Request::new("PUT", "/v1/kv/reached")).unwrap();
        assert!(!cluster.node(holder).log().contains(warning));
        let mut command = Command::new(Program::Tribune.path().unwrap());
        command.args(["kv", "get", "-http-addr", &https, "-tls-server-name=server.dc1.consul", "-ca-file"]);
        let output = command.arg(&own.authority).arg("reached").output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }
}
