//! Runs a watch handler with the view as JSON on standard input and the index in `CONSUL_INDEX`.

use std::ops::ControlFlow;
use std::process::Stdio;

use anyhow::{anyhow, bail};
use tokio::io::AsyncWriteExt;
use tokio::process::Command;
use tribune_agent::shell::{self, OwnedChild};
use tribune_core::Index;

/// A program and its arguments.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ChildCommand {
    words: Vec<String>,
}

impl ChildCommand {
    /// Returns the handler for the positional arguments, or `None` if there are none.
    pub(super) fn new(words: &[String], with_shell: bool) -> Option<Self> {
        (!words.is_empty()).then(|| Self { words: shell::words(words, with_shell) })
    }

    /// Runs the program once and waits for it; an exit code other than 0 is an error. If `interrupt` completes first,
    /// stops the program and breaks.
    pub(super) async fn run(
        &self,
        index: Index,
        json: &str,
        interrupt: impl Future,
    ) -> anyhow::Result<ControlFlow<()>> {
        let mut command = Command::new(&self.words[0]);
        command.args(&self.words[1..]).env("CONSUL_INDEX", index.to_string()).stdin(Stdio::piped());
        let started = OwnedChild::spawn(command);
        let mut child = started.map_err(|error| anyhow!("Error starting handler: {:?}: {error}", self.words[0]))?;
        let running = async {
            write_input(&mut child, json).await;
            child.wait().await
        };
        let status = tokio::select! {
            status = running => status?,
            _ = interrupt => {
                child.stop().await;
                return Ok(ControlFlow::Break(()));
            }
        };

        child.release();
        match (status.success(), status.code()) {
            (true, _) => Ok(ControlFlow::Continue(())),
            (false, Some(code)) => bail!("Error executing handler: exit status {code}"),
            (false, None) => bail!("Error executing handler: {status}"),
        }
    }
}

/// Writes one line of JSON and closes standard input. Errors are ignored, because a handler need not read it.
async fn write_input(child: &mut OwnedChild, json: &str) {
    if let Some(mut input) = child.take_stdin() {
        let _ = input.write_all(format!("{json}\n").as_bytes()).await;
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;

    fn handler(words: &[&str]) -> ChildCommand {
        let words: Vec<String> = words.iter().map(|&word| word.to_owned()).collect();
        ChildCommand::new(&words, false).unwrap()
    }

    #[tokio::test]
    async fn handler_receives_the_result_and_its_index() {
        let directory = tempfile::tempdir().unwrap();
        let out = directory.path().join("out");
        let script = format!("(echo $CONSUL_INDEX; cat) > {}", out.display());
        let ended = handler(&["sh", "-c", &script]).run(Index(7), "{\"a\":[]}", pending::<()>()).await;
        assert!(ended.unwrap().is_continue());
        assert_eq!(std::fs::read_to_string(out).unwrap(), "7\n{\"a\":[]}\n");
    }

    #[tokio::test]
    async fn handler_may_ignore_its_input() {
        let large = format!("\"{}\"", "x".repeat(1 << 20));
        assert!(handler(&["true"]).run(Index(1), &large, pending::<()>()).await.unwrap().is_continue());
    }

    #[tokio::test]
    async fn handler_failure_is_reported() {
        let error_of = |words: &[&str]| {
            let handler = handler(words);
            async move { handler.run(Index(1), "null", pending::<()>()).await.unwrap_err().to_string() }
        };
        assert_eq!(error_of(&["false"]).await, "Error executing handler: exit status 1");
        assert!(error_of(&["/no/such/program"]).await.starts_with("Error starting handler"));
    }

    #[test]
    fn empty_command_creates_no_handler() {
        assert!(ChildCommand::new(&[], true).is_none());
    }
}
