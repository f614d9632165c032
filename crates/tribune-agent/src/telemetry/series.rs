//! A single metric series: totals for Prometheus, and a summary of the current interval for Consul's JSON. Updates are
//! lock-free, so an interval's figures may disagree by one in-flight write.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use metrics::{CounterFn, GaugeFn, HistogramFn};

use super::distribution::{ValueCounts, ValueDistribution};

/// The kind of a metric.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum MetricKind {
    Gauge,
    Counter,
    Sample,
}

/// A summary of one interval.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct SeriesSummary {
    pub count: u64,
    pub sum: f64,
    pub squares: f64,
    pub min: f64,
    pub max: f64,
    /// The values of a sample, for quantiles.
    pub values: ValueCounts,
    /// The value of a gauge, or the cumulative sum for other kinds.
    pub total: f64,
    /// Total number of writes to the series.
    pub total_count: u64,
    /// Number of intervals since the series was last written.
    pub idle: u64,
}

#[derive(Debug)]
pub(super) struct MetricSeries {
    kind: MetricKind,
    squares: AtomicFloat,
    min: AtomicFloat,
    max: AtomicFloat,
    /// Present only for samples.
    distribution: Option<ValueDistribution>,
    total: AtomicFloat,
    total_count: AtomicU64,
    /// Both totals at the start of the interval. The totals themselves are never reset, because they must not decrease.
    total_before: AtomicFloat,
    count_before: AtomicU64,
    idle: AtomicU64,
}

impl MetricSeries {
    pub(super) fn new(kind: MetricKind) -> Self {
        Self {
            kind,
            squares: AtomicFloat::new(0.0),
            min: AtomicFloat::new(f64::INFINITY),
            max: AtomicFloat::new(f64::NEG_INFINITY),
            distribution: (kind == MetricKind::Sample).then(ValueDistribution::new),
            total: AtomicFloat::new(0.0),
            total_count: AtomicU64::new(0),
            total_before: AtomicFloat::new(0.0),
            count_before: AtomicU64::new(0),
            idle: AtomicU64::new(0),
        }
    }

    pub(super) fn kind(&self) -> MetricKind {
        self.kind
    }

    /// Returns the summary of the interval and begins the next.
    pub(super) fn finish_interval(&self) -> SeriesSummary {
        let mut summary = self.summarize(AtomicFloat::swap, |count| count.swap(0, Ordering::Relaxed));
        self.total_before.swap(summary.total);
        self.count_before.store(summary.total_count, Ordering::Relaxed);
        summary.idle = if summary.count == 0 { summary.idle + 1 } else { 0 };
        self.idle.store(summary.idle, Ordering::Relaxed);
        summary
    }

    /// Counts a gauge as written in this interval without changing its value.
    pub(super) fn refresh_gauge(&self) {
        self.update_gauge(|value| value);
    }

    /// The summary so far, without ending the interval.
    pub(super) fn current_summary(&self) -> SeriesSummary {
        self.summarize(|number, _| number.get(), |count| count.load(Ordering::Relaxed))
    }

    /// `read` returns a per-interval value and may reset it to the given initial value. `read_count` does the same for
    /// counts.
    fn summarize(&self, read: fn(&AtomicFloat, f64) -> f64, read_count: fn(&AtomicU32) -> u32) -> SeriesSummary {
        let min = read(&self.min, f64::INFINITY);
        let max = read(&self.max, f64::NEG_INFINITY);
        let total = self.total.get();
        let total_count = self.total_count.load(Ordering::Relaxed);
        let values = self.distribution.as_ref().map(|distribution| distribution.counts(min, max, read_count));
        SeriesSummary {
            count: total_count - self.count_before.load(Ordering::Relaxed),
            sum: total - self.total_before.get(),
            squares: read(&self.squares, 0.0),
            min: if min.is_finite() { min } else { 0.0 },
            max: if max.is_finite() { max } else { 0.0 },
            values: values.unwrap_or_default(),
            total,
            total_count,
            idle: self.idle.load(Ordering::Relaxed),
        }
    }

    fn add_value(&self, value: f64) {
        self.total.update(|total| total + value);
        self.total_count.fetch_add(1, Ordering::Relaxed);
        self.squares.update(|squares| squares + value * value);
        // Most values are not a new extreme, and a load is cheaper than a write.
        if value < self.min.get() {
            self.min.update(|min| min.min(value));
        }
        if value > self.max.get() {
            self.max.update(|max| max.max(value));
        }
        if let Some(distribution) = &self.distribution {
            distribution.add_value(value);
        }
    }

    fn update_gauge(&self, value: impl Fn(f64) -> f64) {
        self.total_count.fetch_add(1, Ordering::Relaxed);
        self.total.update(value);
    }
}

impl SeriesSummary {
    pub(super) fn mean(&self) -> f64 {
        if self.count == 0 { 0.0 } else { self.sum / self.count as f64 }
    }

    pub(super) fn stddev(&self) -> f64 {
        let count = self.count as f64;
        if self.count < 2 {
            return 0.0;
        }
        ((count * self.squares - self.sum * self.sum) / (count * (count - 1.0))).max(0.0).sqrt()
    }
}

impl CounterFn for MetricSeries {
    fn increment(&self, value: u64) {
        self.add_value(value as f64);
    }

    fn absolute(&self, value: u64) {
        let before = self.total.get();
        self.add_value((value as f64 - before).max(0.0));
    }
}

impl GaugeFn for MetricSeries {
    fn increment(&self, value: f64) {
        self.update_gauge(|now| now + value);
    }

    fn decrement(&self, value: f64) {
        self.update_gauge(|now| now - value);
    }

    fn set(&self, value: f64) {
        self.update_gauge(|_| value);
    }
}

impl HistogramFn for MetricSeries {
    fn record(&self, value: f64) {
        self.add_value(value);
    }
}

/// An `f64` with atomic updates.
#[derive(Debug)]
struct AtomicFloat(AtomicU64);

impl AtomicFloat {
    fn new(value: f64) -> Self {
        Self(AtomicU64::new(value.to_bits()))
    }

    fn get(&self) -> f64 {
        f64::from_bits(self.0.load(Ordering::Relaxed))
    }

    fn swap(&self, value: f64) -> f64 {
        f64::from_bits(self.0.swap(value.to_bits(), Ordering::Relaxed))
    }

    fn update(&self, change: impl Fn(f64) -> f64) {
        let next = |bits| Some(change(f64::from_bits(bits)).to_bits());
        // The closure always returns `Some`, so the update cannot fail.
        let _ = self.0.try_update(Ordering::Relaxed, Ordering::Relaxed, next);
    }
}
