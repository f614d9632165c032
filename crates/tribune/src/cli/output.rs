//! Command output: columns, JSON and error messages. Data goes to standard output, everything else to standard error.

use std::future;
use std::io::{self, IsTerminal as _};
use std::os::fd::AsFd as _;
use std::process::ExitCode;

use anyhow::{anyhow, ensure};
use serde::Serialize;
use tokio::io::Interest;
use tokio::net::unix::pipe;
use tribune_client::{AttemptFailure, Error};

pub(super) use crate::columns::{align_columns, replace_controls};
pub(super) use crate::terminal::print;

/// Check output and values are truncated to this many characters, so that one does not fill the screen.
const TEXT_CHARACTERS_MAX: usize = 100;

/// The result of a command: an exit code, or an error that has not been printed yet.
pub(super) type CommandResult = anyhow::Result<ExitCode>;

/// The error of a request that the agent has refused with status 403.
#[derive(Debug)]
pub(super) struct RequestDenied(pub(super) String);

impl std::fmt::Display for RequestDenied {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

/// The `-format` flag of a command that prints either text or JSON.
#[derive(Debug, PartialEq, clap::Args)]
pub(super) struct OutputFormat {
    /// Output format.
    #[arg(long, default_value = "pretty", value_parser = ["pretty", "json"])]
    format: String,
}

impl Default for OutputFormat {
    fn default() -> Self {
        Self { format: "pretty".to_owned() }
    }
}

impl OutputFormat {
    pub(super) fn is_json(&self) -> bool {
        self.format == "json"
    }

    /// Rejects `-format=json` for an action that prints only text. `condition` says when the command prints JSON.
    pub(super) fn require_text(&self, condition: &str) -> anyhow::Result<()> {
        ensure!(!self.is_json(), "-format=json can only be used {condition}");
        Ok(())
    }

    /// Prints text for a person. With JSON it goes to standard error, so that warnings are not lost.
    pub(super) fn explain(&self, text: impl AsRef<str>) -> anyhow::Result<()> {
        if self.is_json() {
            eprint!("{}", text.as_ref());
            return Ok(());
        }
        print(text.as_ref())
    }

    /// Prints `value` as JSON, or as the text that `to_text` returns for it.
    pub(super) fn write<T: Serialize>(&self, value: &T, to_text: impl FnOnce(&T) -> String) -> anyhow::Result<()> {
        if self.is_json() { print(indent_json(&serde_json::to_string(value)?)) } else { print(to_text(value)) }
    }

    /// Like [`Self::write`], as the last step of a command that has succeeded.
    pub(super) fn print<T: Serialize>(&self, value: &T, to_text: impl FnOnce(&T) -> String) -> CommandResult {
        self.write(value, to_text).map(|()| ExitCode::SUCCESS)
    }
}

/// Prints a value as indented JSON and returns success.
pub(super) fn succeed_with_json(value: &impl Serialize) -> CommandResult {
    succeed_with(indent_json(&serde_json::to_string(value)?))
}

/// Prints a command's output and returns success.
pub(super) fn succeed_with(result: impl AsRef<str>) -> CommandResult {
    print(result).map(|()| ExitCode::SUCCESS)
}

/// Prints stored data, which a script gets unchanged, and returns success.
pub(super) fn succeed_with_data(data: impl AsRef<[u8]>) -> CommandResult {
    crate::terminal::print_data(data.as_ref()).map(|()| ExitCode::SUCCESS)
}

/// Resolves when the reader closes standard output, even if there is nothing to write. [`print()`] ignores a broken
/// pipe, so commands that run indefinitely wait for this too.
pub(super) async fn stdout_closed() {
    // A regular file cannot be polled and has no reader to close it.
    let output = io::stdout().as_fd().try_clone_to_owned().and_then(pipe::Sender::from_owned_fd_unchecked);
    if let Ok(output) = output
        && output.ready(Interest::ERROR).await.is_ok()
    {
        return;
    }
    future::pending().await
}

/// Notes on standard error that a list of `noun` is empty or incomplete, and that ACLs may be the reason. Agents do
/// not tell callers without a token whether a list was filtered.
pub(super) fn note_missing_results(noun: &str, count: usize, is_filtered: bool) {
    if is_filtered {
        eprintln!("Some {noun} are hidden, because the token may not read them.");
    } else if count == 0 {
        eprintln!("No {noun} found. With ACLs, only those that the token may read are listed.");
        super::connection::suggest_sudo();
    }
}

/// Asks a question, if there is a user at a terminal who can see it. Returns whether the answer is yes.
pub(super) fn confirm(question: &str) -> anyhow::Result<bool> {
    if !io::stdin().is_terminal() || !io::stderr().is_terminal() {
        return Ok(false);
    }
    eprint!("{question} [y/N] ");
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    Ok(matches!(answer.trim().to_lowercase().as_str(), "y" | "yes"))
}

/// Builds a row for [`align_columns`].
pub(super) fn row<const N: usize>(cells: [&str; N]) -> Vec<String> {
    cells.iter().map(|&cell| cell.to_owned()).collect()
}

/// Formats a table. Empty cells are shown as a dash, so that every row has the same fields.
pub(super) fn format_table(headings: &[&str], rows: impl IntoIterator<Item = Vec<String>>) -> String {
    let show = |cell: String| if cell.is_empty() { "-".to_owned() } else { cell };
    let headings = headings.iter().map(|&heading| heading.to_owned()).collect();
    let rows = rows.into_iter().map(|cells| cells.into_iter().map(show).collect());
    align_columns(&std::iter::once(headings).chain(rows).collect::<Vec<_>>())
}

/// Truncates untrusted text and replaces its control characters.
pub(super) fn printable(text: &str) -> String {
    crate::columns::shorten(text, TEXT_CHARACTERS_MAX)
}

/// Indents JSON text by four spaces per level, preserving values and field order.
pub(super) fn indent_json(json: &str) -> String {
    let indented = tribune_api::json::indent_text(json, "    ", usize::MAX);
    format!("{}\n", indented.unwrap_or_default())
}

/// Builds the error for a failed request, prefixed with `failure`, as in `Error listing nodes: …`.
pub(super) fn request_failed(failure: &str, error: &Error) -> anyhow::Error {
    let text = format!("{failure}: {}", error_text(error));
    match error.error_response() {
        Some((403, _)) => anyhow::Error::msg(RequestDenied(text)),
        Some((404, message)) if message.contains("not a recognized HTTP API endpoint") => {
            anyhow!("{text}\nThe agent or its servers run Consul, or a version of Tribune without this feature.")
        }
        _ => anyhow!(text),
    }
}

/// Formats an error with the wording that scripts match on.
pub(super) fn error_text(error: &Error) -> String {
    if let Some((status, message)) = error.error_response() {
        return format!("Unexpected response code: {status} ({message})");
    }
    match error {
        Error::Unavailable { last: AttemptFailure::Connect { address, reason }, .. } => {
            let reason = reason.split(" (os error").next().unwrap_or(reason);
            let reason = reason[..reason.len().min(1)].to_lowercase() + &reason[reason.len().min(1)..];
            format!("cannot connect to {address}: {reason}; {}", explain_failed_connection(&reason))
        }
        Error::Unavailable { last: last @ AttemptFailure::ConnectionLost { .. }, .. }
        | Error::OutcomeUnknown(last @ AttemptFailure::ConnectionLost { .. }) => {
            format!("{last}{}", explain_broken_connection(last))
        }
        Error::Unavailable { last, .. } => last.to_string(),
        other => other.to_string(),
    }
}

/// Returns a hint for a failed connection attempt.
fn explain_failed_connection(reason: &str) -> &'static str {
    let hints = [
        ("UnknownIssuer", "specify the agent's CA with -ca-file or CONSUL_CACERT"),
        ("BadSignature", "the CA in -ca-file or CONSUL_CACERT did not issue the agent's certificate"),
        ("not valid for name", "specify a name in the certificate with -tls-server-name or CONSUL_TLS_SERVER_NAME"),
        ("corrupt message", "if that port serves plain HTTP, prefix the address with http://"),
    ];
    let hint = hints.into_iter().find(|(part, _)| reason.contains(part)).map(|(_, hint)| hint);
    hint.unwrap_or("is an agent running there? Use -http-addr or CONSUL_HTTP_ADDR to select another")
}

