//! The parameters of a request. With any method, they can be in the query string, in a form body, or in both.

use std::collections::HashMap;
use std::str::FromStr;

use http::HeaderMap;
use http::request::Parts;
use percent_encoding::percent_decode;
use serde::Deserialize;
use serde_json::value::RawValue;

use crate::error::Error;

/// Maximum number of parameters. Clients send about a dozen.
const PARAMETERS_MAX: usize = 256;

/// The parameters and headers of a request. An empty value counts as absent.
pub(super) struct RequestParameters<'a> {
    values: HashMap<String, String>,
    headers: &'a HeaderMap,
}

impl<'a> RequestParameters<'a> {
    pub(super) fn new(head: &'a Parts, body: &[u8]) -> Result<Self, Error> {
        let query = head.uri.query().unwrap_or_default().as_bytes();
        let mut values = HashMap::new();
        let mut forms = vec![query, body];
        if let Some((at, beat)) = unescaped_beat(body) {
            forms = vec![query, &body[..at], &body[at + beat.len()..]];
            values.insert("beat".to_owned(), beat.to_owned());
        } else if forms.iter().any(|form| percent_decode(form).decode_utf8().is_err()) {
            return Err(Error::Invalid("parameters must be encoded in UTF-8".to_owned()));
        }

        for (count, (name, value)) in forms.into_iter().flat_map(form_urlencoded::parse).enumerate() {
            if count == PARAMETERS_MAX {
                return Err(Error::Invalid(format!("a request can have at most {PARAMETERS_MAX} parameters")));
            }
            if !value.is_empty() {
                values.entry(name.into_owned()).or_insert_with(|| value.into_owned());
            }
        }
        Ok(Self { values, headers: &head.headers })
    }

    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.values.get(name).map(String::as_str)
    }

    pub(super) fn text(&self, name: &str) -> &str {
        self.get(name).unwrap_or_default()
    }

    pub(super) fn text_or_header(&self, name: &str) -> &str {
        self.get(name).or_else(|| self.headers.get(name)?.to_str().ok()).unwrap_or_default()
    }

    /// Parses a number or a boolean. Python clients write booleans as `True`.
    pub(super) fn parse<T: FromStr>(&self, name: &str) -> Result<Option<T>, Error> {
        let invalid = |text| Error::Invalid(format!("{name} cannot be {text:?}"));
        let text = Some(self.text_or_header(name)).filter(|text| !text.is_empty());
        text.map(|text| text.to_ascii_lowercase().parse().map_err(|_| invalid(format!("{text:.40}")))).transpose()
    }
}

/// Returns the offset and value of the `beat` parameter if it is plain JSON. The Go client does not escape it, so
/// decoding it as part of a form would corrupt metadata that contains `&`, `+` or `%`.
fn unescaped_beat(body: &[u8]) -> Option<(usize, &str)> {
    const START: &[u8] = b"beat={\"";
    let at = body.windows(START.len()).position(|window| window == START)? + "beat=".len();
    let mut json = serde_json::Deserializer::from_slice(&body[at..]);
    Some((at, <&RawValue>::deserialize(&mut json).ok()?.get()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unescaped_beat_adds_no_parameters() {
        let (head, ()) = http::Request::put("/").body(()).unwrap().into_parts();
        let parameters = RequestParameters::new(&head, br#"beat={"url":"x?a=1&cluster=b"}"#).unwrap();
        assert_eq!(parameters.get("cluster"), None);
    }

    #[test]
    fn a_beat_may_be_escaped_or_not() {
        let (head, ()) = http::Request::put("/?ip=a&port=").body(()).unwrap().into_parts();
        for body in [r#"ip=b&beat={"a":"1+1&%41"}&port=80"#, "beat=%7B%22a%22%3A%221%2B1%26%2541%22%7D&port=80"] {
            let parameters = RequestParameters::new(&head, body.as_bytes()).unwrap();
            assert_eq!(["ip", "beat", "port"].map(|name| parameters.text(name)), ["a", r#"{"a":"1+1&%41"}"#, "80"]);
        }
    }
}
