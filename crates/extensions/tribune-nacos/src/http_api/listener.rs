//! The long poll with which version 1 clients listen for configuration changes.

use std::time::Duration;

use futures::FutureExt;
use futures::future::select_all;
use tokio::time::{Instant, timeout_at};

use super::parameters::RequestParameters;
use crate::agent_api::NacosCaller;
use crate::config_listeners::{ConfigListeners, ListenEntry, limit_entries};
use crate::error::Error;
use crate::names::ConfigName;
use crate::server::NacosServer;

const FIELD_SEPARATOR: &str = "\u{2}";
const LINE_END: char = '\u{1}';

/// Maximum time that a request is held.
const WAIT_MAX: Duration = Duration::from_secs(120);
/// How long before the client's timeout the response is sent.
const WAIT_MARGIN: Duration = Duration::from_millis(500);

/// Waits until a configuration differs from the client's version, and returns those that do, URL-encoded.
pub(super) async fn listen(
    server: &NacosServer,
    caller: &NacosCaller,
    parameters: &RequestParameters<'_>,
) -> Result<String, Error> {
    let entries = parse_lines(parameters.text("Listening-Configs"))?;
    let wait = match parameters.parse("Long-Pulling-Timeout-No-Hangup")? {
        Some(true) => 0,
        _ => parameters.parse("Long-Pulling-Timeout")?.unwrap_or(0),
    };
    let deadline = Instant::now() + Duration::from_millis(wait).min(WAIT_MAX).saturating_sub(WAIT_MARGIN);
    server.api.authorize(caller.token.as_ref()).await?;

    let subscribe = |name| async move { server.configs.poll(&name, caller).await };
    let mut listeners = ConfigListeners::subscribe(entries, subscribe).await;
    loop {
        let changed = listeners.changed().await?;
        if !changed.is_empty() {
            let lines: String = changed.iter().map(format_line).collect();
            return Ok(form_urlencoded::byte_serialize(lines.as_bytes()).collect());
        }
        // There is at least one subscription, or the call above would have failed.
        let changes = select_all(listeners.configs.iter_mut().map(|config| config.subscription.changed().boxed()));
        if timeout_at(deadline, changes).await.is_err() {
            return Ok(String::new());
        }
    }
}

/// Parses lines of `dataId, group, md5` and an optional `tenant`. Returns at least one.
fn parse_lines(text: &str) -> Result<Vec<ListenEntry>, Error> {
    if text.is_empty() {
        return Err(Error::missing("Listening-Configs"));
    }
    let parse = |line: &str| match line.splitn(5, FIELD_SEPARATOR).collect::<Vec<_>>()[..] {
        [data_id, group, md5] => (ConfigName::new("", group, data_id), md5.to_owned()),
        [data_id, group, md5, tenant] => (ConfigName::new(tenant, group, data_id), md5.to_owned()),
        _ => (Err(Error::Invalid("each line of Listening-Configs must have 3 or 4 fields".to_owned())), String::new()),
    };
    limit_entries(text.split_terminator(LINE_END).map(parse))
}

fn format_line(name: &ConfigName) -> String {
    let fields = [name.data_id.as_str(), &name.group, &name.tenant];
    let count = if name.tenant.is_empty() { 2 } else { 3 };
    format!("{}{LINE_END}", fields[..count].join(FIELD_SEPARATOR))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changed_lines_repeat_the_names_without_the_md5() {
        let lines = parse_lines("a\u{2}g\u{2}\u{1}b\u{2}g\u{2}1f\u{2}dev\u{1}").unwrap();
        assert_eq!(lines.iter().map(|(_, md5)| md5).collect::<Vec<_>>(), ["", "1f"]);
        let formatted: String = lines.iter().map(|(name, _)| format_line(name.as_ref().unwrap())).collect();
        assert_eq!(formatted, "a\u{2}g\u{1}b\u{2}g\u{2}dev\u{1}");
    }

    #[test]
    fn malformed_lines_are_rejected() {
        for text in ["\u{1}", "a\u{2}g\u{1}", "a\u{2}g\u{2}m\u{2}t\u{2}x\u{1}"] {
            assert!(matches!(parse_lines(text).unwrap()[..], [(Err(_), _)]), "{text:?}");
        }
        assert!(parse_lines("").is_err() && parse_lines(&"a\u{2}g\u{2}\u{1}".repeat(4097)).is_err());
    }
}
