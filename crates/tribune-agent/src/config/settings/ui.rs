//! Web UI settings.

use std::time::Duration;

use crate::config::Config;

/// Default lifetime of a login. Bounds how long a cookie leaked to another port of the host stays usable.
const SESSION_TTL: Duration = Duration::from_secs(3600);

/// Maximum `ui_config.session_ttl`, intended for unattended displays.
const SESSION_TTL_MAX: Duration = Duration::from_secs(30 * 24 * 3600);

/// Returns the web UI's base path with leading and trailing slash, or `None` if the UI is disabled.
pub(super) fn resolve_ui(config: &mut Config) -> Option<String> {
    const ENABLED: &str = "ui_config.enabled";
    const PATH: &str = "ui_config.content_path";
    config.replace_deprecated("ui", ENABLED);
    config.replace_deprecated("ui_content_path", PATH);
    let is_enabled = config.get(ENABLED, config.is_dev, "serve the web UI; on by default with -dev");
    let path = config.get(PATH, "/ui/".to_owned(), "base path of the web UI");
    let path = format!("/{}/", path.trim_matches('/'));
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"/-_".contains(&byte);
    if path == "//" || path.starts_with("/v1/") || path.contains("//") || !path.bytes().all(is_plain) {
        config.refuse(
            PATH,
            "must be a path such as \"/ui/\" that consists of letters, digits, - and _, and is not under /v1/",
        );
    }
    is_enabled.then_some(path)
}

pub(super) fn resolve_session_ttl(config: &mut Config) -> Duration {
    const KEY: &str = "ui_config.session_ttl";
    let ttl = config.get(KEY, SESSION_TTL, "lifetime of a web UI login");
    if ttl.is_zero() || ttl > SESSION_TTL_MAX {
        config.refuse(KEY, "must be longer than 0s and at most 720h");
    }
    ttl
}