/// Returns a hint for a connection that the agent closed immediately.
fn explain_broken_connection(failure: &AttemptFailure) -> &'static str {
    match failure {
        AttemptFailure::ConnectionLost { address, .. } if address.starts_with("https") => {
            "; if the agent requires a client certificate (verify_incoming_https), pass one with -client-cert and \
             -client-key (`tribune tls cert create -cli`)"
        }
        AttemptFailure::ConnectionLost { reason, .. } if reason.contains("HTTP version") => {
            "; if that port serves HTTPS, prefix the address with https://"
        }
        _ => "",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_keeps_its_order_and_its_spelling() {
        let text = r#"{"b":[],"a":["x, y: {z}","\"\\"],"n":{"m":1.50,"o":{ }},"u":"\u003c"}"#;
        let expected = r#"{
    "b": [],
    "a": [
        "x, y: {z}",
        "\"\\"
    ],
    "n": {
        "m": 1.50,
        "o": {}
    },
    "u": "\u003c"
}
"#;
        assert_eq!(indent_json(text), expected);
        assert_eq!(indent_json(expected), expected);
        assert_eq!(indent_json("null"), "null\n");
    }

    #[test]
    fn rejection_and_connection_errors_use_consuls_messages() {
        let refused = Error::Refused { status: 404, message: "No such service".into() };
        assert_eq!(
            request_failed("Error enabling service maintenance", &refused).to_string(),
            "Error enabling service maintenance: Unexpected response code: 404 (No such service)"
        );

        let message_for = |reason: &str| {
            let last = AttemptFailure::Connect { address: "http://127.0.0.1:1".into(), reason: reason.into() };
            request_failed("Error listing nodes", &Error::Unavailable { attempts: 1, last }).to_string()
        };
        let text = message_for("Connection refused (os error 111)");
        assert!(
            text.starts_with("Error listing nodes: cannot connect to http://127.0.0.1:1: connection refused; is an")
        );
        assert!(
            message_for("invalid peer certificate: UnknownIssuer")
                .ends_with("UnknownIssuer; specify the agent's CA with -ca-file or CONSUL_CACERT")
        );
    }

    #[test]
    fn an_unknown_route_is_explained_by_the_version() {
        let message = "Invalid URL path: not a recognized HTTP API endpoint".into();
        let text = request_failed("Error", &Error::Refused { status: 404, message }).to_string();
        assert!(text.ends_with("a version of Tribune without this feature."), "{text}");
    }

    #[test]
    fn tables_mark_empty_cells_and_drop_control_characters() {
        assert_eq!(format_table(&["A", "B"], [row(["", "x\x1b[2J\ny"])]), "A  B\n-  x [2J y\n");
    }
}
