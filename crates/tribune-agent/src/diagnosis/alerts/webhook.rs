//! Sends one message to the receiver of alerts, and describes a failure without the secrets of the request.

use std::cmp::Reverse;
use std::error::Error;
use std::time::Duration;

use http::header::{CONTENT_TYPE, RETRY_AFTER};
use http::{HeaderMap, StatusCode};
use jiff::Timestamp;
use jiff::fmt::rfc2822::DateTimeParser;
use reqwest::{Request, Response, redirect};
use tribune_core::NAME_LOOKUP_TIMEOUT;
use tribune_local::ProbeCredentials;
use tribune_trust_store::ProxyVariables;

use crate::config::settings::{AlertFormat, WebhookSettings};

/// Timeout for one request, not counting the lookup of a name.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of redirects to follow. More are treated as a loop.
const REDIRECTS_MAX: usize = 10;
/// The longest `Retry-After` that is honored, so that a wrong one does not silence the alerts for good.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(3600);
/// The pause after a status of 429 that names none.
const RATE_LIMIT_PAUSE: Duration = Duration::from_secs(10);
/// How much of an error response is shown.
const EXCERPT_BYTES_MAX: usize = 300;
/// How much of it is read. A secret that begins in the excerpt must end within this, to be recognized.
const RESPONSE_BYTES_MAX: usize = 16 << 10;
/// A shorter run of letters and digits in the URL or a header is taken for a word, such as `alerts` or `Bearer`.
const SECRET_WORD_BYTES_MIN: usize = 7;

/// The receiver of alerts.
pub(super) struct AlertWebhook {
    settings: WebhookSettings,
    credentials: ProbeCredentials,
}

/// Why the receiver has not accepted a message.
pub(super) struct WebhookFailure {
    /// One line for people, without secrets.
    pub(super) reason: String,
    /// Whether the receiver may object to the size or the content of the message.
    pub(super) is_refusal: bool,
    /// How long the receiver wants no further request.
    pub(super) retry_after: Option<Duration>,
}

impl AlertWebhook {
    pub(super) fn new(settings: WebhookSettings, credentials: ProbeCredentials) -> Self {
        Self { settings, credentials }
    }

    pub(super) fn format(&self) -> AlertFormat {
        self.settings.format
    }

    /// Posts a body of JSON, and waits for a status of 2xx.
    pub(super) async fn post(&self, body: String) -> Result<(), WebhookFailure> {
        let result = self.send(body).await;
        if result.is_ok() {
            metrics::counter!("agent.alerts.sent").increment(1);
        } else {
            metrics::counter!("agent.alerts.failed").increment(1);
        }
        result
    }

    async fn send(&self, body: String) -> Result<(), WebhookFailure> {
        let WebhookSettings { url, headers, .. } = &self.settings;
        let proxies = ProxyVariables::of_process();
        let timeout = REQUEST_TIMEOUT + if proxies.needs_lookup(url) { NAME_LOOKUP_TIMEOUT } else { Duration::ZERO };
        let route = if proxies.proxy_for(url).is_some() { " (through the proxy)" } else { "" };
        let unanswered =
            |reason: String| WebhookFailure { reason: reason + route, is_refusal: false, retry_after: None };
        let describe = |error: reqwest::Error| {
            unanswered(if error.is_timeout() { format!("no response within {timeout:?}") } else { list_causes(error) })
        };

        let client = self.credentials.http_client().map_err(unanswered)?;
        let client = client.user_agent(concat!("Tribune/", env!("CARGO_PKG_VERSION")));
        let client = client.redirect(same_host_redirects()).proxy(proxies.into()).build().map_err(describe)?;
        let request = client.post(url).timeout(timeout).header(CONTENT_TYPE, "application/json");
        let request = request.headers(headers.clone()).body(body).build().map_err(describe)?;
        let secrets = list_secrets(url, &request);
        let response = client.execute(request).await.map_err(describe)?;
        let status = response.status();
        if status.is_success() {
            return Ok(());
        }

        let mut retry_after = parse_retry_after(response.headers(), Timestamp::now());
        if status == StatusCode::TOO_MANY_REQUESTS {
            retry_after.get_or_insert(RATE_LIMIT_PAUSE);
        }
        let mut reason = format!("the receiver responded with {status}{route}");
        let excerpt = make_excerpt(&read_start(response).await, &secrets);
        if !excerpt.is_empty() {
            reason += &format!(": {excerpt}");
        }
        Err(WebhookFailure { reason, is_refusal: may_concern_content(status), retry_after })
    }
}

fn same_host_redirects() -> redirect::Policy {
    redirect::Policy::custom(|attempt| {
        let Some(first) = attempt.previous().first() else { return attempt.stop() };
        // The headers are for this host only, and must not lose their encryption.
        let next = attempt.url();
        let is_safe = next.host_str() == first.host_str() && (next.scheme() == "https" || first.scheme() == "http");
        // Any other redirect turns a POST into a GET, whose success would pass for a delivery.
        let keeps_body = matches!(attempt.status(), StatusCode::TEMPORARY_REDIRECT | StatusCode::PERMANENT_REDIRECT);
        if is_safe && keeps_body && attempt.previous().len() <= REDIRECTS_MAX {
            attempt.follow()
        } else {
            attempt.stop()
        }
    })
}

