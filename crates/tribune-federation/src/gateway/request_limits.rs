//! Limits on the concurrent requests from other datacenters. Each class of requests has its own budget per calling
//! datacenter, so that blocking queries cannot starve other requests, nor clients Tribune's own calls.
//!
//! The stream and memory limits of `AcceptorLimits::for_datacenters` must exceed the sum of one datacenter's budgets.

use std::collections::HashMap;
use std::sync::Arc;

use http::StatusCode;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tribune_core::DatacenterName;
use tribune_rpc::forward::error::ForwardError;

/// Maximum number of concurrent ordinary requests per calling datacenter.
const ORDINARY_REQUESTS_MAX: usize = 4096;
/// Maximum number of concurrent internal calls per calling datacenter. A hub that relays for 500 spokes of five servers
/// has six for each of them.
const INTERNAL_REQUESTS_MAX: usize = 16 * 1024;
/// Approximate memory cost of a blocking query in KiB, excluding its URL, headers and body.
const BLOCKING_QUERY_KIB: usize = 8;
/// Memory budget for the blocking queries of one datacenter, in KiB. It holds 100,000 queries of 2 KiB each.
const BLOCKING_KIB_MAX: usize = 1 << 20;
/// Memory budget for the blocking queries of all datacenters, in KiB. No single datacenter can exhaust it.
const BLOCKING_TOTAL_KIB_MAX: usize = 4 * BLOCKING_KIB_MAX;

/// The budget that a request from another datacenter counts against.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum GatewayRequestClass {
    /// A client's request that does not block.
    Ordinary,
    /// A client's blocking query, whose URL, headers and body have this size.
    Blocking { bytes: usize },
    /// One of Tribune's own calls, such as a ping or replication, whether or not it blocks.
    Internal,
}

/// The budgets of all calling datacenters.
pub(crate) struct GatewayLimits {
    /// Has one entry per datacenter that the gateway has authorized.
    datacenters: Mutex<HashMap<DatacenterName, DatacenterBudgets>>,
    blocking_total_kib: Arc<Semaphore>,
}

/// A request's share of its budget, released on drop.
#[derive(Debug)]
pub(crate) struct GatewayPermit {
    _of_datacenter: OwnedSemaphorePermit,
    _of_total: Option<OwnedSemaphorePermit>,
}

struct DatacenterBudgets {
    ordinary: Arc<Semaphore>,
    blocking_kib: Arc<Semaphore>,
    internal: Arc<Semaphore>,
}

impl Default for GatewayLimits {
    fn default() -> Self {
        Self { datacenters: Mutex::default(), blocking_total_kib: Arc::new(Semaphore::new(BLOCKING_TOTAL_KIB_MAX)) }
    }
}

impl GatewayLimits {
    /// Admits one request from a datacenter. Fails with 429 if its budget is exhausted.
    pub(crate) fn acquire(
        &self,
        from: &DatacenterName,
        class: GatewayRequestClass,
    ) -> Result<GatewayPermit, ForwardError> {
        let budget = self.datacenters.lock().entry(from.clone()).or_default().of_class(class);
        let of_datacenter =
            budget.try_acquire_many_owned(class.cost()).map_err(|_| refuse(from, class.limit_exceeded_text(from)))?;
        let of_total = match class {
            GatewayRequestClass::Blocking { .. } => Some(self.acquire_from_total(from, class.cost())?),
            GatewayRequestClass::Ordinary | GatewayRequestClass::Internal => None,
        };
        Ok(GatewayPermit { _of_datacenter: of_datacenter, _of_total: of_total })
    }

    fn acquire_from_total(&self, from: &DatacenterName, kib: u32) -> Result<OwnedSemaphorePermit, ForwardError> {
        Arc::clone(&self.blocking_total_kib).try_acquire_many_owned(kib).map_err(|_| {
            let text = format!(
                "the blocking queries of other datacenters exceed their memory limit of {} MiB on this server; run \
                 fewer of them, or use ?cached",
                BLOCKING_TOTAL_KIB_MAX / 1024
            );
            refuse(from, text)
        })
    }
}

