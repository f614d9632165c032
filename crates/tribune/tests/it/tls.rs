//! Runs `tribune tls` in a temporary directory and checks the files that it creates.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use tempfile::TempDir;
use tribune_core::DatacenterName;
use tribune_net::{PeerRole, TlsCredentials, TlsFiles};

struct TestDir(TempDir);

struct TlsCommandOutput {
    is_done: bool,
    out: String,
    err: String,
}

impl TestDir {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    /// Runs a command in the directory.
    fn run(&self, line: &str) -> TlsCommandOutput {
        let mut command = Command::new(env!("CARGO_BIN_EXE_tribune"));
        let output = command.args(line.split(' ')).current_dir(self.0.path()).output().unwrap();
        let text = |bytes: Vec<u8>| String::from_utf8(bytes).unwrap();
        TlsCommandOutput { is_done: output.status.success(), out: text(output.stdout), err: text(output.stderr) }
    }

    fn done(&self, line: &str, expected: &str) {
        let TlsCommandOutput { is_done, out, err } = self.run(line);
        assert!(is_done, "{line}: {err}");
        assert_eq!(out, expected, "{line}");
    }

    fn refused(&self, line: &str, expected: &str) {
        let TlsCommandOutput { is_done, out, err } = self.run(line);
        assert!(!is_done && out.is_empty() && err.contains(expected), "{line}: {out} {err}");
    }

    fn load(&self, name: &str) -> TlsCredentials {
        let path = |file: String| Some(self.0.path().join(file));
        let files = TlsFiles {
            ca_file: path("consul-agent-ca.pem".to_owned()),
            cert_file: path(format!("{name}.pem")),
            key_file: path(format!("{name}-key.pem")),
            ..TlsFiles::default()
        };
        TlsCredentials::load(&files, "consul").unwrap()
    }

    fn mode(&self, file: &str) -> u32 {
        fs::metadata(self.0.path().join(file)).unwrap().permissions().mode() & 0o777
    }
}

#[test]
fn a_ca_and_certificates_are_made_as_in_consul() {
    let dir = TestDir::new();
    dir.done("tls ca create", "==> Saved consul-agent-ca.pem\n==> Saved consul-agent-ca-key.pem\n");
    dir.done(
        "tls cert create -server -dc dc2 -node alpha -additional-dnsname=gateway.example -additional-ipaddress 10.0.0.1",
        "==> Using consul-agent-ca.pem and consul-agent-ca-key.pem\n==> Saved dc2-server-consul-0.pem\n==> Saved \
         dc2-server-consul-0-key.pem\n",
    );
    dir.done(
        "tls cert create -client",
        "==> Using consul-agent-ca.pem and consul-agent-ca-key.pem\n==> Saved dc1-client-consul-0.pem\n==> Saved \
         dc1-client-consul-0-key.pem\n",
    );

    let again = dir.run("tls cert create --client --days 10").out;
    assert!(again.contains("==> Saved dc1-client-consul-1.pem\n"), "{again}");
    let cli = dir.run("tls cert create -cli").out;
    assert!(cli.contains("==> Saved dc1-cli-consul-0.pem\n"), "{cli}");

    for key in ["consul-agent-ca-key.pem", "dc2-server-consul-0-key.pem"] {
        assert_eq!(dir.mode(key), 0o600, "{key}");
    }
    let dc1 = DatacenterName::new("dc1").unwrap();
    let dc2 = DatacenterName::new("dc2").unwrap();
    assert_eq!(dir.load("dc2-server-consul-0").identity(&dc2).unwrap().role, PeerRole::Server);
    assert_eq!(dir.load("dc1-client-consul-0").identity(&dc1).unwrap().role, PeerRole::Client);
    assert_eq!(dir.load("dc1-cli-consul-0").identity(&dc1), None);
}

#[test]
fn existing_ca_is_never_overwritten() {
    let dir = TestDir::new();
    dir.run("tls ca create");
    let before = fs::read(dir.0.path().join("consul-agent-ca-key.pem")).unwrap();
    dir.refused("tls ca create", "consul-agent-ca.pem already exists");
    fs::remove_file(dir.0.path().join("consul-agent-ca.pem")).unwrap();
    dir.refused("tls ca create", "consul-agent-ca-key.pem already exists");
    assert_eq!(fs::read(dir.0.path().join("consul-agent-ca-key.pem")).unwrap(), before);
    assert!(!dir.0.path().join("consul-agent-ca.pem").exists());
    dir.done(
        "tls ca create -domain Example.Org. -name-constraint -additional-name-constraint other.example -days=30",
        "==> Saved example.org-agent-ca.pem\n==> Saved example.org-agent-ca-key.pem\n",
    );
}

#[test]
fn invalid_tls_arguments_are_explained() {
    let dir = TestDir::new();
    dir.refused("tls cert create -server", "create a CA here with `tribune tls ca create`");
    dir.run("tls ca create");
    dir.refused("tls cert create", "Please provide either -server, -client, or -cli");
    dir.refused("tls cert create -server -client", "Please provide either -server, -client, or -cli");
    dir.refused("tls cert create -client -node a", "-node requires -server");
    dir.refused("tls cert create -client -dc ../x", "-dc must consist of");
    dir.refused("tls cert create -client -domain a/b", "-domain must be a DNS domain");
    dir.refused("tls cert create -client -days 0", "cannot be valid for 0 days");
    dir.refused("tls cert create -client -days 99999999", "cannot be valid for 99999999 days");
    dir.refused("tls cert create -client -additional-dnsname a/b", "\"a/b\" is not a valid certificate name");
    dir.refused("tls cert create -client -additional-ipaddress x", "invalid value 'x'");
    dir.refused("tls cert create -client -key no.pem", "Error reading no.pem");
    dir.refused("tls cert create -client -key consul-agent-ca.pem", "invalid CA certificate or key");
    dir.refused("tls ca create -domain x -additional-name-constraint y", "requires -name-constraint");
    dir.run("tls cert create -client");
    dir.refused(
        "tls cert create -client -ca dc1-client-consul-0.pem -key dc1-client-consul-0-key.pem",
        "not a CA certificate",
    );
    dir.refused(
        "tls cert create -client -ca consul-agent-ca.pem -key dc1-client-consul-0-key.pem",
        "key does not match",
    );
}
