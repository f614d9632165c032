//! Runs a program of the host, such as `systemctl`, on behalf of a command that sets the host up.

use std::io::Write as _;
use std::process::{Command, Stdio};

use anyhow::{Context as _, ensure};
use tribune_agent::shell::withhold_secrets;

/// Returns the program's output. The error has what it has printed to standard error.
pub(super) fn run_program(program: &str, arguments: &[&str], input: &str) -> anyhow::Result<String> {
    run_command(Command::new(program).args(arguments), input)
}

/// Like [`run_program`]. The input must fit into a pipe, because no output is read until it is written.
pub(super) fn run_command(command: &mut Command, input: &str) -> anyhow::Result<String> {
    withhold_secrets(command);
    let started = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
    let mut child = started.with_context(|| format!("cannot run {}", command.get_program().display()))?;
    let written = child.stdin.take().map(|mut stdin| stdin.write_all(input.as_bytes())).transpose();
    let output = child.wait_with_output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim());
    written?;
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