/// Returns whether another message might succeed. Receivers also respond with 403 or 500 to a body that they dislike.
fn may_concern_content(status: StatusCode) -> bool {
    let is_about_request = matches!(status.as_u16(), 401 | 404 | 405 | 407 | 408 | 410 | 429);
    (status.is_client_error() && !is_about_request) || status == StatusCode::INTERNAL_SERVER_ERROR
}

/// Parses a number of seconds, or a date.
fn parse_retry_after(headers: &HeaderMap, now: Timestamp) -> Option<Duration> {
    let text = headers.get(RETRY_AFTER)?.to_str().ok()?.trim();
    let delay = match text.parse() {
        Ok(seconds) => Duration::from_secs(seconds),
        Err(_) => DateTimeParser::new().parse_timestamp(text).ok()?.duration_since(now).try_into().ok()?,
    };
    Some(delay.min(RETRY_AFTER_MAX))
}

/// Describes an error by its causes. Only the outermost one has the URL.
fn list_causes(error: reqwest::Error) -> String {
    let error = error.without_url();
    let causes = std::iter::successors(Some(&error as &dyn Error), |&error| error.source());
    causes.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}

async fn read_start(mut response: Response) -> String {
    let mut body = Vec::new();
    while body.len() < RESPONSE_BYTES_MAX
        && let Ok(Some(chunk)) = response.chunk().await
    {
        body.extend_from_slice(&chunk);
    }
    String::from_utf8_lossy(&body).into_owned()
}

/// Returns the parts of a request that a receiver may repeat in its response, longest first. They include the words in
/// each part, which survive any escaping.
fn list_secrets(configured_url: &str, request: &Request) -> Vec<String> {
    let url = request.url();
    let mut secrets = vec![url.path().trim_matches('/').to_owned(), url.query().unwrap_or_default().to_owned()];
    secrets.extend(url.query_pairs().map(|(_, value)| value.into_owned()));
    // The request has the URL's credentials only in its header.
    if let Ok(url) = reqwest::Url::parse(configured_url) {
        secrets.extend([url.username(), url.password().unwrap_or_default()].map(str::to_owned));
    }
    for value in request.headers().values().filter(|value| value.is_sensitive()) {
        let value = String::from_utf8_lossy(value.as_bytes());
        secrets.extend(value.split(' ').next_back().map(str::to_owned));
        secrets.push(value.into_owned());
    }
    let words = secrets.iter().flat_map(|secret| secret.split(|it: char| !it.is_alphanumeric()));
    let words: Vec<String> = words.filter(|word| word.len() >= SECRET_WORD_BYTES_MIN).map(str::to_owned).collect();
    secrets.extend(words);
    // Hiding a value such as the `1` of `?version=1` would only garble the text.
    secrets.retain(|secret| secret.len() > 2);
    secrets.sort_by_key(|secret| Reverse(secret.len()));
    secrets
}

/// Returns the start of a response as one line, without `secrets`.
fn make_excerpt(body: &str, secrets: &[String]) -> String {
    let mut text = body.to_owned();
    for secret in secrets {
        text = text.replace(secret, "***");
    }
    let start = text[..text.floor_char_boundary(EXCERPT_BYTES_MAX)].replace(char::is_control, " ");
    start.split_whitespace().collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;
    use http::header::AUTHORIZATION;

    use super::*;

    #[test]
    fn retry_after_is_seconds_or_a_date_and_has_a_limit() {
        let now = "2030-01-01T00:00:00Z".parse().unwrap();
        for (text, seconds) in [
            ("7", Some(7)),
            ("Tue, 01 Jan 2030 00:02:00 GMT", Some(120)),
            ("Mon, 31 Dec 2029 00:00:00 GMT", None),
            ("99999999", Some(3600)),
            ("soon", None),
        ] {
            let headers = HeaderMap::from_iter([(RETRY_AFTER, HeaderValue::from_static(text))]);
            assert_eq!(parse_retry_after(&headers, now), seconds.map(Duration::from_secs), "{text}");
        }
    }

    #[test]
    fn an_excerpt_is_one_short_line_without_the_secrets_of_the_request() {
        let url = "https://hooks.test/hooks/T0/pathsecret?token=query%3Dsecret1&v=1";
        let mut request = Request::new(http::Method::POST, url.parse().unwrap());
        let mut value = HeaderValue::from_static("Bearer k3y");
        value.set_sensitive(true);
        request.headers_mut().insert(AUTHORIZATION, value);
        let secrets = list_secrets(url, &request);
        for (body, expected) in [
            ("Cannot POST /hooks/T0/pathsecret\r\n\u{1b}[2J", "Cannot POST /*** [2J"),
            (r#"{"path": "\/hooks\/T0\/pathsecret", "line": 1}"#, r#"{"path": "\/hooks\/T0\/***", "line": 1}"#),
            ("bad query=secret1, or Bearer k3y, or k3y", "bad ***, or ***, or ***"),
        ] {
            assert_eq!(make_excerpt(body, &secrets), expected);
        }
        let long = format!("{}pathsecret{}", "a".repeat(EXCERPT_BYTES_MAX - 5), "é".repeat(1000));
        assert!(make_excerpt(&long, &secrets).ends_with("a***é"));
    }
}
