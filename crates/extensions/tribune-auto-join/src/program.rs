//! `exec=`: the addresses that a program prints. It runs without a shell.

use std::process::Stdio;

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::process::{Child, Command};
use tribune_local::withhold_secrets;

use crate::arguments::split_words;

/// Maximum size of the program's output, in bytes.
const OUTPUT_BYTES_MAX: usize = 1 << 20;
/// Maximum length of the error output that is reported, in characters.
const REPORTED_CHARS_MAX: usize = 512;

/// Returns the program and its arguments.
pub(crate) fn parse_command(text: &str) -> Result<Vec<String>, String> {
    let words = split_words(text)?;
    if words.is_empty() { Err("exec= must be followed by a program".to_owned()) } else { Ok(words) }
}

/// Kills a program that has not been reaped, and the processes that it has started, when dropped.
struct ProgramGroup(Child);

impl Drop for ProgramGroup {
    fn drop(&mut self) {
        // The group may be gone already.
        let _ = self.0.id().map(|id| killpg(Pid::from_raw(id.cast_signed()), Signal::SIGKILL));
    }
}

/// Runs the command. Dropping the future kills the program.
pub(crate) async fn run(command: &[String]) -> Result<Vec<String>, String> {
    let program = &command[0];
    let mut builder = Command::new(program);
    builder.args(&command[1..]).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).process_group(0);
    withhold_secrets(builder.as_std_mut());

    let mut group = ProgramGroup(builder.spawn().map_err(|error| format!("failed to run {program}: {error}"))?);
    let child = &mut group.0;
    let outputs = tokio::try_join!(read_output(child.stdout.take()), read_output(child.stderr.take()));
    let (output, errors) = outputs.map_err(|reason| format!("{program}: {reason}"))?;
    let status = child.wait().await.map_err(|error| format!("{program}: {error}"))?;
    if !status.success() {
        // The arguments may be secrets, and programs tend to repeat them in their errors.
        let values = command[1..].iter().filter_map(|word| word.split_once('=')).map(|(_, value)| value);
        let errors = values.filter(|value| !value.is_empty()).fold(errors, |text, value| text.replace(value, "…"));
        let errors: String = errors.trim().chars().take(REPORTED_CHARS_MAX).collect();
        return Err(format!("{program} failed ({status}): {errors}"));
    }
    Ok(output.split_whitespace().map(str::to_owned).collect())
}

async fn read_output(pipe: Option<impl AsyncRead + Unpin>) -> Result<String, String> {
    let mut bytes = Vec::new();
    if let Some(pipe) = pipe {
        pipe.take(OUTPUT_BYTES_MAX as u64 + 1).read_to_end(&mut bytes).await.map_err(|error| error.to_string())?;
    }
    if bytes.len() > OUTPUT_BYTES_MAX {
        return Err(format!("printed more than {OUTPUT_BYTES_MAX} bytes"));
    }
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}
