//! Limits the logins in progress, which are open to anyone.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};
use tribune_api::ApiError;
use tribune_core::client_network;

/// Maximum number of concurrent logins per client. Logins are open to anyone, and each costs a signature verification,
/// a write and sometimes a key fetch.
const CLIENT_LOGINS_MAX: usize = 16;

/// Maximum number of concurrent logins across all clients.
const LOGINS_MAX: usize = 256;

/// Maximum time for which a further login waits, as when many programs behind one address start together.
const LOGIN_WAIT_MAX: Duration = Duration::from_secs(10);

/// Counts the logins in progress.
#[derive(Default)]
pub(super) struct LoginLimiter {
    /// Their number per client.
    under_way: Mutex<BTreeMap<IpAddr, usize>>,
    /// Notified when one of them has ended.
    ended: Notify,
}

/// A guard for a login in progress.
pub(super) struct LoginPermit<'a> {
    limiter: &'a LoginLimiter,
    client: IpAddr,
}

impl LoginLimiter {
    /// Like [`Self::admit`], but waits for up to [`LOGIN_WAIT_MAX`] while a limit is reached.
    pub(super) async fn wait_for_turn(&self, client: IpAddr) -> Result<LoginPermit<'_>, ApiError> {
        let until = Instant::now() + LOGIN_WAIT_MAX;
        loop {
            let ended = self.ended.notified();
            let admitted = self.admit(client);
            if admitted.is_ok() || Instant::now() >= until || timeout_at(until, ended).await.is_err() {
                return admitted;
            }
        }
    }

    /// Counts a login until the permit is dropped, or rejects it if a limit is reached.
    fn admit(&self, client: IpAddr) -> Result<LoginPermit<'_>, ApiError> {
        let client = client_network(client);
        let mut under_way = self.under_way.lock();
        let own = under_way.get(&client).copied().unwrap_or_default();
        let all = under_way.values().sum::<usize>();
        if own >= CLIENT_LOGINS_MAX || all >= LOGINS_MAX {
            return Err(ApiError::new(429, "too many concurrent logins: try again"));
        }
        under_way.insert(client, own + 1);
        Ok(LoginPermit { limiter: self, client })
    }
}

impl Drop for LoginPermit<'_> {
    fn drop(&mut self) {
        let mut under_way = self.limiter.under_way.lock();
        if let Some(own) = under_way.get_mut(&self.client) {
            *own -= 1;
        }
        under_way.retain(|_, own| *own > 0);
        drop(under_way);
        self.limiter.ended.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_client_cannot_keep_others_from_logging_in() {
        let limiter = LoginLimiter::default();
        let of = |client: &str| limiter.admit(client.parse().unwrap());
        let mut permits: Vec<_> = (0..CLIENT_LOGINS_MAX).map(|_| of("10.0.0.1").unwrap()).collect();
        assert_eq!(of("10.0.0.1").err().unwrap().status, 429);
        assert!(of("10.0.0.2").is_ok());
        permits.pop();
        assert!(of("10.0.0.1").is_ok());
        for other in 0..LOGINS_MAX - permits.len() {
            permits.push(of(&format!("10.1.{other}.1")).unwrap());
        }
        assert_eq!(of("10.0.0.3").err().unwrap().status, 429);
        drop(permits);
        assert!(limiter.under_way.lock().is_empty());
    }
}
