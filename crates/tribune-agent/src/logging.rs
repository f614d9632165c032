//! The agent's logging: levels, formats, the log file, and `agent/monitor` streams.
//!
//! Events come from `tracing`. A line is rendered only in the formats that are in use. It ends with the fields of its
//! span, which exists only at debug level, and at every level with the ID of the request that is being served.

mod file;
mod record;
mod syslog;
mod throttle;
mod writer;

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{self, Poll};
use std::time::Instant;

use arc_swap::ArcSwap;
use bytes::Bytes;
use futures::Stream;
use jiff::ZonedDateTime;
use tokio::sync::mpsc;
use tracing::level_filters::LevelFilter;
use tracing::span::{Attributes, Id};
use tracing::subscriber::Interest;
use tracing::{Event, Level, Metadata};
use tracing_subscriber::Registry;
use tracing_subscriber::layer::{Context, Layer, SubscriberExt as _};
use tribune_trace::RequestId;

pub use file::LogFileSettings;
pub use record::LogFormat;
pub use syslog::SyslogFacility;
pub use writer::LoggingThread;

use record::LogRecord;
use throttle::CallsiteThrottle;
use writer::LogLineSender;

/// Maximum number of lines queued for one `agent/monitor` client. A slower client misses lines.
const MONITOR_LINES_MAX: usize = 512;

/// Maximum number of concurrent `agent/monitor` clients. Every line is rendered once for each.
const MONITORS_MAX: usize = 16;

/// Log level, format and destinations.
#[derive(Debug, Clone)]
pub struct LoggingSettings {
    /// Least severe level that is written.
    pub level: Level,
    /// Format of the lines on standard output and in the file.
    pub form: LogFormat,
    /// The log file, if any.
    pub file: Option<LogFileSettings>,
    /// Syslog facility, if logging to syslog is enabled.
    pub syslog: Option<SyslogFacility>,
}

/// A cheap handle to the running log.
#[derive(Debug, Clone)]
pub struct LogHandle(Arc<LoggingState>);

#[derive(Debug)]
struct LoggingState {
    writer: Option<LogLineSender>,
    throttle: CallsiteThrottle,
    form: LogFormat,
    level: ArcSwap<Level>,
    monitors: ArcSwap<Vec<LogMonitor>>,
}

#[derive(Debug, Clone)]
struct LogMonitor {
    lines: mpsc::Sender<Bytes>,
    level: Level,
    form: LogFormat,
}

/// The lines of one `agent/monitor` client. Dropping it frees its slot and restores the log level.
#[derive(Debug)]
pub struct LogStream {
    lines: mpsc::Receiver<Bytes>,
    log: LogHandle,
}

/// The limit on concurrent log monitors has been reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("too many log monitors (limit {MONITORS_MAX}); close one and try again")]
pub struct TooManyMonitors;

impl LogHandle {
    /// Starts logging and installs the global subscriber. Lines are buffered until [`LoggingThread::print_banner`].
    pub fn start(logging: &LoggingSettings) -> io::Result<(Self, LoggingThread)> {
        let file = logging.file.clone().map(file::RotatingLogFile::open).transpose()?;
        let (syslog, unreachable) = logging.syslog.map(syslog::SyslogSender::open).unzip();
        let (writer, thread) = writer::start(file, syslog)?;
        let log = Self::new(Some(writer), logging);
        let subscriber = Registry::default().with(LogLayer(log.clone()));
        tracing::subscriber::set_global_default(subscriber).map_err(io::Error::other)?;
        if let Some(error) = unreachable.flatten() {
            tracing::warn!(%error, "enable_syslog: no syslog daemon is listening at /dev/log; will keep retrying");
        }
        Ok((log, thread))
    }

    /// Creates a log that writes only to monitors, for a node embedded in another program.
    pub fn silent(level: Level) -> Self {
        Self::new(None, &LoggingSettings { level, form: LogFormat::Text, file: None, syslog: None })
    }

    fn new(writer: Option<LogLineSender>, logging: &LoggingSettings) -> Self {
        Self(Arc::new(LoggingState {
            writer,
            throttle: CallsiteThrottle::default(),
            form: logging.form,
            level: ArcSwap::from_pointee(logging.level),
            monitors: ArcSwap::default(),
        }))
    }

