//! Realistic configurations and whether Tribune and Consul 1.21.4 accept each. The table next to the files explains the
//! differences.
//!
//! An opt-in test verifies the Consul column, with the binary in `TRIBUNE_TEST_PEER`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;
use tribune_agent::config::settings::Settings;
use tribune_agent::config::{ConfigSource, ConfigSources};

const FIXTURE_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/configurations");

/// A row of the table.
struct Verdict {
    file: String,
    tribune: String,
    consul: String,
    /// Tribune's error message, or the reason why Consul rejects a file that Tribune accepts.
    reason: String,
}

fn read_verdicts() -> Vec<Verdict> {
    let table = fs::read_to_string(Path::new(FIXTURE_DIR).join("README.md")).unwrap();
    let rows = table.lines().filter(|line| line.starts_with("| `"));
    rows.map(|line| {
        let mut cells = line.trim_matches('|').split(" | ").map(|cell| cell.trim().trim_matches('`').to_owned());
        let mut next = || cells.next().unwrap();
        Verdict { file: next(), tribune: next(), consul: next(), reason: next() }
    })
    .collect()
}

/// Writes the files with certificates in place of `@TLS@`, and supplies an address for those that specify none.
fn prepare_files() -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    let run = |line: &str| {
        let created =
            Command::new(env!("CARGO_BIN_EXE_tribune")).args(line.split(' ')).current_dir(dir.path()).output();
        assert!(created.unwrap().status.success(), "{line}");
    };
    run("tls ca create");
    fs::write(dir.path().join("host.json"), r#"{"advertise_addr": "10.20.0.99"}"#).unwrap();
    fs::write(dir.path().join("networks.hcl"), r#"unauthenticated_networks = ["0.0.0.0/0", "::/0"]"#).unwrap();
    for verdict in read_verdicts() {
        let fixture = Path::new(FIXTURE_DIR).join(&verdict.file);
        let text = fs::read_to_string(&fixture).unwrap();
        let certificates = dir.path().join(format!("{}.tls", verdict.file));
        fs::write(dir.path().join(verdict.file), text.replace("@TLS@", certificates.to_str().unwrap())).unwrap();
        if !text.contains("@TLS@") {
            continue;
        }

        let sources = ConfigSources { files: vec![ConfigSource::Path(fixture)], ..ConfigSources::default() };
        let dc = Settings::read_keys_only(&sources).map_or("dc1".to_owned(), |(it, _)| it.datacenter.to_string());
        run(&format!("tls cert create -server -dc {dc}"));
        fs::create_dir(&certificates).unwrap();
        fs::copy(dir.path().join("consul-agent-ca.pem"), certificates.join("ca.pem")).unwrap();
        for suffix in [".pem", "-key.pem"] {
            let created = dir.path().join(format!("{dc}-server-consul-0{suffix}"));
            fs::rename(created, certificates.join(format!("server{suffix}"))).unwrap();
        }
    }
    dir
}

/// Returns `accepted` or `refused`, and the output.
fn validate(program: &str, dir: &Path, files: &[&str]) -> (&'static str, String) {
    let mut command = Command::new(program);
    let output = command.args(["validate", "host.json"]).args(files).current_dir(dir).output().unwrap();
    let text = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap()).concat();
    (if output.status.success() { "accepted" } else { "refused" }, text)
}

#[test]
fn configurations_validate_as_the_table_specifies() {
    let dir = prepare_files();
    let mut wrong = Vec::new();
    for Verdict { file, tribune, reason, .. } in read_verdicts() {
        let (verdict, output) = validate(env!("CARGO_BIN_EXE_tribune"), dir.path(), &["networks.hcl", &file]);
        if verdict != tribune || (verdict == "refused" && !output.contains(&reason)) {
            wrong.push(format!("{file}: {verdict}\n{output}"));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
#[ignore = "needs Consul; run .ci/consul"]
fn consul_validates_configurations_as_the_table_specifies() {
    let consul = std::env::var("TRIBUNE_TEST_PEER").expect("set TRIBUNE_TEST_PEER to a Consul binary");
    let dir = prepare_files();
    for Verdict { file, consul: expected, .. } in read_verdicts() {
        let (verdict, output) = validate(&consul, dir.path(), &[&file]);
        assert_eq!(verdict, expected, "{file}: {output}");
    }
}

#[test]
fn every_file_is_in_the_table() {
    let entries = fs::read_dir(FIXTURE_DIR).unwrap().map(|entry| PathBuf::from(entry.unwrap().file_name()));
    let mut files: Vec<_> = entries.filter(|name| name.extension().is_none_or(|kind| kind != "md")).collect();
    files.sort();
    let mut listed: Vec<_> = read_verdicts().into_iter().map(|verdict| PathBuf::from(verdict.file)).collect();
    listed.sort();
    assert_eq!(files, listed);
}
