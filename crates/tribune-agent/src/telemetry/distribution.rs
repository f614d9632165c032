//! A histogram of an interval's values, with exponentially growing buckets. Every quantile is accurate to 1/30 of its
//! value, and recording a value costs one atomic addition.

use std::sync::atomic::{AtomicU32, Ordering};

/// Base-2 logarithm of the number of buckets per doubling of the value.
const BUCKET_BITS: u32 = 4;

/// Number of low mantissa bits that do not affect the bucket.
const SHIFT: u32 = f64::MANTISSA_DIGITS - 1 - BUCKET_BITS;

/// Values up to this one share the first bucket: a microsecond, in milliseconds.
const VALUE_MIN: f64 = 1.0 / 1024.0;

/// Number of doublings of [`VALUE_MIN`] covered. Larger values, from about four billion, share the last bucket.
const DOUBLINGS: usize = 42;

const BUCKETS: usize = DOUBLINGS << BUCKET_BITS;

/// Bucket counts that can be updated concurrently.
#[derive(Debug)]
pub(super) struct ValueDistribution(Box<[AtomicU32]>);

/// An interval's values in ascending order, as pairs of value and count.
pub(super) type ValueCounts = Vec<(f64, u32)>;

impl ValueDistribution {
    pub(super) fn new() -> Self {
        Self((0..BUCKETS).map(|_| AtomicU32::new(0)).collect())
    }

    pub(super) fn add_value(&self, value: f64) {
        self.0[bucket_of(value)].fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the counts, with values clamped to `min` and `max`. `read` may reset the counts.
    pub(super) fn counts(&self, min: f64, max: f64, read: fn(&AtomicU32) -> u32) -> ValueCounts {
        let counted = self.0.iter().map(read).enumerate().filter(|(_, count)| *count > 0);
        // A concurrent write may leave `min` above `max`, so `clamp` could panic.
        counted.map(|(bucket, count)| (middle_of(bucket).min(max).max(min), count)).collect()
    }
}

/// The value below which this fraction of the values lies; `NaN` when there are none.
pub(super) fn quantile(counts: &[(f64, u32)], fraction: f64) -> f64 {
    let total: u64 = counts.iter().map(|(_, count)| u64::from(*count)).sum();
    let mut left = (total as f64 * fraction).ceil().max(1.0) as u64;
    for (value, count) in counts {
        match left.checked_sub(u64::from(*count)) {
            None | Some(0) => return *value,
            Some(rest) => left = rest,
        }
    }
    f64::NAN
}

/// Uses a float's exponent and leading mantissa bits, which as an integer grow monotonically with its value.
fn bucket_of(value: f64) -> usize {
    if value.is_nan() || value <= VALUE_MIN {
        return 0;
    }
    let above = (value.to_bits() - VALUE_MIN.to_bits()) >> SHIFT;
    usize::try_from(above).map_or(BUCKETS - 1, |bucket| bucket.min(BUCKETS - 1))
}

fn middle_of(bucket: usize) -> f64 {
    f64::from_bits(VALUE_MIN.to_bits() + ((bucket as u64) << SHIFT) + (1 << (SHIFT - 1)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn counts(values: impl IntoIterator<Item = f64>) -> ValueCounts {
        let distribution = ValueDistribution::new();
        values.into_iter().for_each(|value| distribution.add_value(value));
        distribution.counts(f64::NEG_INFINITY, f64::INFINITY, |count| count.load(Ordering::Relaxed))
    }

    #[test]
    fn quantile_error_is_within_a_thirtieth() {
        for scale in [0.01, 1.0, 12_345.0] {
            let counts = counts((1..=1000).map(|value| f64::from(value) * scale));
            for fraction in [0.5, 0.9, 0.99, 1.0] {
                let found = quantile(&counts, fraction);
                let exact = fraction * 1000.0 * scale;
                assert!((found - exact).abs() <= exact / 30.0, "{fraction} of {scale}: {found}, not {exact}");
            }
        }
        assert!(quantile(&[], 0.5).is_nan());
    }

    #[test]
    fn out_of_range_values_are_clamped() {
        let counts = counts([f64::NAN, -1.0, 0.0, f64::INFINITY, f64::MAX]);
        assert_eq!(counts.iter().map(|(_, count)| *count).collect::<Vec<_>>(), [3, 2]);
    }
}
