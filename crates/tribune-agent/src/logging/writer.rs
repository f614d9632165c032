//! The thread that writes the log, so that no task ever waits for a terminal or a disk.

use std::io::{self, Write};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::time::Duration;

use tracing::Level;

use super::file::RotatingLogFile;
use super::syslog::SyslogSender;

/// Maximum number of queued lines. Further lines are dropped and counted, because a blocked log must not stall the
/// agent.
const LINES_WAITING_MAX: usize = 16_384;

/// How long process exit waits for the log to flush. A stalled reader would otherwise block it forever.
const CLOSE_WAIT: Duration = Duration::from_secs(2);

enum LoggingCommand {
    Line(Level, String),
    /// Prints the banner to standard output, followed by the buffered lines.
    PrintBanner(String),
    Close,
}

/// Sends lines to the writer thread.
#[derive(Debug)]
pub(super) struct LogLineSender {
    commands: SyncSender<LoggingCommand>,
    dropped: std::sync::Arc<AtomicU64>,
}

/// The writer thread. Dropping it flushes the queue and stops the thread.
#[derive(Debug)]
pub struct LoggingThread {
    commands: SyncSender<LoggingCommand>,
    done: Receiver<()>,
}

/// Starts the thread. Standard output gets no lines before the banner.
pub(super) fn start(
    file: Option<RotatingLogFile>,
    syslog: Option<SyslogSender>,
) -> io::Result<(LogLineSender, LoggingThread)> {
    let (commands, incoming) = sync_channel(LINES_WAITING_MAX);
    let (finished, done) = sync_channel(1);
    let dropped = std::sync::Arc::new(AtomicU64::new(0));
    let mut sink = LogSink { file, syslog, held: Some(Vec::new()), dropped: dropped.clone() };
    let run = move || {
        sink.run(&incoming);
        let _ = finished.send(());
    };
    std::thread::Builder::new().name("log".to_owned()).spawn(run)?;
    Ok((LogLineSender { commands: commands.clone(), dropped }, LoggingThread { commands, done }))
}

impl LogLineSender {
    pub(super) fn write(&self, level: Level, line: String) {
        if let Err(TrySendError::Full(_)) = self.commands.try_send(LoggingCommand::Line(level, line)) {
            self.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }
}

impl LoggingThread {
    /// Prints the banner, followed by the buffered lines and all later ones.
    pub fn print_banner(&self, banner: &str) {
        let _ = self.commands.send(LoggingCommand::PrintBanner(banner.to_owned()));
    }
}

impl Drop for LoggingThread {
    fn drop(&mut self) {
        // A blocking send would hang if the queue is full and the reader has stalled.
        let _ = self.commands.try_send(LoggingCommand::Close);
        let _ = self.done.recv_timeout(CLOSE_WAIT);
    }
}

struct LogSink {
    file: Option<RotatingLogFile>,
    syslog: Option<SyslogSender>,
    /// Lines held back until the banner is printed; `None` afterwards.
    held: Option<Vec<String>>,
    dropped: std::sync::Arc<AtomicU64>,
}

impl LogSink {
    fn run(&mut self, incoming: &Receiver<LoggingCommand>) {
        let mut stdout = io::stdout();
        while let Ok(order) = incoming.recv() {
            match order {
                LoggingCommand::Line(level, line) => self.write_line(&mut stdout, level, line),
                LoggingCommand::PrintBanner(banner) => self.release_held(&mut stdout, &banner),
                LoggingCommand::Close => break,
            }
            self.report_dropped(&mut stdout);
        }
        self.release_held(&mut stdout, "");
    }

    /// A line goes to the file and to syslog at once, and to standard output after the banner.
    fn write_line(&mut self, stdout: &mut impl Write, level: Level, line: String) {
        if let Some(file) = &mut self.file
            && let Err(error) = file.write(line.as_bytes())
        {
            eprintln!("failed to write the log file, disabling it: {error}");
            self.file = None;
        }
        if let Some(syslog) = &mut self.syslog {
            syslog.write(level, &line);
        }
        match &mut self.held {
            Some(held) if held.len() < LINES_WAITING_MAX => held.push(line),
            Some(_) => {
                self.dropped.fetch_add(1, Ordering::Relaxed);
            }
            None => write_all(stdout, &line),
        }
    }

    fn release_held(&mut self, stdout: &mut impl Write, banner: &str) {
        write_all(stdout, banner);
        for line in self.held.take().unwrap_or_default() {
            write_all(stdout, &line);
        }
    }

    fn report_dropped(&self, stdout: &mut impl Write) {
        let dropped = self.dropped.swap(0, Ordering::Relaxed);
        if dropped > 0 && self.held.is_none() {
            write_all(stdout, &format!("... {dropped} log lines were dropped because the output is too slow\n"));
        }
    }
}

/// Ignores errors, because a closed standard output must not stop the agent.
fn write_all(stdout: &mut impl Write, text: &str) {
    let _ = stdout.write_all(text.as_bytes()).and_then(|()| stdout.flush());
}
