//! Limits on the concurrent requests from other datacenters. Each class of requests has its own budget per calling
//! datacenter, so that blocking queries cannot starve other requests, nor clients Tribune's own calls. The budgets
//! for clients are fair shares, held by token and calling server.
//!
//! The stream and memory limits of `AcceptorLimits::for_datacenters` must exceed the sum of one datacenter's budgets.

use std::collections::HashMap;
use std::sync::Arc;

use axum::body::Body;
use http::{Response, StatusCode};
use http_body_util::BodyExt;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tribune_core::DatacenterName;
use tribune_core::fair_share::ShareHolder;
use tribune_net::{FairShare, RemoteBody, SharePermit};
use tribune_rpc::forward::error::ForwardError;
use tribune_rpc::{NodeCall, UNREAD_BYTES_MAX, evictable_body, unread_cost};

/// Maximum number of concurrent ordinary requests per calling datacenter.
const ORDINARY_REQUESTS_MAX: usize = 4096;
/// An ordinary request counts once more for each such part of its URL, headers and body, which bounds them to 256 MiB.
const ORDINARY_UNIT_BYTES: usize = 64 << 10;
/// Maximum number of concurrent internal calls per calling datacenter. A hub that relays for 500 spokes of five servers
/// has six for each of them.
const INTERNAL_REQUESTS_MAX: usize = 16 * 1024;
/// Approximate memory cost of a blocking query in KiB, excluding its URL, headers and body.
const BLOCKING_QUERY_KIB: usize = 12;
/// Memory budget for the blocking queries of one datacenter, in KiB. It holds 100,000 queries of 2 KiB each.
const BLOCKING_KIB_MAX: usize = 1536 << 10;
/// Memory budget for the blocking queries of all datacenters, in KiB. No single datacenter can exhaust it.
const BLOCKING_TOTAL_KIB_MAX: usize = 4 * BLOCKING_KIB_MAX;

/// The budgets of all calling datacenters.
pub(crate) struct GatewayLimits {
    /// Has one entry per datacenter that the gateway has authorized.
    datacenters: Mutex<HashMap<DatacenterName, Arc<DatacenterBudgets>>>,
    blocking_total_kib: FairShare,
    /// Relayed responses to clients that their datacenter has not read yet.
    unread: FairShare,
    /// The same for internal calls.
    unread_internal: FairShare,
}

/// A request's part of its budget, released on drop.
pub(crate) enum GatewayPermit {
    Internal { _slot: OwnedSemaphorePermit },
    Ordinary(SharePermit),
    Blocking { of_datacenter: SharePermit, of_total: SharePermit },
}

struct DatacenterBudgets {
    ordinary: FairShare,
    blocking_kib: FairShare,
    internal: Arc<Semaphore>,
}

impl Default for GatewayLimits {
    fn default() -> Self {
        Self {
            datacenters: Mutex::default(),
            blocking_total_kib: FairShare::new(BLOCKING_TOTAL_KIB_MAX),
            unread: FairShare::new(UNREAD_BYTES_MAX),
            unread_internal: FairShare::new(UNREAD_BYTES_MAX),
        }
    }
}

impl GatewayLimits {
    /// Admits one of Tribune's own calls, such as a ping or replication, whether or not it blocks.
    pub(crate) fn acquire_internal(&self, from: &DatacenterName) -> Result<GatewayPermit, ForwardError> {
        let slot = Arc::clone(&self.budgets(from).internal).try_acquire_owned().map_err(|_| {
            let text = format!(
                "datacenter {from} has more than {INTERNAL_REQUESTS_MAX} internal calls in flight here; retry shortly"
            );
            refuse(from, text)
        })?;
        Ok(GatewayPermit::Internal { _slot: slot })
    }

    /// Admits a client's request that does not block, whose URL, headers and body have this size.
    pub(crate) fn acquire_ordinary(
        &self,
        from: &DatacenterName,
        holder: ShareHolder,
        bytes: usize,
    ) -> Result<GatewayPermit, ForwardError> {
        let permit = self.budgets(from).ordinary.acquire(holder, 1 + bytes / ORDINARY_UNIT_BYTES);
        permit.map(GatewayPermit::Ordinary).map_err(|_| ordinary_refusal(from))
    }

    /// Admits a client's blocking query, whose URL, headers and body have this size.
    pub(crate) fn acquire_blocking(
        &self,
        from: &DatacenterName,
        holder: ShareHolder,
        bytes: usize,
    ) -> Result<GatewayPermit, ForwardError> {
        let kib = BLOCKING_QUERY_KIB + bytes.div_ceil(1024);
        let of_datacenter = self.budgets(from).blocking_kib.acquire(holder, kib).map_err(|_| blocking_refusal(from))?;
        let of_total = self.blocking_total_kib.acquire(holder, kib).map_err(|_| total_refusal(from))?;
        Ok(GatewayPermit::Blocking { of_datacenter, of_total })
    }

