//! Query count and latency metrics.

use std::time::Instant;

use metrics::{Counter, Histogram, counter, histogram};

/// The metric handles for one transport, looked up once and reused.
pub(crate) struct QueryMetrics {
    questions: Counter,
    time: Histogram,
}

impl QueryMetrics {
    pub(crate) fn new(transport: &'static str) -> Self {
        Self { questions: counter!("dns.queries", "transport" => transport), time: histogram!("dns.domain_query") }
    }

    /// Records `count` queries that were answered or deferred since `started`.
    pub(crate) fn record_questions(&self, count: usize, started: Instant) {
        self.questions.increment(count as u64);
        self.time.record_many(started.elapsed().as_secs_f64() * 1e3 / count as f64, count);
    }
}