    /// Changes the level of standard output and the file.
    pub fn set_level(&self, level: Level) {
        self.0.level.store(Arc::new(level));
        tracing::callsite::rebuild_interest_cache();
    }

    /// Returns a stream of new lines.
    pub fn monitor(&self, level: Level, form: LogFormat) -> Result<LogStream, TooManyMonitors> {
        let (lines, receiver) = mpsc::channel(MONITOR_LINES_MAX);
        let mut is_full = false;
        self.0.monitors.rcu(|monitors| {
            let mut open = Vec::clone(monitors);
            is_full = open.len() >= MONITORS_MAX;
            if !is_full {
                open.push(LogMonitor { lines: lines.clone(), level, form });
            }
            open
        });
        if is_full {
            return Err(TooManyMonitors);
        }
        tracing::callsite::rebuild_interest_cache();
        Ok(LogStream { lines: receiver, log: self.clone() })
    }

    /// Closes all monitor streams, which would otherwise delay shutdown.
    pub fn end_monitors(&self) {
        self.0.monitors.store(Arc::default());
    }

    /// Returns the least severe level that any output wants.
    fn level_max(&self) -> Level {
        let of_monitors = self.0.monitors.load().iter().map(|monitor| monitor.level).max();
        of_monitors.map_or(**self.0.level.load(), |level| level.max(**self.0.level.load()))
    }

    /// Filters out other crates' events below warning level. For openraft only errors pass, because it warns on every
    /// election and our own crate logs the relevant ones. The same goes for hickory and h2, which warn about
    /// packets that anyone can send.
    fn is_enabled(&self, metadata: &Metadata<'_>) -> bool {
        let level = *metadata.level();
        let target = metadata.target();
        if target.starts_with("tribune") {
            return level <= self.level_max();
        }
        if metadata.is_span() {
            return false;
        }
        // It reports each call that arrives during a shutdown. The caller gets the same error.
        if target == "openraft::raft::raft_inner" {
            return false;
        }
        let is_noisy = ["openraft", "hickory_proto", "h2::"].iter().any(|name| target.starts_with(name));
        let worst_wanted = if is_noisy { Level::ERROR } else { Level::WARN };
        level <= worst_wanted && level <= self.level_max()
    }

    fn write_event(&self, event: &Event<'_>, mut record: LogRecord) {
        let level = *event.metadata().level();
        let target = event.metadata().target();
        let now = ZonedDateTime::now();
        for monitor in self.0.monitors.load().iter().filter(|monitor| level <= monitor.level) {
            // If the queue is full, the monitor is too slow and misses the line.
            let _ = monitor.lines.try_send(record.format_line(monitor.form, &now, level, target).into());
        }
        if let Some(writer) = &self.0.writer
            && level <= **self.0.level.load()
            && let Some(left_out) = self.0.throttle.admit(event.metadata().callsite(), Instant::now())
        {
            record.add_left_out(left_out);
            writer.write(level, record.format_line(self.0.form, &now, level, target));
        }
    }
}

impl Stream for LogStream {
    type Item = Bytes;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut task::Context<'_>) -> Poll<Option<Bytes>> {
        self.lines.poll_recv(cx)
    }
}

impl Drop for LogStream {
    fn drop(&mut self) {
        self.lines.close();
        self.log.0.monitors.rcu(|monitors| {
            let mut open = Vec::clone(monitors);
            open.retain(|monitor| !monitor.lines.is_closed());
            open
        });
        // Otherwise every request would go on rendering debug events that no output wants.
        tracing::callsite::rebuild_interest_cache();
    }
}

/// The log as a `tracing` layer.
struct LogLayer(LogHandle);

impl Layer<Registry> for LogLayer {
    fn register_callsite(&self, metadata: &'static Metadata<'static>) -> Interest {
        if self.0.is_enabled(metadata) { Interest::always() } else { Interest::never() }
    }

    fn enabled(&self, metadata: &Metadata<'_>, _: Context<'_, Registry>) -> bool {
        self.0.is_enabled(metadata)
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(self.0.level_max().into())
    }

    fn on_new_span(&self, attributes: &Attributes<'_>, id: &Id, context: Context<'_, Registry>) {
        let Some(span) = context.span(id) else { return };
        let mut fields = LogRecord::default();
        attributes.record(&mut fields);
        span.extensions_mut().insert(fields);
    }

