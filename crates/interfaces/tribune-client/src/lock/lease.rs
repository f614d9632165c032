//! Renewal of the session that holds a lock.

use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use crate::client::Client;
use crate::error::Error;
use crate::session::NewSession;

/// Delay after a failed renewal.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// A session that lives as long as it is renewed.
#[derive(Debug)]
pub(super) struct SessionLease {
    id: String,
    ttl: Duration,
    /// Send time of the last successful renewal. The TTL timer on the servers started no earlier.
    renewed: Instant,
    next: Instant,
}

impl SessionLease {
    pub(super) async fn create(client: &Client, session: &NewSession, ttl: Duration) -> Result<Self, Error> {
        let renewed = Instant::now();
        let id = client.create_session(session).await?;
        Ok(Self { id, ttl, renewed, next: renewed + ttl / 2 })
    }

    pub(super) fn id(&self) -> &str {
        &self.id
    }

    /// Renews the session at half its TTL for as long as it is polled. Returns the reason once the session has ended or
    /// may have expired.
    pub(super) async fn renew_until_lost(&mut self, client: &Client) -> String {
        loop {
            let end = self.renewed + self.ttl;
            sleep_until(self.next.min(end)).await;
            let started = Instant::now();
            if started >= end {
                return "failed to renew the session within its TTL".to_owned();
            }

            let renewal = tokio::time::timeout_at(end, client.renew_session(&self.id)).await;
            match renewal {
                Ok(Ok(true)) => {
                    self.renewed = started;
                    self.next = started + self.ttl / 2;
                }
                Ok(Ok(false)) => return "the session has ended".to_owned(),
                Ok(Err(error)) => {
                    tracing::debug!(%error, "session renewal failed, retrying");
                    self.next = Instant::now() + RETRY_PAUSE;
                }
                Err(_) => self.next = end,
            }
        }
    }
}
