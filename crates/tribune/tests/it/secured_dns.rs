//! Tests of DNS over TLS and HTTPS with hickory's client.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use hickory_net::h2::HttpsClientStream;
use hickory_net::runtime::TokioRuntimeProvider;
use hickory_net::tls::tls_exchange;
use hickory_net::xfer::{DnsExchange, FirstAnswer as _};
use hickory_net::{DnsHandle as _, NetError};
use hickory_proto::op::{DnsRequestOptions, Query};
use hickory_proto::rr::{Name, RData, RecordType};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tribune_agent::config::ConfigSource;

use crate::daemon::{start_from, text};

/// Timeout for one response.
const TEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Creates a CA and a server certificate in `dir`, replacing any existing ones.
fn make_certificates(dir: &Path) {
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.extension().is_some_and(|extension| extension == "pem") {
            std::fs::remove_file(path).unwrap();
        }
    }
    for arguments in [["tls", "ca", "create"].as_slice(), &["tls", "cert", "create", "-server"]] {
        let mut command = Command::new(env!("CARGO_BIN_EXE_tribune"));
        assert!(command.args(arguments).current_dir(dir).output().unwrap().status.success());
    }
}

/// Returns the runtime for the client's tasks. They stop when its last clone is dropped, so one is retained.
fn runtime() -> TokioRuntimeProvider {
    static RUNTIME: LazyLock<TokioRuntimeProvider> = LazyLock::new(TokioRuntimeProvider::new);
    RUNTIME.clone()
}

/// A client that trusts the CA that is in `dir` now.
fn client_config(dir: &Path) -> ClientConfig {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(dir.join("consul-agent-ca.pem")).unwrap()).unwrap();
    let builder = ClientConfig::builder_with_provider(tribune_trust_store::crypto_provider());
    builder.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots).with_no_client_auth()
}

async fn connect_tls(
    server: SocketAddr,
    mut config: ClientConfig,
) -> Result<DnsExchange<TokioRuntimeProvider>, NetError> {
    config.alpn_protocols = vec![b"dot".to_vec()];
    let name = ServerName::try_from("localhost").unwrap();
    tls_exchange(server, name, config, TEST_TIMEOUT, None, runtime()).await
}

async fn connect_https(server: SocketAddr, config: ClientConfig) -> DnsExchange<TokioRuntimeProvider> {
    let builder = HttpsClientStream::builder(Arc::new(config), runtime());
    builder.exchange(server, "localhost".into(), "/dns-query".into()).await.unwrap()
}

/// The address of the node "one".
async fn resolve_address(connection: &DnsExchange<TokioRuntimeProvider>) -> String {
    let question = Query::query(Name::from_ascii("one.node.consul.").unwrap(), RecordType::A);
    let answer = connection.lookup(question, DnsRequestOptions::default()).first_answer();
    let answer = tokio::time::timeout(TEST_TIMEOUT, answer).await.unwrap().unwrap();
    match &answer.answers[0].data {
        RData::A(address) => address.to_string(),
        other => panic!("{other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn encrypted_dns_returns_the_same_records() {
    let dir = tempfile::tempdir().unwrap();
    let data_dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    make_certificates(dir);
    let file = |name: &str| dir.join(name);
    // The HTTPS API requires a client certificate. DNS does not, as over UDP.
    let more = format!(
        "ports {{ dns_tls = \"auto\" dns_https = \"auto\" }} tls {{ https {{ ca_file = {:?} cert_file = {:?} key_file = {:?} \
         verify_incoming = true }} }}",
        file("consul-agent-ca.pem"),
        file("dc1-server-consul-0.pem"),
        file("dc1-server-consul-0-key.pem"),
    );
    let daemon = start_from(vec![ConfigSource::Fragment(text(data_dir.path(), &more))]).await.unwrap();
    let over_tls = daemon.dns_tls_addresses[0];
    let over_https = daemon.dns_https_addresses[0];

    // The node is in the catalog as soon as there is a leader.
    let connection = connect_tls(over_tls, client_config(dir)).await.unwrap();
    let registered = async {
        let question = || Query::query(Name::from_ascii("one.node.consul.").unwrap(), RecordType::A);
        while connection
            .lookup(question(), DnsRequestOptions::default())
            .first_answer()
            .await
            .is_ok_and(|answer| answer.answers.is_empty())
        {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT * 3, registered).await.unwrap();
    assert_eq!(resolve_address(&connection).await, "127.0.0.1");
    assert_eq!(resolve_address(&connect_https(over_https, client_config(dir)).await).await, "127.0.0.1");

    // Another certificate, without a restart.
    let former = client_config(dir);
    make_certificates(dir);
    daemon.reload().await.unwrap();
    assert!(connect_tls(over_tls, former).await.is_err());
    assert_eq!(resolve_address(&connect_tls(over_tls, client_config(dir)).await.unwrap()).await, "127.0.0.1");
    assert_eq!(resolve_address(&connect_https(over_https, client_config(dir)).await).await, "127.0.0.1");
    daemon.stop(false).await;
}
