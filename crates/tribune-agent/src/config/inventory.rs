//! Tests that each key of current Consul is treated as `inventory.txt` states.

use std::time::Duration;

use super::settings::Settings;
use super::{ConfigSource, ConfigSources, KeyEffect};

fn sources_with(key: &str, value: &str) -> ConfigSources {
    let text = format!("{} = {value}{}", key.replace('.', " { "), " }".repeat(key.matches('.').count()));
    ConfigSources { files: vec![ConfigSource::Fragment(text)], is_dev: true, ..ConfigSources::default() }
}

/// Returns the inventory's word for the treatment of a value, or the error for its key or type.
fn treatment(key: &str, value: &str) -> Result<&'static str, String> {
    let mut config = sources_with(key, value).read();
    Settings::resolve(&mut config);
    let warnings = config.check_keys().map_err(|error| error.to_string())?;
    if config.refusals.iter().any(|refusal| refusal.text.contains("cannot be enforced")) {
        return Ok("refused");
    }
    if warnings.iter().any(|warning| warning.text.contains("recognized but ignored")) {
        return Ok("warned");
    }
    let is_read = config.keys.get(key).is_some_and(|known| {
        !known.description.is_empty() || matches!(known.effect, KeyEffect::Renamed(_) | KeyEffect::Deprecated(_))
    });
    Ok(if is_read { "read" } else { "silent" })
}

#[test]
fn every_key_of_consul_is_treated_as_listed() {
    let mut wrong = Vec::new();
    for line in include_str!("inventory.txt").lines().filter(|line| !line.starts_with('#')) {
        let columns: Vec<&str> = line.split_whitespace().collect();
        let found = treatment(columns[1], columns[2]);
        if found.as_deref().ok() != Some(columns[0]) {
            wrong.push(format!("{line}: {found:?}"));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

fn settings_with(key: &str, value: &str) -> Settings {
    Settings::read(&sources_with(key, value)).unwrap().0
}

#[test]
fn http_timeouts_apply_only_to_clients() {
    let timeout = Duration::from_secs(42);
    let settings = settings_with("http_config.idle_timeout", r#""42s""#);
    assert_eq!(settings.client_limits.idle_timeout, timeout);
    assert_ne!(settings.node_limits.idle_timeout, timeout);

    let settings = settings_with("http_config.read_header_timeout", r#""42s""#);
    assert_eq!(settings.client_limits.header_timeout, timeout);
    assert_ne!(settings.node_limits.header_timeout, timeout);
}

#[test]
fn log_directory_and_zero_duration_use_defaults() {
    let file = settings_with("log_file", r#""logs/" log_rotate_duration = "0s""#).logging.file.unwrap();
    assert_eq!(file.path.to_str(), Some("logs/consul.log"));
    assert_eq!(file.duration, Duration::from_secs(24 * 3600));
}

#[test]
fn start_join_is_retried() {
    let settings = settings_with("start_join", r#"["b"] retry_join = ["a"]"#);
    assert_eq!(settings.cluster.lan.retry_join, ["a", "b"]);
}

#[test]
fn zero_keeps_the_default() {
    let default = settings_with("server", "true");
    for (key, zero) in [
        ("raft_snapshot_threshold", "0"),
        ("raft_trailing_logs", "0"),
        ("limits.https_handshake_timeout", r#""0s""#),
        ("http_config.read_header_timeout", r#""0s""#),
    ] {
        let settings = settings_with(key, zero);
        assert_eq!(settings.raft, default.raft, "{key}");
        assert_eq!(settings.client_limits, default.client_limits, "{key}");
    }
}
