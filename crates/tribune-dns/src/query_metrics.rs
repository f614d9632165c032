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

    /// Records a query that arrived at `started` and has been answered or deferred.
    pub(crate) fn record_query(&self, started: Instant) {
        self.questions.increment(1);
        self.time.record(started.elapsed().as_secs_f64() * 1e3);
    }
}
