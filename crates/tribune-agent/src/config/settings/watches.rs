//! Parsing of the `watches` key: the watched data, and the script or HTTP handler of each watch. An invalid watch is
//! skipped, with Consul's error message.

use std::collections::BTreeMap;
use std::time::Duration;

use http::{HeaderMap, HeaderName, HeaderValue, Method};
use tribune_api::hcl::{ConfigNode, ConfigValue};
use tribune_client::SecretString;

use crate::config::{Config, ConfigType, SecretText};
use crate::shell;
use crate::watch::{HttpWatchHandler, WatchDefinition, WatchHandler, WatchSubject};

/// Default timeout of an HTTP handler.
const HTTP_TIMEOUT_DEFAULT: Duration = Duration::from_secs(10);

pub(super) fn resolve_watches(config: &mut Config) -> Vec<WatchDefinition> {
    let description = "handlers to run when registry data changes, with the same fields as `tribune watch`";
    let mut watches = Vec::new();
    for node in config.read_blocks("watches", description) {
        match read_watch(&node) {
            Ok(watch) => watches.push(watch),
            // Skip only this watch, because the host may have other watches and services.
            Err(reason) => config.leave_out(node.diagnostic(format!("invalid watch: {reason}")), "; it is skipped"),
        }
    }
    watches
}

/// The fields of a block that have not been read yet.
struct BlockFields<'a>(BTreeMap<&'a str, &'a ConfigValue>);

impl<'a> BlockFields<'a> {
    fn of(value: &'a ConfigValue) -> Self {
        let entries = value.block_entries().unwrap_or_default();
        Self(entries.into_iter().map(|(name, node)| (name.as_str(), &node.value)).collect())
    }

    /// Takes the value of a field, or the type's default if it is absent.
    fn take<T: ConfigType>(&mut self, name: &str) -> Result<T, String> {
        let mut value = T::default();
        if let Some(written) = self.0.remove(name) {
            value.accept(written).map_err(|expected| format!("{name} {expected}"))?;
        }
        Ok(value)
    }

    /// Takes a field that holds one string or a list.
    fn take_texts(&mut self, name: &str) -> Result<Vec<String>, String> {
        match self.0.get(name) {
            Some(ConfigValue::Text(_)) => self.take(name).map(|text| vec![text]),
            _ => self.take(name),
        }
    }

    fn finish(self) -> Result<(), String> {
        let unknown: Vec<&str> = self.0.into_keys().collect();
        if unknown.is_empty() { Ok(()) } else { Err(format!("Invalid parameters: [{}]", unknown.join(" "))) }
    }
}

fn read_watch(node: &ConfigNode) -> Result<WatchDefinition, String> {
    let mut fields = BlockFields::of(&node.value);
    let subject = WatchSubject {
        kind: fields.take("type")?,
        service: fields.take("service")?,
        service_id: fields.take("service_id")?,
        tags: fields.take_texts("tag")?,
        passing_only: fields.take("passingonly")?,
        state: fields.take("state")?,
        name: fields.take("name")?,
        key: fields.take("key")?,
        prefix: fields.take("prefix")?,
        filter: fields.take("filter")?,
    };
    subject.build_query().map_err(|error| error.to_string())?;

    let SecretText(token) = fields.take("token")?;
    let watch = WatchDefinition {
        datacenter: fields.take("datacenter")?,
        stale: fields.take("stale")?,
        filter: fields.take("filter")?,
        token: Some(token).filter(|token| !token.is_empty()).map(SecretString::new),
        handler: read_handler(&mut fields)?,
        subject,
    };
    fields.finish()?;
    Ok(watch)
}

fn read_handler(fields: &mut BlockFields<'_>) -> Result<WatchHandler, String> {
    let kind = fields.take::<String>("handler_type")?;
    let program = fields.take_texts("args")?;
    let line: String = fields.take("handler")?;
    let http = fields.0.remove("http_handler_config");
    let program = match (program.is_empty(), line.is_empty()) {
        (false, false) => return Err("Only one watch handler allowed".to_owned()),
        (true, false) => Some(shell::words(&[line], true)),
        (false, true) => Some(program),
        (true, true) => None,
    };
    match (kind.as_str(), program, http) {
        ("http", None, Some(written)) => Ok(WatchHandler::Http(read_http_handler(written)?)),
        ("http", None, None) => Err("Handler type 'http' requires 'http_handler_config' to be set".to_owned()),
        ("http", Some(_), _) => Err("Only one watch handler allowed".to_owned()),
        ("" | "script", Some(program), _) => Ok(WatchHandler::Program(program)),
        ("" | "script", None, _) => Err("Must define a watch handler: args = [\"program\", \"argument\"]".to_owned()),
        (other, ..) => Err(format!("Handler type '{other}' not recognized: use script or http")),
    }
}

