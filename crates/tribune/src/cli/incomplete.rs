//! The end of a command that has done only a part of what was asked. Exit code 0 always means all of it.

use std::process::ExitCode;

use super::output::CommandResult;

/// Differs from the code of an error, so that a script can accept a partial result.
const EXIT_INCOMPLETE: u8 = 2;

/// Prints what was not done to standard error, and returns the exit code for that.
pub(super) fn end_incomplete(omission: impl AsRef<str>) -> CommandResult {
    eprintln!("{}", omission.as_ref().trim_end());
    Ok(ExitCode::from(EXIT_INCOMPLETE))
}