impl GatewayRequestClass {
    /// Returns the number of permits that the request takes from its budget.
    fn cost(self) -> u32 {
        match self {
            Self::Blocking { bytes } => u32::try_from(BLOCKING_QUERY_KIB + bytes.div_ceil(1024)).unwrap_or(u32::MAX),
            Self::Ordinary | Self::Internal => 1,
        }
    }

    fn limit_exceeded_text(self, from: &DatacenterName) -> String {
        match self {
            Self::Ordinary => format!(
                "datacenter {from} has more than {ORDINARY_REQUESTS_MAX} requests in flight here; retry shortly, or \
                 use ?cached"
            ),
            Self::Blocking { .. } => format!(
                "the blocking queries of datacenter {from} exceed their memory limit of {} MiB on this server; run \
                 fewer of them, or use ?cached",
                BLOCKING_KIB_MAX / 1024
            ),
            Self::Internal => format!(
                "datacenter {from} has more than {INTERNAL_REQUESTS_MAX} internal calls in flight here; retry shortly"
            ),
        }
    }
}

impl Default for DatacenterBudgets {
    fn default() -> Self {
        Self {
            ordinary: Arc::new(Semaphore::new(ORDINARY_REQUESTS_MAX)),
            blocking_kib: Arc::new(Semaphore::new(BLOCKING_KIB_MAX)),
            internal: Arc::new(Semaphore::new(INTERNAL_REQUESTS_MAX)),
        }
    }
}

impl DatacenterBudgets {
    fn of_class(&self, class: GatewayRequestClass) -> Arc<Semaphore> {
        Arc::clone(match class {
            GatewayRequestClass::Ordinary => &self.ordinary,
            GatewayRequestClass::Blocking { .. } => &self.blocking_kib,
            GatewayRequestClass::Internal => &self.internal,
        })
    }
}

fn refuse(from: &DatacenterName, text: String) -> ForwardError {
    metrics::counter!("tribune.wan.refused", "datacenter" => from.to_string()).increment(1);
    ForwardError::refused(StatusCode::TOO_MANY_REQUESTS, text)
}

#[cfg(test)]
mod tests {
    use tribune_net::AcceptorLimits;

    use super::GatewayRequestClass::{Blocking, Internal, Ordinary};
    use super::*;

    fn exhaust(limits: &GatewayLimits, from: &str, class: GatewayRequestClass) -> Vec<GatewayPermit> {
        let from = DatacenterName::new(from).unwrap();
        std::iter::from_fn(|| limits.acquire(&from, class).ok()).collect()
    }

    #[test]
    fn an_exhausted_budget_affects_no_other_class_or_datacenter() {
        let limits = GatewayLimits::default();
        let blocking = exhaust(&limits, "dc2", Blocking { bytes: 2048 });
        assert!(blocking.len() >= 100_000, "{}", blocking.len());
        let ordinary = exhaust(&limits, "dc2", Ordinary);
        assert_eq!(ordinary.len(), ORDINARY_REQUESTS_MAX);
        assert_eq!(exhaust(&limits, "dc2", Internal).len(), INTERNAL_REQUESTS_MAX);
        assert!(!exhaust(&limits, "dc3", Blocking { bytes: 1 << 20 }).is_empty());
        drop(ordinary);
        assert_eq!(exhaust(&limits, "dc2", Ordinary).len(), ORDINARY_REQUESTS_MAX);
    }

    #[test]
    fn blocking_queries_have_a_total_limit() {
        let limits = GatewayLimits::default();
        let large = Blocking { bytes: 1 << 20 };
        let held = ["a", "b", "c", "d", "e"].map(|from| exhaust(&limits, from, large));
        assert_eq!(held[3].len(), held[0].len());
        assert!(held[4].len() < 4, "{}", held[4].len());
    }

    #[test]
    fn one_connection_holds_all_admitted_requests() {
        let connection = AcceptorLimits::for_nodes().for_datacenters();
        let requests = BLOCKING_KIB_MAX / BLOCKING_QUERY_KIB + ORDINARY_REQUESTS_MAX + INTERNAL_REQUESTS_MAX;
        assert!(requests < usize::try_from(connection.http2_streams_max).unwrap());
        assert!(BLOCKING_KIB_MAX * 1024 < connection.memory_bytes_max);
    }
}