fn read_http_handler(written: &ConfigValue) -> Result<HttpWatchHandler, String> {
    let mut fields = BlockFields::of(written);
    let url = fields.take::<String>("path")?;
    let method = fields.take::<String>("method")?;
    let timeout = fields.take::<Duration>("timeout")?;
    let skip_verify = fields.take("tls_skip_verify")?;
    let headers = fields.0.remove("header").map(read_headers).transpose()?.unwrap_or_default();
    fields.finish()?;

    let is_url = url.parse::<http::Uri>().is_ok_and(|url| url.scheme().is_some() && url.host().is_some());
    if !is_url {
        return Err("http_handler_config requires 'path' to be set to a URL, such as \"http://127.0.0.1:9000/\"".into());
    }

    let method = if method.is_empty() {
        Method::POST
    } else {
        method.to_uppercase().parse().map_err(|_| "method is invalid")?
    };
    let timeout = if timeout.is_zero() { HTTP_TIMEOUT_DEFAULT } else { timeout };
    Ok(HttpWatchHandler { url, method, headers, timeout, skip_verify })
}

/// Reads headers, each with one or more values.
fn read_headers(written: &ConfigValue) -> Result<HeaderMap, String> {
    let mut fields = BlockFields::of(written);
    let mut headers = HeaderMap::new();
    for name in fields.0.keys().copied().collect::<Vec<_>>() {
        for value in fields.take_texts(name)? {
            let pair = name.parse::<HeaderName>().ok().zip(HeaderValue::try_from(value).ok());
            let (name, mut value) = pair.ok_or_else(|| format!("header {name:?} contains invalid characters"))?;
            value.set_sensitive(true);
            headers.append(name, value);
        }
    }
    Ok(headers)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::settings::Settings;
    use crate::config::{ConfigSource, ConfigSources};

    fn resolve(text: &str) -> Result<(Vec<WatchDefinition>, Vec<String>), String> {
        let files = vec![ConfigSource::Fragment(text.to_owned())];
        let read = Settings::read(&ConfigSources { files, is_dev: true, ..ConfigSources::default() });
        let (settings, warnings) = read.map_err(|refused| refused.to_string())?;
        Ok((settings.watches, warnings.iter().map(ToString::to_string).collect()))
    }

    fn leave_out(watch: &str, expected: &str) {
        let valid = "{ type = \"nodes\" args = [\"a\"] }";
        let (watches, warnings) = resolve(&format!("watches = [{{ {watch} }}, {valid}]")).unwrap();
        let [warnings] = &warnings[..] else { panic!("{watch}: {warnings:?}") };
        assert!(warnings.contains(expected) && warnings.ends_with("; it is skipped"), "{watch}: {warnings}");
        assert_eq!(watches.len(), 1, "the others are run");
    }

    #[test]
    fn watches_are_read_as_consul_reads_them() {
        let (watches, warnings) = resolve(
            "watches = [{ type = \"service\" service = \"web\" tag = \"a\" passingonly = true args = [\"x\", \"y\"] }]
             watches { type = \"key\" key = \"k\" handler_type = \"http\" stale = true token = \"t0p\" http_handler_config {
               path = \"http://h/x\" header { x-foo = [\"1\", \"2\"] } timeout = \"3s\" } }
             watches { type = \"event\" handler = \"a | b\" }",
        )
        .unwrap();
        assert!(warnings.is_empty(), "{warnings:?}");

        let [service, key, event] = &watches[..] else { panic!("{watches:?}") };
        assert_eq!((&service.subject.tags[..], service.subject.passing_only), (&["a".to_owned()][..], true));
        assert_eq!(service.handler, WatchHandler::Program(vec!["x".into(), "y".into()]));
        let WatchHandler::Http(http) = &key.handler else { panic!("{key:?}") };
        assert_eq!((http.method.as_str(), http.timeout.as_secs(), http.headers.len()), ("POST", 3, 2));
        assert!(!format!("{watches:?}").contains("t0p"), "tokens are secrets");
        let WatchHandler::Program(words) = &event.handler else { panic!("{event:?}") };
        assert_eq!(words[1..], ["-c", "a | b"]);
    }

    #[test]
    fn invalid_watch_is_skipped_with_consuls_message() {
        leave_out("type = \"key\" args = [\"a\"]", "-hcl:1:12: invalid watch: Must specify a single key to watch");
        leave_out("type = \"key\"", "Must specify a single key to watch");
        leave_out("type = \"key\" key = \"a\"", "Must define a watch handler");
        leave_out("type = \"key\" key = \"a\" args = [\"a\"] foo = 1", "Invalid parameters: [foo]");
        leave_out("type = \"connect_roots\" args = [\"a\"]", "Unsupported watch type: connect_roots");
        leave_out("type = \"nodes\" args = [\"a\"] handler = \"b\"", "Only one watch handler allowed");
        leave_out("type = \"nodes\" handler_type = \"http\"", "requires 'http_handler_config' to be set");
        leave_out("type = \"nodes\" handler_type = \"http\" http_handler_config { }", "requires 'path' to be set");
        leave_out("type = \"nodes\" handler_type = \"x\" args = [\"a\"]", "Handler type 'x' not recognized");
        leave_out("type = \"nodes\" args = [\"a\"] stale = \"yes\"", "stale must be true or false");
        let refused = resolve("watches = [\"nodes\"]").unwrap_err();
        assert!(refused.contains("watches must be a block { … } or a list of them"), "{refused}");
    }
}
