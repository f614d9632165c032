//! The thread that writes the log, so that no task ever waits for a terminal or a disk.

use std::io::{self, Write};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::time::Duration;

use tracing::Level;

use super::file::RotatingLogFile;
use super::syslog::SyslogSender;

/// Lines waiting to be written; the line beyond is dropped and counted, as a log that nobody reads must not
/// stop the agent.
const LINES_WAITING_MAX: usize = 16_384;

/// How long the end of the program waits for the log to be written. A reader that has stopped reading would
/// hold it for ever.
const CLOSE_WAIT: Duration = Duration::from_secs(2);

enum LoggingCommand {
    Line(Level, String),
    /// Prints the banner to standard output, then the lines held back.
    PrintBanner(String),
    Close,
}

/// Hands lines to the writing thread.
#[derive(Debug)]
pub(super) struct LogLineSender {
    commands: SyncSender<LoggingCommand>,
    dropped: std::sync::Arc<AtomicU64>,
}

/// The writing thread. Dropping it writes what is waiting and ends the thread.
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
    /// Prints the banner and lets the lines held back, and all later ones, follow it.
    pub fn print_banner(&self, banner: &str) {
        let _ = self.commands.send(LoggingCommand::PrintBanner(banner.to_owned()));
    }
}

impl Drop for LoggingThread {
    fn drop(&mut self) {
        // A full queue to a reader that has stopped would hold this send as well.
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
            eprintln!("the log file cannot be written any more: {error}");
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
            write_all(stdout, &format!("... {dropped} log lines were dropped: they came faster than they are read\n"));
        }
    }
}

/// Standard output that is closed is no reason to stop.
fn write_all(stdout: &mut impl Write, text: &str) {
    let _ = stdout.write_all(text.as_bytes()).and_then(|()| stdout.flush());
}
