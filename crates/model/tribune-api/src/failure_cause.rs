//! Extracts the cause of a failure from a check's output, for displays that have room for one line.
//!
//! Probes keep Consul's format, which starts with the target and ends with the cause, because programs parse it.

use std::fmt;

pub use tribune_core::check::is_maintenance_check;

/// The starts of the outputs that name their target before a colon and a space.
const TARGET_PREFIXES: [&str; 5] = ["HTTP ", "TCP connect ", "UDP connect ", "gRPC check ", "HTTP2 ping "];

/// The start of the reason that agents store for maintenance mode if none was given.
const NO_REASON: &str = "Maintenance mode is enabled for this ";

/// Why a check fails. Displays as `cause (target)`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FailureCause {
    /// One line, such as `connection refused` or `503: pool exhausted`. Empty if the output is.
    pub cause: String,
    /// What was probed, such as `GET http://10.0.0.7/health`. Empty if the output does not say.
    pub target: String,
}

impl FailureCause {
    /// Splits the output of a check. An output in an unknown format yields its first line as the cause.
    pub fn of(output: &str) -> Self {
        let output = output.trim();
        let probed = TARGET_PREFIXES.iter().find_map(|prefix| {
            let (target, rest) = output.strip_prefix(prefix)?.split_once(": ")?;
            let is_address = target.contains(':') && target.split(char::is_whitespace).count() <= 2;
            is_address.then_some((target, rest))
        });
        let Some((target, rest)) = probed else {
            return Self { cause: first_line(output).to_owned(), target: String::new() };
        };

        let cause = match rest.split_once(" Output:") {
            Some((status, body)) => describe_response(status, first_line(body)),
            None => describe_error(first_line(rest)),
        };
        Self { cause, target: target.to_owned() }
    }
}

impl fmt::Display for FailureCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.target.is_empty() { f.write_str(&self.cause) } else { write!(f, "{} ({})", self.cause, self.target) }
    }
}

/// Returns the reason in the notes of a maintenance check, or an empty string if none was given.
pub fn maintenance_reason(notes: &str) -> &str {
    if notes.starts_with(NO_REASON) { "" } else { notes.trim() }
}

fn first_line(text: &str) -> &str {
    text.lines().map(str::trim).find(|line| !line.is_empty()).unwrap_or_default()
}

/// Prefers the body to the reason phrase, unless it is markup or the opening of a multi-line JSON document.
fn describe_response(status: &str, body: &str) -> String {
    match status.split_once(' ') {
        Some((code, _)) if !body.starts_with('<') && body.contains(char::is_alphanumeric) => format!("{code}: {body}"),
        _ => status.to_owned(),
    }
}

fn describe_error(chain: &str) -> String {
    let parts = chain.split(": ").map(|part| match part.split_once(" (os error ") {
        Some((error, _)) => error.to_lowercase(),
        None => part.to_owned(),
    });
    parts.collect::<Vec<_>>().join(": ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cause_comes_before_the_target() {
        let check = |output, expected| assert_eq!(FailureCause::of(output).to_string(), expected);
        check(
            "HTTP GET http://127.0.0.1:9000/: Connection refused (os error 111)",
            "connection refused (GET http://127.0.0.1:9000/)",
        );

        check(
            "HTTP GET http://a/x: 503 Service Unavailable Output: \npool exhausted\nmore",
            "503: pool exhausted (GET http://a/x)",
        );

        check("HTTP GET http://a/: 502 Bad Gateway Output: <html>", "502 Bad Gateway (GET http://a/)");
        check("HTTP GET http://a/: 503 Service Unavailable Output: ", "503 Service Unavailable (GET http://a/)");
        check("HTTP GET http://a/: stopped after 10 redirects", "stopped after 10 redirects (GET http://a/)");
        check("TCP connect [::1]:5432: Connection refused (os error 111)", "connection refused ([::1]:5432)");
        check("TCP connect db:5432: TLS handshake: UnknownIssuer", "TLS handshake: UnknownIssuer (db:5432)");
        check("HTTP CRITICAL: socket timeout\nsecond", "HTTP CRITICAL: socket timeout");
        check("\n  disk 97% full\n", "disk 97% full");
        check("", "");
    }
}
