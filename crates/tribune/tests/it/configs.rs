//! Checks that every example configuration loads without errors or warnings and yields the intended settings.

use std::path::{Path, PathBuf};

use tribune_agent::config::settings::Settings;
use tribune_agent::config::{ConfigSource, ConfigSources};
use tribune_core::DatacenterName;
use tribune_net::ca::{self, CaRequest, CertificateHolder, CertificateRequest};

fn read(names: &[&str]) -> Settings {
    let dir = PathBuf::from(concat!(env!("CARGO_MANIFEST_DIR"), "/../../configs"));
    let files = names.iter().map(|name| ConfigSource::Path(dir.join(name))).collect();
    let sources = ConfigSources { files, ..ConfigSources::default() };
    let (settings, warnings) = Settings::read(&sources).unwrap();
    assert_eq!(warnings, [], "{names:?}");
    settings
}

#[test]
fn the_single_server_is_the_same_in_hcl_and_json() {
    let hcl = read(&["single.hcl"]);
    let json = read(&["single.json"]);
    assert_eq!(hcl.network, json.network);
    assert_eq!(hcl.definitions, json.definitions);
    assert_eq!(hcl.definitions.services.len(), 1);
}

#[test]
fn production_server_example_loads_with_its_services() {
    let settings = read(&["server.hcl", "services.hcl"]);
    assert_eq!(settings.network.http.len(), 2);
    assert_eq!(settings.definitions.services.len(), 2);
    assert_eq!(settings.definitions.checks.len(), 1);
    assert_eq!(settings.dns.recursors.len(), 2);
}

/// The files use the certificate paths of an installation, which the test replaces with its own.
#[test]
fn federation_examples_are_consistent() {
    let [dc1, client, dc2] = ["dc1-server", "dc1-client", "dc2-server"].map(|name| {
        let dir = tempfile::tempdir().unwrap();
        let holder = if name.ends_with("client") { CertificateHolder::Client } else { CertificateHolder::Server };
        let certificates = certificates(dir.path(), holder, &name[..3]);
        let example = PathBuf::from(concat!(env!("CARGO_MANIFEST_DIR"), "/../../configs"));
        let files = vec![ConfigSource::Path(example.join(format!("{name}.hcl"))), ConfigSource::Fragment(certificates)];
        let (settings, warnings) = Settings::read(&ConfigSources { files, ..ConfigSources::default() }).unwrap();
        assert_eq!(warnings, [], "{name}");
        settings
    });
    assert_eq!((dc1.datacenter.as_str(), dc2.datacenter.as_str()), ("dc1", "dc2"));
    assert_eq!(client.datacenter, dc1.datacenter);
    for (local, remote) in [(&dc1, &dc2), (&dc2, &dc1)] {
        let joined = &local.cluster.wan.retry_join;
        let advertised = remote.network.advertise_wan.to_string();
        assert!(joined.contains(&advertised), "{advertised} is not among {joined:?}");
    }
    let key = |settings: &Settings| settings.cluster.gossip_key.clone();
    assert!(key(&dc1).is_some() && key(&dc1) == key(&client) && key(&dc1) != key(&dc2));
}

/// Makes a certificate and names its files.
fn certificates(dir: &Path, holder: CertificateHolder, datacenter: &str) -> String {
    let ca = ca::create_ca(&CaRequest::default()).unwrap();
    let datacenter = DatacenterName::new(datacenter).unwrap();
    let pem = ca::issue_certificate(&ca, &CertificateRequest::new(holder, datacenter, "consul")).unwrap();
    let file = |name: &str, text: &str| {
        let path = dir.join(name);
        std::fs::write(&path, text).unwrap();
        path.display().to_string()
    };
    let ca = file("ca.pem", &ca.certificate);
    let certificate = file("cert.pem", &pem.certificate);
    let key = file("key.pem", &pem.key);
    format!("ca_file = {ca:?}\ncert_file = {certificate:?}\nkey_file = {key:?}")
}

/// A file that no test reads would rot.
#[test]
fn every_example_configuration_is_tested() {
    let dir = PathBuf::from(concat!(env!("CARGO_MANIFEST_DIR"), "/../../configs"));
    let mut names: Vec<String> = std::fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .filter(|name| name.ends_with(".hcl") || name.ends_with(".json"))
        .collect();
    names.sort();

    let expected = [
        "dc1-client.hcl",
        "dc1-server.hcl",
        "dc2-server.hcl",
        "server.hcl",
        "services.hcl",
        "single.hcl",
        "single.json",
    ];
    assert_eq!(names, expected);
}