    /// Charges a relayed response to its reader, who could otherwise stall the connection that it arrives on.
    pub(crate) fn charge_relayed(
        &self,
        from: &DatacenterName,
        holder: ShareHolder,
        call: Option<NodeCall>,
        response: Response<RemoteBody>,
    ) -> Result<Response<RemoteBody>, ForwardError> {
        let share = if call.is_some_and(|call| call.spec().is_internal) { &self.unread_internal } else { &self.unread };
        let permit = share.acquire(holder, unread_cost(response.body()).max(1));
        let permit =
            permit.map_err(|_| refuse(from, format!("datacenter {from} has too many unread responses here")))?;
        Ok(response.map(|body| evictable_body(body, permit)))
    }

    fn budgets(&self, from: &DatacenterName) -> Arc<DatacenterBudgets> {
        Arc::clone(self.datacenters.lock().entry(from.clone()).or_default())
    }
}

impl GatewayPermit {
    /// Returns a body that holds the permit until it is dropped.
    pub(crate) fn hold_during(self, body: Body) -> Body {
        // Unlike `map_frame`, this keeps the length of the body.
        Body::new(body.map_err(move |error| {
            let _held = &self;
            error
        }))
    }

    /// Returns the error for the request once it has to make room for another.
    pub(crate) async fn evicted(&self, from: &DatacenterName) -> ForwardError {
        match self {
            Self::Internal { .. } => std::future::pending().await,
            Self::Ordinary(permit) => {
                permit.evicted().await;
                ordinary_refusal(from)
            }
            Self::Blocking { of_datacenter, of_total } => tokio::select! {
                biased;
                () = of_datacenter.evicted() => blocking_refusal(from),
                () = of_total.evicted() => total_refusal(from),
            },
        }
    }
}

impl Default for DatacenterBudgets {
    fn default() -> Self {
        Self {
            ordinary: FairShare::new(ORDINARY_REQUESTS_MAX),
            blocking_kib: FairShare::new(BLOCKING_KIB_MAX),
            internal: Arc::new(Semaphore::new(INTERNAL_REQUESTS_MAX)),
        }
    }
}

fn ordinary_refusal(from: &DatacenterName) -> ForwardError {
    let text = format!(
        "datacenter {from} has more than {ORDINARY_REQUESTS_MAX} requests in flight here; retry shortly, or use ?cached"
    );
    refuse(from, text)
}

fn blocking_refusal(from: &DatacenterName) -> ForwardError {
    refuse(from, memory_exceeded_text(&format!("datacenter {from}"), BLOCKING_KIB_MAX))
}

fn total_refusal(from: &DatacenterName) -> ForwardError {
    refuse(from, memory_exceeded_text("other datacenters", BLOCKING_TOTAL_KIB_MAX))
}

fn memory_exceeded_text(owner: &str, kib_max: usize) -> String {
    format!(
        "the blocking queries of {owner} exceed their memory limit of {} MiB on this server; run fewer of them, or \
         use ?cached",
        kib_max / 1024
    )
}

fn refuse(from: &DatacenterName, text: String) -> ForwardError {
    metrics::counter!("tribune.wan.refused", "datacenter" => from.to_string()).increment(1);
    ForwardError::refused(StatusCode::TOO_MANY_REQUESTS, text)
}

#[cfg(test)]
mod tests {
    use tribune_net::AcceptorLimits;

    use self::BudgetClass::{Blocking, Internal, Ordinary};
    use super::*;

    #[derive(Clone, Copy)]
    enum BudgetClass {
        Ordinary,
        Blocking { bytes: usize },
        Internal,
    }

    fn exhaust(limits: &GatewayLimits, from: &str, class: BudgetClass) -> Vec<GatewayPermit> {
        let from = DatacenterName::new(from).unwrap();
        let holder = ShareHolder::anonymous([10, 0, 0, 1].into());
        let acquire = || match class {
            Ordinary => limits.acquire_ordinary(&from, holder, 0).ok(),
            Blocking { bytes } => limits.acquire_blocking(&from, holder, bytes).ok(),
            Internal => limits.acquire_internal(&from).ok(),
        };
        std::iter::from_fn(acquire).collect()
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
    fn an_open_response_keeps_its_permit() {
        let limits = GatewayLimits::default();
        let mut permits = exhaust(&limits, "dc2", Internal);
        let body = permits.pop().unwrap().hold_during(Body::empty());
        assert!(exhaust(&limits, "dc2", Internal).is_empty());
        drop(body);
        assert_eq!(exhaust(&limits, "dc2", Internal).len(), 1);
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
        let bytes = BLOCKING_KIB_MAX * 1024 + ORDINARY_REQUESTS_MAX * ORDINARY_UNIT_BYTES;
        assert!(bytes < connection.memory_per_client_bytes_max);
    }
}
