//! Response rate limiting (RRL) per network for UDP, where source addresses can be spoofed.

use std::hash::BuildHasher;
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use foldhash::fast::RandomState;
use parking_lot::Mutex;
use tracing::warn;

use crate::config::DnsRateLimit;

/// Number of counters. Hash collisions can only make the limit stricter; at this size, a spoofed flood affects one
/// unrelated network in 65,536.
const COUNTERS: usize = 1 << 16;

/// Time for which a client is reported, and the interval between warnings.
const REPORT_TIME: Duration = Duration::from_secs(300);

/// The first client that a limit for untrusted networks has affected in the last minutes.
#[derive(Debug, Default)]
pub struct LimitedDnsClient(Mutex<Option<(IpAddr, Instant)>>);

impl LimitedDnsClient {
    /// Returns its address, if there is one.
    pub fn address(&self) -> Option<IpAddr> {
        self.0.lock().filter(|(_, since)| since.elapsed() < REPORT_TIME).map(|(address, _)| address)
    }

    /// Notes a client and logs what the server is doing to it, unless there is one already.
    pub(crate) fn note(&self, client: IpAddr, action: &str) {
        if self.address().is_none() {
            let client = client.to_canonical();
            *self.0.lock() = Some((client, Instant::now()));
            warn!(%client, "{action}; add the client to dns_config.trusted_networks if it is yours");
        }
    }
}

/// The rate limiter's decision for a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RateVerdict {
    Send,
    /// Send a truncated answer instead, so that the client retries over TCP.
    Slip,
    Drop,
}

/// Counts answers per network and second, in memory of fixed size and without a lock.
#[derive(Debug)]
pub(crate) struct ResponseRateLimiter {
    /// The second in the upper half, the answers in it in the lower.
    counters: Box<[AtomicU64]>,
    hash: RandomState,
}

/// The prefix of a client's address, without the host bits.
#[derive(Hash)]
enum ClientNetwork {
    V4(u64),
    V6(u128),
}

impl Default for ResponseRateLimiter {
    fn default() -> Self {
        let counters = (0..COUNTERS).map(|_| AtomicU64::new(0)).collect();
        Self { counters, hash: RandomState::default() }
    }
}

impl ResponseRateLimiter {
    /// Counts one answer to `client` in second `now`.
    pub(crate) fn count_answer(&self, limit: &DnsRateLimit, client: IpAddr, now: u32) -> RateVerdict {
        if limit.answers_per_second == 0 {
            return RateVerdict::Send;
        }
        let network = network_bits(limit, client.to_canonical());
        let counter = &self.counters[self.hash.hash_one(network) as usize % COUNTERS];
        let count = |word: u64| if word >> 32 == u64::from(now) { word & 0xffff_ffff } else { 0 };
        let next = |word: u64| Some(u64::from(now) << 32 | (count(word) + 1).min(0xffff_ffff));
        let before = counter.try_update(Ordering::Relaxed, Ordering::Relaxed, next).unwrap_or_else(|same| same);
        let beyond = count(before).saturating_sub(u64::from(limit.answers_per_second) - 1);
        match beyond {
            0 => RateVerdict::Send,
            _ if limit.slip > 0 && beyond % u64::from(limit.slip) == 0 => RateVerdict::Slip,
            _ => RateVerdict::Drop,
        }
    }
}

fn network_bits(limit: &DnsRateLimit, client: IpAddr) -> ClientNetwork {
    match client {
        IpAddr::V4(ip) => {
            let host_bits = 32 - u32::from(limit.ipv4_prefix.min(32));
            ClientNetwork::V4(u64::from(ip.to_bits()) >> host_bits)
        }
        IpAddr::V6(ip) => {
            let host_bits = 128 - u32::from(limit.ipv6_prefix.min(128));
            ClientNetwork::V6(ip.to_bits().checked_shr(host_bits).unwrap_or(0))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn judged(limiter: &ResponseRateLimiter, client: &str, now: u32) -> RateVerdict {
        let limit = DnsRateLimit { answers_per_second: 2, slip: 2, ..DnsRateLimit::default() };
        limiter.count_answer(&limit, client.parse().unwrap(), now)
    }

    #[test]
    fn rate_limit_applies_per_network_and_second() {
        let limiter = ResponseRateLimiter::default();
        let verdicts: Vec<RateVerdict> = (1..=6).map(|host| judged(&limiter, &format!("8.8.8.{host}"), 7)).collect();
        use RateVerdict::{Drop, Send, Slip};
        assert_eq!(verdicts, [Send, Send, Drop, Slip, Drop, Slip]);
        assert_eq!(judged(&limiter, "8.8.8.1", 8), Send);
    }
}
