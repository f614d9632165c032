//! The agent's own lack of file descriptors, memory, ports or processes, which says nothing about a check's target.
//!
//! A probe that meets a shortage has no result: it waits and tries again, and its check keeps its status. The limits are
//! those of the process, so the agent's checks and the leader's external ones share one record of the last shortage.

use std::io::Error;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::os::unix::net::UnixDatagram;
use std::time::{Duration, Instant};

use nix::errno::Errno;
use parking_lot::Mutex;
use tracing::warn;
use tribune_core::LogThrottle;

/// Time between the attempts of a probe during a shortage.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// How long a shortage counts after it was last met, so that one that comes and goes is a single problem.
const SHORTAGE_MEMORY: Duration = Duration::from_secs(60);

static LAST_SHORTAGE: Mutex<Option<Instant>> = Mutex::new(None);
static SHORTAGE_LOG: Mutex<LogThrottle<Instant>> = Mutex::new(LogThrottle::per_minute(1));

/// What has kept a check from getting a result.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ResourceShortage(Errno);

/// Returns whether a lack of file descriptors, memory, ports or processes has postponed a check in the last minute.
pub fn has_recent_shortage() -> bool {
    LAST_SHORTAGE.lock().is_some_and(|at| at.elapsed() < SHORTAGE_MEMORY)
}

/// Returns whether the agent can neither make nor accept a connection now, and if so reports that.
pub(crate) fn lacks_descriptors() -> bool {
    ResourceShortage::of_descriptors().inspect(|shortage| shortage.report()).is_some()
}

impl ResourceShortage {
    /// Returns the shortage behind the failure to create a socket, pipe, thread or process, if that was the cause.
    pub(super) fn of(error: &Error) -> Option<Self> {
        let errno = Errno::from_raw(error.raw_os_error()?);
        match errno {
            Errno::EMFILE | Errno::ENFILE | Errno::ENOMEM | Errno::ENOBUFS => Some(Self(errno)),
            // Processes and threads, local ports, and the watches of epoll, in this order.
            Errno::EAGAIN | Errno::EADDRINUSE | Errno::ENOSPC => Some(Self(errno)),
            _ => None,
        }
    }

    /// Like [`Self::of`], for a TCP connection to `target`, which can also lack a local port.
    pub(super) fn of_connection(error: &Error, target: SocketAddr) -> Option<Self> {
        if error.raw_os_error() != Some(Errno::EADDRNOTAVAIL as i32) {
            return Self::of(error);
        }
        // The error also means that this host has no address for the target, as without IPv6. Connecting a UDP socket
        // needs such an address but no TCP port, and sends nothing.
        let any: SocketAddr = match target {
            SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
            SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
        };
        match UdpSocket::bind(any).and_then(|socket| socket.connect(target)) {
            Ok(()) => Some(Self(Errno::EADDRNOTAVAIL)),
            Err(error) => Self::of(&error),
        }
    }

    /// Returns the shortage behind a lookup that has just failed on this thread. glibc reports a name as unknown if it
    /// cannot open its files or a socket, and leaves the cause in `errno`.
    pub(super) fn of_lookup() -> Option<Self> {
        match Errno::last() {
            errno @ (Errno::EMFILE | Errno::ENFILE | Errno::ENOMEM) => Some(Self(errno)),
            // It sets EAGAIN when no name server responds.
            _ => Self::of_descriptors(),
        }
    }

    /// Tries to open a file descriptor, for code that does not say why it has failed.
    pub(super) fn of_descriptors() -> Option<Self> {
        Self::of(&UnixDatagram::unbound().err()?)
    }

    /// Reports the shortage, and waits until the probe may be repeated.
    pub(super) async fn wait(self) {
        self.report();
        tokio::time::sleep(RETRY_PAUSE).await;
    }

    fn report(self) {
        let now = Instant::now();
        *LAST_SHORTAGE.lock() = Some(now);
        metrics::counter!("tribune.checks.postponed").increment(1);
        if SHORTAGE_LOG.lock().admit((), now).is_some() {
            warn!(error = %self.0, "postponing checks because the agent lacks file descriptors, memory, ports or processes");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_errors_of_this_host_are_a_shortage() {
        let target = "127.0.0.1:9".parse().unwrap();
        let is_shortage = |errno: Errno| ResourceShortage::of_connection(&errno.into(), target).is_some();
        for errno in [Errno::EMFILE, Errno::ENFILE, Errno::ENOMEM, Errno::ENOBUFS, Errno::EAGAIN, Errno::EADDRNOTAVAIL]
        {
            assert!(is_shortage(errno), "{errno}");
        }
        for errno in [Errno::ECONNREFUSED, Errno::ETIMEDOUT, Errno::EHOSTUNREACH, Errno::ENOENT, Errno::EACCES] {
            assert!(!is_shortage(errno), "{errno}");
        }
    }
}
