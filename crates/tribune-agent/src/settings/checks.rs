//! How checks are run and synchronised, and who is alerted of them.

use std::net::IpAddr;

use http::Uri;
use tribune_local::{AlertConfig, CheckSettings, ScriptPolicy};

use super::{HttpSettings, NetworkSettings};
use crate::config::{Config, SecretText};

pub(super) fn resolve_checks(config: &mut Config, network: &NetworkSettings, http: &HttpSettings) -> CheckSettings {
    let anyone = config.get("enable_script_checks", false, "allow checks that run programs, from files and by HTTP");
    let files = config.get("enable_local_script_checks", false, "allow checks that run programs, from files only");
    let is_loopback = matches!(network.client.first(), Some(IpAddr::V4(ip)) if ip.is_loopback());
    let is_open = config.is_written("client_addr") && !is_loopback && http.allow_write_from.is_empty();
    if anyone && is_open {
        let why = "lets everyone who reaches the HTTP port run programs on this host; prefer enable_local_script_checks, \
                   or set http_config.allow_write_http_from";
        config.warn("enable_script_checks", why);
    }
    let scripts = match (anyone, files) {
        (true, _) => ScriptPolicy::Anyone,
        (_, true) => ScriptPolicy::Files,
        _ => ScriptPolicy::Nobody,
    };
    let mut checks = CheckSettings { scripts, ..CheckSettings::default() };
    let about = "how long a change of a check's output alone may wait";
    config.read("check_update_interval", &mut checks.update_interval, about);
    let about = "how many bytes of a check's output are kept";
    config.read_within("check_output_max_size", 1..=16 << 20, &mut checks.output_bytes_max, about);
    config.read("discard_check_output", &mut checks.discard_output, "keep no output of checks");
    config.read("ae_interval", &mut checks.ae_interval, "time between full comparisons with the catalog");
    checks
}

pub(super) fn resolve_alerts(config: &mut Config) -> AlertConfig {
    let about = "URL that gets one POST when a check turns critical, and one when it recovers";
    let SecretText(webhook) = config.get("alerts.webhook", SecretText::default(), about);
    let url = webhook.parse::<Uri>().ok();
    let is_url = url.is_some_and(|url| matches!(url.scheme_str(), Some("http" | "https")) && url.host().is_some());
    if !webhook.is_empty() && !is_url {
        config.refuse("alerts.webhook", "must be a URL that begins with https:// or http:// and names a host");
    }
    let log = config.get("alerts.log", false, "write one line to the log whenever that happens");
    AlertConfig { webhook: Some(webhook).filter(|url| !url.is_empty()), log }
}