    fn on_event(&self, event: &Event<'_>, context: Context<'_, Registry>) {
        let mut record = LogRecord::from_event(event);
        if let Some(span) = context.event_span(event)
            && let Some(fields) = span.extensions().get::<LogRecord>()
        {
            record.inherit_from(fields);
        }
        if let Some(id) = RequestId::current() {
            record.inherit("request_id", id.to_string().into());
        }
        self.0.write_event(event, record);
    }
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;

    use super::*;

    /// tracing has one cache of enabled levels per process, which each monitor rebuilds for its own thread.
    static LEVEL_CACHE: Mutex<()> = Mutex::new(());

    #[test]
    fn monitors_receive_their_requested_level_and_format() {
        let _exclusive = LEVEL_CACHE.lock();
        let log = LogHandle::silent(Level::ERROR);
        let mut all = log.monitor(Level::TRACE, LogFormat::Text).unwrap();
        let mut some = log.monitor(Level::WARN, LogFormat::Json).unwrap();
        let subscriber = Registry::default().with(LogLayer(log));
        tracing::subscriber::with_default(subscriber, || {
            tracing::info!(target: "tribune_dns", "asked");
            tracing::warn!(target: "tribune_dns", count = 1, "slow");
            tracing::info!(target: "hyper", "not ours");
            tracing::warn!(target: "h2::proto::streams::recv", "caused by any client");
        });
        assert!(all.lines.try_recv().unwrap().ends_with(b"[INFO]  agent.dns: asked\n"));
        assert!(all.lines.try_recv().unwrap().ends_with(b"[WARN]  agent.dns: slow: count=1\n"));
        assert!(all.lines.try_recv().is_err());
        assert!(some.lines.try_recv().unwrap().windows(9).any(|part| part == b"\"count\":1"));
        assert!(some.lines.try_recv().is_err());
    }

    #[test]
    fn lines_have_their_request_id_at_every_level_and_their_span_at_debug_level() {
        let _exclusive = LEVEL_CACHE.lock();
        let id = RequestId::generate();
        for (level, span_fields) in [(Level::WARN, ""), (Level::DEBUG, "name=web ")] {
            let log = LogHandle::silent(Level::ERROR);
            let mut monitor = log.monitor(level, LogFormat::Text).unwrap();
            tracing::subscriber::with_default(Registry::default().with(LogLayer(log)), || {
                let span = tracing::debug_span!("dns", name = "web", request_id = %id);
                let request = async { tracing::warn!(count = 1, "slow") };
                futures::executor::block_on(tribune_trace::in_request(Some(id), span, request));
            });
            let line = monitor.lines.try_recv().unwrap();
            assert!(line.ends_with(format!("slow: count=1 {span_fields}request_id={id}\n").as_bytes()), "{line:?}");
        }
    }

    #[test]
    fn the_level_is_restored_when_a_monitor_ends() {
        let _exclusive = LEVEL_CACHE.lock();
        let log = LogHandle::silent(Level::INFO);
        let monitor = log.monitor(Level::DEBUG, LogFormat::Text).unwrap();
        assert_eq!(log.level_max(), Level::DEBUG);
        drop(monitor);
        assert_eq!(log.level_max(), Level::INFO);
    }

    #[test]
    fn ending_monitors_disconnects_readers() {
        let _exclusive = LEVEL_CACHE.lock();
        let log = LogHandle::silent(Level::INFO);
        let mut reader = log.monitor(Level::INFO, LogFormat::Text).unwrap();
        assert_eq!(reader.lines.try_recv(), Err(mpsc::error::TryRecvError::Empty));
        log.end_monitors();
        assert_eq!(reader.lines.try_recv(), Err(mpsc::error::TryRecvError::Disconnected));
    }

    #[test]
    fn monitors_are_limited_and_free_their_slot_on_drop() {
        let _exclusive = LEVEL_CACHE.lock();
        let log = LogHandle::silent(Level::INFO);
        let level = Level::INFO;
        let readers: Vec<_> = (0..MONITORS_MAX).map(|_| log.monitor(level, LogFormat::Text).unwrap()).collect();
        assert_eq!(log.monitor(level, LogFormat::Text).unwrap_err(), TooManyMonitors);
        drop(readers);
        assert!(log.monitor(level, LogFormat::Text).is_ok());
    }
}
