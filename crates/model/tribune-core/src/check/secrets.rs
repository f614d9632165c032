//! The parts of a check in the catalog that only a writer of its node may see.
//!
//! The whole request counts as secret. A credential can be in any header, in the body, or in the path of a webhook, so
//! no list of names would find them all.

use std::borrow::Cow;
use std::sync::Arc;

use crate::model::{Check, CheckDefinition};
use crate::secret::MASK;

/// What precedes the response body in the output of an HTTP probe. A server may echo the request there.
const RESPONSE_BODY_START: &str = " Output: ";

impl Check {
    /// Returns whether its definition has a URL, headers, a body or a command line.
    pub fn has_secrets(&self) -> bool {
        self.definition.as_ref().is_some_and(|it| {
            !(it.http.is_empty()
                && it.header.expose_secret().is_empty()
                && it.body.is_empty()
                && it.script_args.is_empty())
        })
    }

    /// Returns the check without those, and with its [public output](Self::public_output).
    pub fn without_secrets(&self) -> Cow<'_, Self> {
        let Some(definition) = &self.definition else { return Cow::Borrowed(self) };
        if !self.has_secrets() {
            return Cow::Borrowed(self);
        }
        let CheckDefinition { http, header, body, script_args, .. } = CheckDefinition::default();
        let public = CheckDefinition { http, header, body, script_args, ..CheckDefinition::clone(definition) };
        Cow::Owned(Self { definition: Some(Arc::new(public)), output: self.public_output(), ..self.clone() })
    }

    /// Returns the output. If the check has secrets, it lacks the response body, and all but the host of each URL.
    pub fn public_output(&self) -> Arc<str> {
        if !self.has_secrets() {
            return self.output.clone();
        }
        let summary = self.output.split(RESPONSE_BODY_START).next().unwrap_or_default();
        let mut public = String::new();
        for word in summary.split_inclusive(char::is_whitespace) {
            let Some((scheme, rest)) = word.split_once("://") else {
                public.push_str(word);
                continue;
            };
            let location = rest.trim_end_matches(|end: char| end.is_whitespace() || matches!(end, ':' | '"'));
            public.extend([scheme, "://", host_of(location), &rest[location.len()..]]);
        }
        public.into()
    }
}

/// Returns the host and port in a URL without its scheme.
fn host_of(location: &str) -> &str {
    let (authority, rest) = location.split_at(location.find(['/', '?', '#']).unwrap_or(location.len()));
    // What looks like the host may be the start of a password that is not escaped.
    if rest.contains('@') {
        return MASK;
    }
    authority.rsplit('@').next().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::CheckId;
    use crate::model::HealthStatus;

    fn check(definition: CheckDefinition, output: &str) -> Check {
        let empty = Check::new(CheckId::new("c").unwrap(), "c", HealthStatus::Critical);
        Check { definition: Some(Arc::new(definition)), output: output.into(), ..empty }
    }

    #[test]
    fn the_public_output_names_only_the_host() {
        let http = || CheckDefinition { http: "http://db/".into(), ..CheckDefinition::default() };
        for (output, expected) in [
            ("HTTP GET https://u:***@db:8443/hook/s3cret?k=v: 503 Down", "HTTP GET https://db:8443: 503 Down"),
            ("HTTP GET http://db/: 200 OK Output: {\"X-Key\": \"s3cret\"}", "HTTP GET http://db: 200 OK"),
            ("Get \"http://u:s3cret@db?k=v\": connection refused", "Get \"http://db\": connection refused"),
            ("HTTP GET http://u:s3/cret@db/: invalid port", "HTTP GET http://***: invalid port"),
            ("no response within 5s", "no response within 5s"),
        ] {
            assert_eq!(&*check(http(), output).public_output(), expected);
        }
    }

    #[test]
    fn a_check_without_a_request_is_unchanged() {
        let tcp = check(CheckDefinition { tcp: "db:1".into(), ..CheckDefinition::default() }, "see http://wiki/db");
        assert_eq!(*tcp.without_secrets(), tcp);
        assert_eq!(tcp.public_output(), tcp.output);
    }
}
