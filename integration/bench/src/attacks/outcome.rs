//! The measured impact of an attack, and the limits on acceptable impact.

use std::time::Duration;

use anyhow::Result;
use serde_json::{Value, json};

use super::legitimate_client::ServedRequests;
use crate::load::LoadStats;

/// Maximum factor by which the p99 latency of other clients may grow.
pub(crate) const P99_RATIO_MAX: f64 = 2.0;
/// Maximum median latency of other clients under any attack.
pub(crate) const MEDIAN_MAX: Duration = Duration::from_millis(5);
/// Maximum memory that a server may use on top of what its data needs, in bytes.
pub(crate) const MEMORY_MAX: u64 = 512 << 20;

/// The impact of one attack on one binary, over one or more trials.
pub(crate) struct Outcome {
    /// Number of attempts that the attacker completed.
    pub(crate) tries: u64,
    pub(crate) undisturbed: ServedRequests,
    pub(crate) attacked: ServedRequests,
    /// Peak memory growth of the attacked server, in bytes, or `None` if it exited.
    pub(crate) memory: Option<u64>,
    /// Number of Raft terms that elapsed.
    pub(crate) elections: u64,
    /// Whether all requests succeeded again soon after the attack.
    pub(crate) serves: bool,
}

/// A latency before and during the attack, in milliseconds.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Change {
    pub(crate) before: f64,
    pub(crate) during: f64,
}

impl Outcome {
    /// Merges another trial: combines the latencies and keeps the worst case of everything else.
    pub(crate) fn merge(&mut self, other: &Self) -> Result<()> {
        self.tries += other.tries;
        self.undisturbed.merge(&other.undisturbed)?;
        self.attacked.merge(&other.attacked)?;
        self.memory = self.memory.zip(other.memory).map(|(one, other)| one.max(other));
        self.elections += other.elections;
        self.serves &= other.serves;
        Ok(())
    }

    pub(crate) fn http(&self, quantile: f64) -> Change {
        Change::of(&self.undisturbed.http, &self.attacked.http, quantile)
    }

    pub(crate) fn dns(&self, quantile: f64) -> Change {
        Change::of(&self.undisturbed.dns, &self.attacked.dns, quantile)
    }

    /// Returns whether the attack harmed only the attacker.
    pub(crate) fn is_harmless(&self) -> bool {
        let latencies = [self.http(0.99), self.dns(0.99)];
        latencies.iter().all(|change| change.ratio() <= P99_RATIO_MAX)
            && self.http(0.5).is_short()
            && self.attacked.failures() == 0
            && self.memory.is_some_and(|memory| memory <= MEMORY_MAX)
            && self.elections == 0
            && self.serves
    }

    pub(crate) fn json(&self) -> Value {
        let latencies = |service: &ServedRequests| {
            let of = |stats: &LoadStats| json!({"median_ms": ms(stats, 0.5), "p99_ms": ms(stats, 0.99)});
            json!({
                "http": of(&service.http), "dns": of(&service.dns), "tries": service.tries(),
                "failures": service.failures(),
            })
        };
        json!({
            "tries": self.tries, "undisturbed": latencies(&self.undisturbed), "attacked": latencies(&self.attacked),
            "memory_bytes": self.memory, "elections": self.elections, "serves_after": self.serves,
            "harmless": self.is_harmless(),
        })
    }
}

impl Change {
    fn of(before: &LoadStats, during: &LoadStats, quantile: f64) -> Self {
        Self { before: ms(before, quantile), during: ms(during, quantile) }
    }

    pub(crate) fn ratio(self) -> f64 {
        self.during / self.before
    }

    pub(crate) fn is_short(self) -> bool {
        self.during <= MEDIAN_MAX.as_secs_f64() * 1000.0
    }
}

fn ms(stats: &LoadStats, quantile: f64) -> f64 {
    stats.latencies.value_at_quantile(quantile) as f64 / 1000.0
}
