//! Counters of service lookups by name. Clients choose the names, so only a limited number get a series of their own.

use std::collections::BTreeSet;
use std::sync::Arc;

use metrics::{Counter, counter};
use parking_lot::Mutex;
use tribune_core::FoldedName;

/// Maximum number of names with their own series. Each has up to four, of the 2,000 that an agent records.
const NAMES_MAX: usize = 100;

/// Maximum length of such a name, which is that of a DNS label.
const NAME_BYTES_MAX: usize = 63;

/// The label of all other names.
const OTHER_NAMES: &str = "_other";

/// Length of an empty JSON list, with the newline of the indented layout.
const EMPTY_LIST_BYTES_MAX: usize = 3;

/// The names that have their own series.
#[derive(Debug, Default)]
pub(crate) struct LookupLabels(Mutex<BTreeSet<FoldedName>>);

/// The counters of one service at one endpoint.
#[derive(Debug)]
pub(crate) struct LookupCounters {
    queries: Counter,
    not_found: Counter,
}

impl LookupLabels {
    /// Returns the counters for `/v1/catalog/service/`.
    pub(crate) fn catalog_counters(&self, service: &FoldedName) -> Arc<LookupCounters> {
        let label = self.label_of(service);
        Arc::new(LookupCounters {
            queries: counter!("catalog.service.query", "service" => label.clone()),
            not_found: counter!("catalog.service.not_found", "service" => label),
        })
    }

    /// Returns the counters for `/v1/health/service/`.
    pub(crate) fn health_counters(&self, service: &FoldedName) -> Arc<LookupCounters> {
        let label = self.label_of(service);
        Arc::new(LookupCounters {
            queries: counter!("health.service.query", "service" => label.clone()),
            not_found: counter!("health.service.not_found", "service" => label),
        })
    }

    fn label_of(&self, service: &FoldedName) -> String {
        let mut names = self.0.lock();
        if names.len() < NAMES_MAX && service.as_str().len() <= NAME_BYTES_MAX {
            names.insert(service.clone());
        }
        if names.contains(service) { service.as_str() } else { OTHER_NAMES }.to_owned()
    }
}

impl LookupCounters {
    /// Counts a lookup whose result is the JSON list `instances`.
    pub(crate) fn record(&self, instances: &[u8]) {
        self.queries.increment(1);
        if instances.len() <= EMPTY_LIST_BYTES_MAX {
            self.not_found.increment(1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_beyond_the_limit_share_one_label() {
        let labels = LookupLabels::default();
        let label_of = |number: usize| labels.label_of(&FoldedName::new(&format!("web-{number}")));
        assert_eq!((0..2 * NAMES_MAX).map(label_of).collect::<BTreeSet<_>>().len(), NAMES_MAX + 1);
        assert_eq!([label_of(0), label_of(NAMES_MAX)], ["web-0", OTHER_NAMES]);
    }
}
