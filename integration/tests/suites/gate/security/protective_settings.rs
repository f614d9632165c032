//! The setting for cipher suites takes effect.

use std::net::TcpStream;
use std::process::Command;

use serde_json::json;
use tribune_integration::{CertificateAuthority, Client, NodeSettings, Program, TestNode, eventually, free_port};

use crate::LIMIT;

#[test]
#[ignore = "needs openssl; run .ci/run"]
fn only_the_listed_cipher_suites_are_negotiated() {
    let openssl = Client::find("openssl").unwrap();
    let authority = CertificateAuthority::create(&Program::under_test()).unwrap();
    let port = free_port().unwrap();
    let mut configuration = authority.server("dc1").unwrap().configuration();
    configuration["verify_incoming"] = json!(false);
    configuration["ports"] = json!({"https": port});
    configuration["tls_cipher_suites"] = json!("TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384");

    let _node = TestNode::start_with(NodeSettings { configuration, ..NodeSettings::default() }).unwrap();
    let address = format!("127.0.0.1:{port}");
    eventually("HTTPS is served", LIMIT, || Ok(TcpStream::connect(&address).is_ok())).unwrap();
    let connects = |suite: &str| {
        let arguments = ["s_client", "-tls1_2", "-cipher", suite, "-connect", &address];
        Command::new(&openssl).args(arguments).output().unwrap().status.success()
    };
    assert!(connects("ECDHE-ECDSA-AES256-GCM-SHA384") && !connects("ECDHE-ECDSA-AES128-GCM-SHA256"));
}
