//! A configured watch: its subject, query options and handler.

use std::time::Duration;

use tokio::process::Command;
use tokio::time::timeout;
use tribune_client::circuit_breaker::BreakerThresholds;
use tribune_client::{Client, InProcessAgent, SecretString};
use tribune_core::Index;
use tribune_local::{ProbeCredentials, run_program};

use super::http_handler::HttpWatchHandler;
use super::subject::{RawQuery, WatchSubject};

/// Timeout for a script handler, long enough to restart a service and its dependents. The next change waits for it.
const PROGRAM_TIMEOUT: Duration = Duration::from_secs(600);

/// Maximum size of handler output in the log, the same as in Consul.
pub(super) const OUTPUT_BYTES_MAX: usize = 4096;

/// A watch that an agent runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct WatchDefinition {
    pub(crate) subject: WatchSubject,
    /// The datacenter to query. Empty means the agent's own.
    pub(crate) datacenter: String,
    /// Whether any server may respond, not only the leader.
    pub(crate) stale: bool,
    /// A filter expression. Empty selects everything.
    pub(crate) filter: String,
    pub(crate) token: Option<SecretString>,
    pub(crate) handler: WatchHandler,
}

/// The handler that runs initially and on each change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum WatchHandler {
    /// A program and its arguments. It receives the view as JSON on standard input and the index in `CONSUL_INDEX`.
    Program(Vec<String>),
    /// A request that carries the view.
    Http(HttpWatchHandler),
}

impl WatchDefinition {
    /// The query to watch.
    pub(crate) fn build_query(&self) -> anyhow::Result<RawQuery> {
        let mut query = self.subject.build_query()?;
        if !self.datacenter.is_empty() {
            query = query.datacenter(&self.datacenter);
        }
        if !self.filter.is_empty() {
            query = query.filter(&self.filter);
        }
        Ok(if self.stale { query.stale() } else { query })
    }

    /// Builds the client that runs this watch's queries.
    pub(super) fn build_client(&self, agent: InProcessAgent) -> Result<Client, tribune_client::Error> {
        let config = tribune_client::Config {
            token: self.token.clone(),
            breaker: BreakerThresholds::disabled(),
            fallback_responses_max: 0,
            ..tribune_client::Config::default()
        };
        Client::in_process(agent, config)
    }
}

impl WatchHandler {
    /// Runs the handler to completion and returns its output.
    pub(super) async fn run(&self, trust: &ProbeCredentials, index: Index, json: &str) -> Result<String, String> {
        let input = format!("{json}\n");
        match self {
            Self::Program(words) => run_command(words, index, &input).await,
            Self::Http(handler) => handler.send(trust, index, input).await,
        }
    }

    /// Returns the handler's name for the log.
    pub(super) fn name(&self) -> String {
        match self {
            Self::Program(words) => words.join(" "),
            Self::Http(handler) => handler.host(),
        }
    }
}

/// Runs a program. On timeout, kills it and all its child processes.
async fn run_command(words: &[String], index: Index, input: &str) -> Result<String, String> {
    let Some((program, arguments)) = words.split_first() else {
        return Err("the handler specifies no program".to_owned());
    };
    let mut command = Command::new(program);
    command.args(arguments).env("CONSUL_INDEX", index.to_string());
    match timeout(PROGRAM_TIMEOUT, run_program(command, input.as_bytes(), OUTPUT_BYTES_MAX)).await {
        Ok(Ok((status, output))) if status.success() => Ok(output),
        Ok(Ok((status, output))) => Err(format!("{status}: {}", output.trim())),
        Ok(Err(error)) => Err(format!("cannot run {program}: {error}")),
        Err(_) => Err(format!("the handler ran for more than {} s and was killed", PROGRAM_TIMEOUT.as_secs())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn run(words: &[&str], json: &str) -> Result<String, String> {
        let words = words.iter().map(|&word| word.to_owned()).collect();
        WatchHandler::Program(words).run(&ProbeCredentials::default(), Index(7), json).await
    }

    #[tokio::test]
    async fn handler_receives_the_result_and_its_index() {
        let seen = run(&["sh", "-c", "echo $CONSUL_INDEX; cat"], "{\"a\":[]}").await;
        assert_eq!(seen.unwrap(), "7\n{\"a\":[]}\n");
        // The input exceeds the pipe buffer, and the handler never reads it.
        assert_eq!(run(&["true"], &"x".repeat(1 << 20)).await.unwrap(), "");
    }

    #[tokio::test]
    async fn handler_error_includes_its_output() {
        let failed = run(&["sh", "-c", "echo no disk >&2; exit 3"], "null").await;
        assert_eq!(failed.unwrap_err(), "exit status: 3: no disk");
        let missing = run(&["/no/such/program"], "null").await.unwrap_err();
        assert!(missing.starts_with("cannot run /no/such/program: "), "{missing}");
    }
}
