//! Checks that every example configuration loads without errors or warnings and yields the intended settings.

use std::path::{Path, PathBuf};

use tribune_agent::config::settings::Settings;
use tribune_agent::config::{ConfigSource, ConfigSources};
use tribune_core::DatacenterName;
use tribune_core::acl::DefaultPolicy;
use tribune_net::ca::{self, CaRequest, CertificateHolder, CertificateRequest};

/// The examples whose agents listen on the network, each with the holder and the datacenter of its certificate.
const NETWORK_EXAMPLES: [(&str, CertificateHolder, &str); 4] = [
    ("server.hcl", CertificateHolder::Server, "dc1"),
    ("dc1-server.hcl", CertificateHolder::Server, "dc1"),
    ("dc1-client.hcl", CertificateHolder::Client, "dc1"),
    ("dc2-server.hcl", CertificateHolder::Server, "dc2"),
];

fn try_read(names: &[&str], overrides: &str) -> Result<Settings, String> {
    let dir = PathBuf::from(concat!(env!("CARGO_MANIFEST_DIR"), "/../../configs"));
    let mut files: Vec<_> = names.iter().map(|name| ConfigSource::Path(dir.join(name))).collect();
    files.push(ConfigSource::Fragment(overrides.to_owned()));
    let sources = ConfigSources { files, ..ConfigSources::default() };
    let (settings, warnings) = Settings::read(&sources).map_err(|error| error.to_string())?;
    assert_eq!(warnings, [], "{names:?}");
    Ok(settings)
}

fn read(names: &[&str]) -> Settings {
    try_read(names, "").unwrap()
}

/// Reads an example with the certificates and the gossip key that an operator supplies.
fn read_completed(names: &[&str]) -> Settings {
    let (_, holder, datacenter) = NETWORK_EXAMPLES.into_iter().find(|(name, ..)| *name == names[0]).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let certificates = certificates(dir.path(), holder, datacenter);
    try_read(names, &format!("{certificates}\nencrypt = \"AQEBAQEBAQEBAQEBAQEBAQ==\"")).unwrap()
}

#[test]
fn examples_for_a_network_are_secure_and_need_a_gossip_key_of_their_own() {
    for (name, holder, datacenter) in NETWORK_EXAMPLES {
        let dir = tempfile::tempdir().unwrap();
        let refused = try_read(&[name], &certificates(dir.path(), holder, datacenter)).map(drop).unwrap_err();
        assert!(refused.contains("encrypt is not a valid gossip key"), "{name}: {refused}");

        let settings = read_completed(&[name]);
        assert!(settings.tls.trust.requires_certificate(), "{name}");
        assert!(settings.acl.enabled && settings.acl.default_policy == DefaultPolicy::Deny, "{name}");
        assert!(settings.network.http.iter().all(|address| address.ip().is_loopback()), "{name}");
    }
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
    let settings = read_completed(&["server.hcl", "services.hcl"]);
    assert_eq!(settings.definitions.services.len(), 2);
    assert_eq!(settings.definitions.checks.len(), 1);
    assert_eq!(settings.dns.recursors.len(), 2);
}

#[test]
fn federation_examples_are_consistent() {
    let [dc1, client, dc2] = ["dc1-server.hcl", "dc1-client.hcl", "dc2-server.hcl"].map(|name| read_completed(&[name]));
    assert_eq!((dc1.datacenter.as_str(), dc2.datacenter.as_str()), ("dc1", "dc2"));
    assert_eq!(client.datacenter, dc1.datacenter);
    for (local, remote) in [(&dc1, &dc2), (&dc2, &dc1)] {
        let joined = &local.cluster.wan.retry_join;
        let advertised = remote.network.advertise_wan.to_string();
        assert!(joined.contains(&advertised), "{advertised} is not among {joined:?}");
    }
    assert!([&client, &dc2].iter().all(|other| other.primary_datacenter == dc1.datacenter));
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
