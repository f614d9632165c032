//! Tests of configured watches: which handlers run when the registry changes.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;
use tribune_agent::config::ConfigSource;

use crate::daemon::{put, start, start_from, text};

/// How long a busy machine may take to run a program.
const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// The lines of a file, as soon as they are as expected.
async fn wait_for(file: &Path, is_expected: impl Fn(&[String]) -> bool) -> Vec<String> {
    let reading = async {
        loop {
            let text = std::fs::read_to_string(file).unwrap_or_default();
            let lines: Vec<String> = text.lines().map(str::to_owned).collect();
            if is_expected(&lines) {
                return lines;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let read = tokio::time::timeout(TEST_TIMEOUT, reading).await;
    read.unwrap_or_else(|_| panic!("only this was written: {:?}", std::fs::read_to_string(file)))
}

async fn wait_for_lines(file: &Path, count: usize) -> Vec<String> {
    wait_for(file, |lines| lines.len() >= count).await
}

fn watch(subject: &str, output: &Path) -> String {
    format!("watches {{ {subject} args = [\"sh\", \"-c\", \"cat >> {}\"] }}\n", output.display())
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_runs_at_startup_and_on_changes_but_not_on_reload() {
    let dir = tempfile::tempdir().unwrap();
    let config = dir.path().join("a.hcl");
    let out = dir.path().join("out");
    let more = dir.path().join("more");
    let first = text(&dir.path().join("data"), "") + "\n" + &watch("type = \"key\" key = \"a\"", &out);
    std::fs::write(&config, &first).unwrap();
    let daemon = start_from(vec![ConfigSource::Path(config.clone())]).await.unwrap();
    assert_eq!(wait_for_lines(&out, 1).await, ["null"]);
    put(daemon.http_addresses[0], "/v1/kv/a", "1").await;
    assert!(wait_for_lines(&out, 2).await[1].contains("\"Value\":\"MQ==\""));

    std::fs::write(&config, first.clone() + &watch("type = \"keyprefix\" prefix = \"a\"", &more)).unwrap();
    daemon.reload().await.unwrap();
    wait_for_lines(&more, 1).await;
    put(daemon.http_addresses[0], "/v1/kv/a", "2").await;
    wait_for_lines(&more, 2).await;
    let seen = wait_for_lines(&out, 3).await;
    assert!(seen.len() == 3 && seen[2].contains("\"Value\":\"Mg==\""), "{seen:?}");

    // A removed watch does not run again.
    std::fs::write(&config, text(&dir.path().join("data"), "") + &watch("type = \"keyprefix\" prefix = \"a\"", &more))
        .unwrap();
    daemon.reload().await.unwrap();
    put(daemon.http_addresses[0], "/v1/kv/a", "3").await;
    assert_eq!(wait_for_lines(&more, 3).await.len(), 3);
    daemon.stop(false).await;
    assert_eq!(std::fs::read_to_string(&out).unwrap().lines().count(), 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn all_consul_watch_types_are_supported() {
    let dir = tempfile::tempdir().unwrap();
    let subjects = [
        ("type = \"services\"", "{\"consul\":[],\"own\":[],\"web\":[\"a\"]}"),
        ("type = \"nodes\"", "[{\"ID\":"),
        ("type = \"service\" service = \"web\" tag = \"a\" passingonly = true", "[{\"Node\":"),
        ("type = \"checks\" state = \"any\"", "[{\"Node\":"),
        ("type = \"checks\" service = \"web\"", "[{\"Node\":"),
        ("type = \"event\" name = \"go\"", "[{\"ID\":"),
        (
            "type = \"agent_service\" service_id = \"own\"",
            "{\"ID\":\"own\",\"Service\":\"own\",\"Tags\":[],\"Meta\":{},\"Port\":81",
        ),
    ];

    let file = |number: usize| dir.path().join(number.to_string());
    let watches: String = subjects.iter().enumerate().map(|(at, (subject, _))| watch(subject, &file(at))).collect();
    let own = "service { name = \"own\" port = 80 }\n";
    let daemon = start(&dir.path().join("data"), &format!("{own}{watches}")).await.unwrap();
    let address = daemon.http_addresses[0];
    for number in 0..subjects.len() {
        wait_for_lines(&file(number), 1).await;
    }

    let web = "{\"Name\":\"web\",\"Tags\":[\"a\"],\"Check\":{\"TTL\":\"1h\",\"Status\":\"passing\"}}";
    put(address, "/v1/agent/service/register", web).await;
    put(address, "/v1/event/fire/go", "").await;
    put(address, "/v1/agent/service/register", "{\"Name\":\"own\",\"Port\":81}").await;
    for (number, (_, begins)) in subjects.iter().enumerate() {
        wait_for(&file(number), |lines| lines.last().is_some_and(|last| last.starts_with(begins))).await;
    }
    daemon.stop(false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_handler_can_be_called_by_http() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let dir = tempfile::tempdir().unwrap();
    let url = format!("http://{}/hook", listener.local_addr().unwrap());
    let config = format!("http_handler_config {{ path = {url:?} header {{ x-for = [\"a\", \"b\"] }} }}");
    let watches = format!("watches {{ type = \"key\" key = \"a\" handler_type = \"http\" {config} }}");
    let daemon = start(dir.path(), &watches).await.unwrap();
    let (mut stream, _) = tokio::time::timeout(TEST_TIMEOUT, listener.accept()).await.unwrap().unwrap();
    let mut request = String::new();
    while !request.ends_with("null\n") {
        let mut bytes = [0; 1024];
        let length = stream.read(&mut bytes).await.unwrap();
        assert!(length > 0, "{request}");
        request.push_str(&String::from_utf8_lossy(&bytes[..length]));
    }

    stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n").await.unwrap();
    assert!(request.starts_with("POST /hook HTTP/1.1\r\n"), "{request}");
    for header in ["x-consul-index: ", "content-type: application/json", "x-for: a", "x-for: b"] {
        assert!(request.contains(header), "{header}: {request}");
    }
    daemon.stop(false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn https_handler_is_verified_with_the_configured_ca() {
    let dir = tempfile::tempdir().unwrap();
    let at = |name: &str| dir.path().join(name);
    for line in ["tls ca create", "tls cert create -server -additional-ipaddress=127.0.0.1"] {
        let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_tribune"));
        assert!(command.args(line.split(' ')).current_dir(dir.path()).output().unwrap().status.success());
    }

    let certificate = at("dc1-server-consul-0.pem");
    let key = at("dc1-server-consul-0-key.pem");
    let chain = CertificateDer::pem_file_iter(certificate).unwrap().map(Result::unwrap).collect();
    let tls = ServerConfig::builder_with_provider(tribune_trust_store::crypto_provider());
    let tls = tls.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
    let tls = tls.with_single_cert(chain, PrivateKeyDer::from_pem_file(key).unwrap()).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("https://{}/hook", listener.local_addr().unwrap());
    let handler = format!("handler_type = \"http\" http_handler_config {{ path = {url:?} }}");
    let ca_file = at("consul-agent-ca.pem");
    let config = format!("ca_file = {ca_file:?} watches {{ type = \"key\" key = \"a\" {handler} }}");
    let daemon = start(&at("data"), &config).await.unwrap();
    let (stream, _) = tokio::time::timeout(TEST_TIMEOUT, listener.accept()).await.unwrap().unwrap();
    let mut stream = TlsAcceptor::from(Arc::new(tls)).accept(stream).await.expect("the certificate is accepted");
    let mut begin = [0; 4];
    stream.read_exact(&mut begin).await.unwrap();
    assert_eq!(&begin, b"POST");
    drop(stream);
    daemon.stop(false).await;
}
