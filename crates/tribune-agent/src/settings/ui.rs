//! Whether the web interface is served, and where.

use std::time::Duration;

use crate::config::Config;

/// A cookie that leaks to another port of the host is usable for this long.
const SESSION_TTL: Duration = Duration::from_secs(3600);

/// The longest `ui_config.session_ttl`, for displays that nobody attends.
const SESSION_TTL_MAX: Duration = Duration::from_secs(30 * 24 * 3600);

/// The path below which the web interface is served, with a slash at both ends; `None` when it is off.
pub(super) fn resolve_ui(config: &mut Config) -> Option<String> {
    const ENABLED: &str = "ui_config.enabled";
    const PATH: &str = "ui_config.content_path";
    config.replace_deprecated("ui", ENABLED);
    config.replace_deprecated("ui_content_path", PATH);
    let is_enabled = config.get(ENABLED, config.is_dev, "serve the web interface; on with -dev");
    let path = config.get(PATH, "/ui/".to_owned(), "path of the web interface");
    let path = format!("/{}/", path.trim_matches('/'));
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"/-_".contains(&byte);
    if path == "//" || path.starts_with("/v1/") || path.contains("//") || !path.bytes().all(is_plain) {
        config.refuse(PATH, "must be a path such as \"/ui/\", of letters, digits, - and _, and not below /v1/");
    }
    is_enabled.then_some(path)
}

pub(super) fn resolve_session_ttl(config: &mut Config) -> Duration {
    const KEY: &str = "ui_config.session_ttl";
    let ttl = config.get(KEY, SESSION_TTL, "how long a login to the web interface lasts");
    if ttl.is_zero() || ttl > SESSION_TTL_MAX {
        config.refuse(KEY, "must be longer than 0s and at most 720h");
    }
    ttl
}
