//! Script checks: the exit code determines the status, and the process output becomes the check output. The command
//! runs directly, without a shell.

use smol_str::SmolStr;
use tokio::process::Command;

use super::{ProbeAttempt, ProbeResult};
use crate::program::run_program;

pub(super) async fn probe(args: &[SmolStr], bytes_max: usize) -> ProbeAttempt {
    let Some((program, args)) = args.split_first() else {
        return Ok(ProbeResult::critical("the check specifies no command"));
    };
    let mut command = Command::new(program);
    command.args(args.iter().map(SmolStr::as_str));
    match run_program(command, &[], bytes_max).await {
        Ok((status, output)) => Ok(result_of(status.code(), output)),
        Err(error) => ProbeResult::not_started(program, &error),
    }
}

/// Maps an exit code to a result. `exit_code` is `None` if a signal killed the process.
pub(super) fn result_of(exit_code: Option<i32>, output: String) -> ProbeResult {
    match exit_code {
        Some(0) => ProbeResult::passing(output),
        Some(1) => ProbeResult::warning(output),
        _ => ProbeResult::critical(output),
    }
}
