//! Makes rustls check the validity of certificates against `tribune-clock` instead of the system clock.

use std::time::UNIX_EPOCH;

use rustls::time_provider::TimeProvider;
use rustls_pki_types::UnixTime;

/// The time source of all handshakes.
#[derive(Debug)]
pub(crate) struct AgreedTimeProvider;

impl TimeProvider for AgreedTimeProvider {
    fn current_time(&self) -> Option<UnixTime> {
        Some(unix_time())
    }
}

pub(crate) fn unix_time() -> UnixTime {
    UnixTime::since_unix_epoch(tribune_clock::now().duration_since(UNIX_EPOCH).unwrap_or_default())
}
