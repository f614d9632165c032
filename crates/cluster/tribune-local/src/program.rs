//! Runs a configured command once, in its own process group. The group is killed on cancellation, and only the tail of
//! the output is retained.

use std::io;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::unix::pipe;
use tokio::process::{ChildStdin, Command};
use tokio::time::timeout;

use crate::owned_child::OwnedChild;

/// Maximum time to read output after the process exits. An orphaned child may hold the pipe open.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// Runs a command to completion with `input` on its stdin. Returns the exit status and the last `output_bytes_max`
/// bytes of output. Dropping the future kills the process and its children.
pub async fn run_program(
    mut command: Command,
    input: &[u8],
    output_bytes_max: usize,
) -> io::Result<(ExitStatus, String)> {
    let (output, writer) = io::pipe()?;
    let stdin = if input.is_empty() { Stdio::null() } else { Stdio::piped() };
    command.stdin(stdin).stdout(writer.try_clone()?).stderr(writer);
    // This consumes the command and with it our write ends, without which the pipe would never reach EOF.
    let mut child = OwnedChild::spawn(command)?;
    let output = pipe::Receiver::from_owned_fd(output.into())?;
    let mut tail = OutputTail::new(output_bytes_max);
    let ended = {
        let writing = write_input(child.take_stdin(), input);
        let mut exchange = std::pin::pin!(async { tokio::join!(writing, read_output(output, &mut tail)) });
        tokio::select! {
            ended = child.wait() => {
                // The status is known. Drain the pipe, but only briefly.
                let _ = timeout(DRAIN_TIMEOUT, exchange).await;
                ended
            }
            _ = &mut exchange => child.wait().await,
        }
    };
    child.release();
    Ok((ended?, tail.into_text()))
}

/// Writes the input and closes stdin. Errors are ignored, because the process need not read it.
async fn write_input(stdin: Option<ChildStdin>, input: &[u8]) {
    if let Some(mut stdin) = stdin {
        let _ = stdin.write_all(input).await;
    }
}

/// A buffer for the last bytes of output, where errors are usually reported.
pub(crate) struct OutputTail {
    bytes: Vec<u8>,
    total: usize,
    bytes_max: usize,
}

impl OutputTail {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self { bytes: Vec::new(), total: 0, bytes_max }
    }

    pub(crate) fn push(&mut self, bytes: &[u8]) {
        self.total += bytes.len();
        self.bytes.extend_from_slice(bytes);
        if self.bytes.len() > 2 * self.bytes_max {
            self.drop_excess();
        }
    }

    fn drop_excess(&mut self) {
        let excess = self.bytes.len().saturating_sub(self.bytes_max);
        self.bytes.drain(..excess);
    }

    pub(crate) fn into_text(mut self) -> String {
        self.drop_excess();
        let text = String::from_utf8_lossy(&self.bytes);
        if self.total <= self.bytes_max {
            return text.into_owned();
        }
        format!("Captured {} of {} bytes\n...\n{text}", self.bytes.len(), self.total)
    }
}

async fn read_output(mut output: pipe::Receiver, tail: &mut OutputTail) {
    let mut bytes = [0; 4096];
    while let Ok(length @ 1..) = output.read(&mut bytes).await {
        tail.push(&bytes[..length]);
    }
}
