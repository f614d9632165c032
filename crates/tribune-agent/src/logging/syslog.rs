//! Syslog output. Each line is one datagram to the local socket, in the RFC 3164 format that all syslog daemons and
//! journald accept.

use std::io;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::str::FromStr;
use std::time::{Duration, Instant};

use jiff::ZonedDateTime;
use tracing::Level;

/// Socket paths of syslog daemons on different systems.
const SOCKETS: [&str; 3] = ["/dev/log", "/var/run/syslog", "/var/run/log"];

/// The program name in the syslog tag, which filters written for Consul's log match on.
const PROGRAM: &str = "consul";

/// Facilities by their codes; "" stands for those without a name.
const FACILITIES: [&str; 24] = [
    "KERN", "USER", "MAIL", "DAEMON", "AUTH", "SYSLOG", "LPR", "NEWS", "UUCP", "CRON", "AUTHPRIV", "FTP", "", "", "",
    "", "LOCAL0", "LOCAL1", "LOCAL2", "LOCAL3", "LOCAL4", "LOCAL5", "LOCAL6", "LOCAL7",
];

/// Timeout for sending one line to a slow daemon.
const SEND_TIMEOUT: Duration = Duration::from_millis(100);

/// Delay before reconnecting after a failure. Lines are dropped and counted in the meantime.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// A syslog facility.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SyslogFacility(u8);

impl Default for SyslogFacility {
    /// `LOCAL0`, as in Consul.
    fn default() -> Self {
        Self(16)
    }
}

impl FromStr for SyslogFacility {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let code = FACILITIES.iter().position(|name| !name.is_empty() && name.eq_ignore_ascii_case(text));
        let named = || FACILITIES.into_iter().filter(|name| !name.is_empty()).collect::<Vec<_>>().join(", ");
        match code.and_then(|code| u8::try_from(code).ok()) {
            Some(code) => Ok(Self(code)),
            None => Err(format!("must be one of {}, not {text:?}", named())),
        }
    }
}

/// Sends lines to the syslog daemon, reconnecting after it restarts.
#[derive(Debug)]
pub(super) struct SyslogSender {
    facility: SyslogFacility,
    socket: Option<UnixDatagram>,
    retry_at: Instant,
    lost: u64,
}

impl SyslogSender {
    /// Creates a sender for `facility`. Also returns the connection error if no daemon is listening.
    pub(super) fn open(facility: SyslogFacility) -> (Self, Option<io::Error>) {
        let (socket, error) = match connect(&SOCKETS.map(Path::new)) {
            Ok(socket) => (Some(socket), None),
            Err(error) => (None, Some(error)),
        };
        (Self { facility, socket, retry_at: Instant::now() + RETRY_INTERVAL, lost: 0 }, error)
    }

    /// Sends one line of the log, or counts it as lost.
    pub(super) fn write(&mut self, level: Level, line: &str) {
        if self.socket.is_none() && Instant::now() >= self.retry_at {
            self.reconnect();
        }
        let is_sent = self.send(level, line) || {
            // A daemon that was restarted has a new socket under the old name.
            self.socket.is_some() && self.reconnect() && self.send(level, line)
        };
        if !is_sent {
            self.socket = None;
            self.lost += 1;
        }
    }

    fn reconnect(&mut self) -> bool {
        self.socket = connect(&SOCKETS.map(Path::new)).ok();
        self.retry_at = Instant::now() + RETRY_INTERVAL;
        self.socket.is_some()
    }

    fn send(&mut self, level: Level, line: &str) -> bool {
        let Some(socket) = &self.socket else { return false };
        let send = |level, text: &str| {
            socket.send(&format_datagram(self.facility, level, &ZonedDateTime::now(), text)).is_ok()
        };
        if self.lost > 0
            && send(Level::WARN, &format!("{} log lines were dropped because syslog did not accept them", self.lost))
        {
            self.lost = 0;
        }
        send(level, line.trim_end())
    }
}

fn connect(paths: &[&Path]) -> io::Result<UnixDatagram> {
    let socket = UnixDatagram::unbound()?;
    socket.set_write_timeout(Some(SEND_TIMEOUT))?;
    let mut connected = Err(io::ErrorKind::NotFound.into());
    for path in paths {
        connected = socket.connect(path);
        if connected.is_ok() {
            break;
        }
    }
    connected.map(|()| socket)
}

fn format_datagram(facility: SyslogFacility, level: Level, now: &ZonedDateTime, text: &str) -> Vec<u8> {
    let severity = match level {
        Level::ERROR => 3,
        Level::WARN => 4,
        Level::INFO => 6,
        Level::DEBUG | Level::TRACE => 7,
    };
    let priority = u32::from(facility.0) * 8 + severity;
    let process = std::process::id();
    format!("<{priority}>{} {PROGRAM}[{process}]: {text}", now.strftime("%b %e %H:%M:%S")).into_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_has_facility_severity_time_and_program() {
        let now: ZonedDateTime = "2021-03-01T12:00:00+00:00[UTC]".parse().unwrap();
        let line = format_datagram(SyslogFacility::default(), Level::WARN, &now, "agent: slow");
        let expected = format!("<132>Mar  1 12:00:00 consul[{}]: agent: slow", std::process::id());
        assert_eq!(String::from_utf8(line).unwrap(), expected);
    }

    #[test]
    fn facility_names_are_parsed() {
        assert_eq!("local0".parse(), Ok(SyslogFacility::default()));
        assert_eq!("DAEMON".parse(), Ok(SyslogFacility(3)));
        for wrong in ["", "LOCAL8"] {
            let refused = wrong.parse::<SyslogFacility>().unwrap_err();
            assert!(refused.starts_with("must be one of KERN, USER"), "{refused}");
        }
    }

    #[test]
    fn first_reachable_syslog_socket_is_used() {
        let dir = tempfile::tempdir().unwrap();
        let missing = dir.path().join("a");
        let existing = dir.path().join("b");
        assert_eq!(connect(&[&missing]).unwrap_err().kind(), io::ErrorKind::NotFound);

        let daemon = UnixDatagram::bind(&existing).unwrap();
        let socket = Some(connect(&[&missing, &existing]).unwrap());
        let facility = SyslogFacility::default();
        let mut sender = SyslogSender { facility, socket, retry_at: Instant::now(), lost: 2 };
        sender.write(Level::INFO, "hello\n");

        let read = || {
            let mut bytes = [0; 256];
            let length = daemon.recv(&mut bytes).unwrap();
            String::from_utf8_lossy(&bytes[..length]).into_owned()
        };
        assert!(read().ends_with(": 2 log lines were dropped because syslog did not accept them"));
        let line = read();
        assert!(line.starts_with("<134>") && line.ends_with("]: hello"), "{line}");
    }
}
