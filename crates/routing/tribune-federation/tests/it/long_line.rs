//! A line with a latency in both directions and a bandwidth, on which each part of a response travels by itself.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use http::{Request, Response};
use http_body_util::{BodyExt, StreamBody};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::task::AbortOnDropHandle;
use tribune_core::CallError;
use tribune_net::{NodeEndpoint, NodeTransport, RemoteBody, remote_body};

use crate::sim::network::MESSAGE_OVERHEAD;

pub(crate) const ROUND_TRIP: Duration = Duration::from_millis(100);

/// A transport that adds [`ROUND_TRIP`] to another. Its buffers are unlimited.
pub(crate) struct LongLine {
    inner: Arc<dyn NodeTransport>,
    bytes_per_second: u64,
    traffic: Arc<LineTraffic>,
}

/// What has crossed a line in both directions.
#[derive(Default)]
pub(crate) struct LineTraffic {
    pub(crate) calls: AtomicU64,
    pub(crate) messages: AtomicU64,
    pub(crate) bytes: AtomicU64,
}

impl LineTraffic {
    fn count(&self, bytes: usize) -> u64 {
        let bytes = bytes as u64 + MESSAGE_OVERHEAD;
        self.messages.fetch_add(1, Ordering::Relaxed);
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        bytes
    }
}

impl LongLine {
    pub(crate) fn new(inner: Arc<dyn NodeTransport>, bytes_per_second: u64, traffic: Arc<LineTraffic>) -> Self {
        Self { inner, bytes_per_second, traffic }
    }

    /// Reads a body as fast as its sender writes it, and delays each part.
    fn carry(&self, mut body: RemoteBody) -> RemoteBody {
        let (sender, receiver) = tokio::sync::mpsc::unbounded_channel();
        let traffic = self.traffic.clone();
        let rate = self.bytes_per_second;
        let sending = AbortOnDropHandle::new(tokio::spawn(async move {
            let mut free_at = Instant::now();
            while let Some(part) = body.frame().await {
                let bytes = traffic.count(part.as_ref().ok().and_then(|part| part.data_ref()).map_or(0, Bytes::len));
                free_at = free_at.max(Instant::now()) + Duration::from_millis(1000 * bytes / rate);
                sender.send((free_at + ROUND_TRIP / 2, part)).unwrap();
            }
        }));
        let parts = futures::stream::unfold((receiver, sending), |(mut receiver, sending)| async move {
            let (arrival, part) = receiver.recv().await?;
            sleep_until(arrival).await;
            Some((part, (receiver, sending)))
        });
        remote_body(StreamBody::new(parts))
    }
}

impl NodeTransport for LongLine {
    fn send<'a>(
        &'a self,
        to: &'a NodeEndpoint,
        request: Request<Bytes>,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Response<RemoteBody>, CallError>> {
        Box::pin(async move {
            self.traffic.calls.fetch_add(1, Ordering::Relaxed);
            self.traffic.count(request.body().len());
            sleep(ROUND_TRIP / 2).await;
            let response = self.inner.send(to, request, deadline).await?.map(|body| self.carry(body));
            sleep(ROUND_TRIP / 2).await;
            Ok(response)
        })
    }
}
