//! Three members of etcd with their default settings, and a client for the few calls of its gRPC API that are measured.

mod messages;

use std::net::SocketAddr;
use std::path::Path;
use std::pin::Pin;
use std::process::Command;
use std::task::{self, Poll};

use anyhow::{Context, Result, bail, ensure};
use futures::{StreamExt, stream};
use http::uri::PathAndQuery;
use hyper::body::Incoming;
use hyper::client::conn::http2::{self, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use tempfile::TempDir;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tonic::Streaming;
use tonic::body::Body;
use tonic::client::Grpc;
use tonic_prost::ProstCodec;
use tribune_integration::{Host, Ports};

use self::messages::{
    Empty, LeaseGrantRequest, LeaseGrantResponse, LockRequest, LockResponse, PutRequest, RangeRequest, RangeResponse,
    StatusResponse, UnlockRequest, WatchCreateRequest, WatchRequest, WatchResponse,
};
use super::{Consistency, KeyClient, LockRecipe, MemberRole, PREFIX, WATCHED_KEY, Watched};
use crate::figure::block_on;
use crate::load::GRACE;
use crate::peer_process::PeerProcess;

const MEMBERS: usize = 3;
/// Longer than any round, so that no lease needs a renewal.
const LEASE_SECONDS: i64 = 3600;

/// The running members.
pub(crate) struct EtcdCluster {
    /// The addresses on which the members serve clients.
    addresses: Vec<SocketAddr>,
    _members: Vec<PeerProcess>,
}

/// A connection, and the lease, lock and watch that it may have.
pub(super) struct EtcdClient {
    grpc: Grpc<Http2Sender>,
    lease: i64,
    /// The key that stands for the held lock.
    lock_key: String,
    events: Option<Streaming<WatchResponse>>,
    _driver: JoinSet<hyper::Result<()>>,
}

/// An HTTP/2 connection as the service that tonic calls, without the queue and the task of its own channel.
struct Http2Sender(SendRequest<Body>);

impl EtcdCluster {
    /// Starts the members on loopback addresses, and waits until each accepts a write. Blocks.
    pub(super) fn start(path: &Path) -> Result<Self> {
        let mut addresses = Vec::new();
        let mut peer_urls = Vec::new();
        for _ in 0..MEMBERS {
            let host = Host::loopback();
            let ports = Ports::choose(&host)?;
            addresses.push(SocketAddr::from((host.address, ports.http)));
            peer_urls.push(format!("http://{}:{}", host.address, ports.server));
        }
        let cluster: Vec<_> = peer_urls.iter().enumerate().map(|(number, url)| format!("m{number}={url}")).collect();

        let mut members = Vec::new();
        for (number, (address, peer_url)) in addresses.iter().zip(&peer_urls).enumerate() {
            let mut command = Command::new(path);
            command.args([
                format!("--name=m{number}"),
                format!("--listen-client-urls=http://{address}"),
                format!("--advertise-client-urls=http://{address}"),
                format!("--listen-peer-urls={peer_url}"),
                format!("--initial-advertise-peer-urls={peer_url}"),
                format!("--initial-cluster={}", cluster.join(",")),
                "--log-level=error".to_owned(),
            ]);
            members.push(PeerProcess::spawn(&mut command, TempDir::with_prefix("tribune-bench-")?)?);
        }
        for (member, address) in members.iter_mut().zip(&addresses) {
            let write = async || EtcdClient::connect(*address).await?.put(WATCHED_KEY, "").await;
            member.wait_until("etcd accepts a write", || block_on(async { timeout(GRACE, write()).await? }))?;
        }
        Ok(Self { addresses, _members: members })
    }

    /// Returns the address of the first member with this role. Blocks.
    pub(super) fn address(&self, role: MemberRole) -> Result<SocketAddr> {
        for address in &self.addresses {
            let status: StatusResponse = block_on(async {
                EtcdClient::connect(*address).await?.call("/etcdserverpb.Maintenance/Status", Empty {}).await
            })?;
            let is_leader = status.leader == status.header.member_id;
            if is_leader == matches!(role, MemberRole::Leader) {
                return Ok(*address);
            }
        }
        bail!("etcd has no {role:?}")
    }
}

impl EtcdClient {
    async fn call<Q, A>(&mut self, path: &'static str, request: Q) -> Result<A>
    where
        Q: Message + 'static,
        A: Message + Default + 'static,
    {
        self.grpc.ready().await?;
        let call =
            self.grpc.unary(tonic::Request::new(request), PathAndQuery::from_static(path), ProstCodec::default());
        Ok(call.await.context(path)?.into_inner())
    }

    async fn next_events(&mut self) -> Result<WatchResponse> {
        let response = self.events.as_mut().context("nothing is watched")?.message().await?;
        let response = response.context("the watch has ended")?;
        ensure!(!response.canceled, "the watch was canceled");
        Ok(response)
    }
}

impl KeyClient for EtcdClient {
    async fn connect(address: SocketAddr) -> Result<Self> {
        let stream = TcpStream::connect(address).await.with_context(|| format!("failed to connect to {address}"))?;
        stream.set_nodelay(true)?;
        let (sender, connection) = http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await?;
        let mut driver = JoinSet::new();
        driver.spawn(connection);
        let grpc = Grpc::with_origin(Http2Sender(sender), format!("http://{address}").parse()?);
        Ok(Self { grpc, lease: 0, lock_key: String::new(), events: None, _driver: driver })
    }

    async fn put(&mut self, key: &str, value: &str) -> Result<()> {
        let request = PutRequest { key: key.to_owned(), value: value.to_owned() };
        self.call("/etcdserverpb.KV/Put", request).await.map(|Empty {}| ())
    }

    async fn has(&mut self, key: &str, value: &str, consistency: Consistency) -> Result<bool> {
        let request = RangeRequest { key: key.to_owned(), serializable: consistency == Consistency::Stale };
        let response: RangeResponse = self.call("/etcdserverpb.KV/Range", request).await?;
        ensure!(response.entries.len() == 1, "{key} does not exist");
        Ok(response.entries[0].value == value)
    }

    async fn open_session(&mut self) -> Result<()> {
        let request = LeaseGrantRequest { seconds: LEASE_SECONDS };
        let lease: LeaseGrantResponse = self.call("/etcdserverpb.Lease/LeaseGrant", request).await?;
        self.lease = lease.id;
        Ok(())
    }

    /// Calls the lock service, which queues the contenders and wakes only the next one.
    async fn lock(&mut self, name: &str, _: LockRecipe) -> Result<()> {
        let request = LockRequest { name: name.to_owned(), lease: self.lease };
        let lock: LockResponse = self.call("/v3lockpb.Lock/Lock", request).await?;
        ensure!(lock.key.starts_with(name), "the lock has the key {:?}", lock.key);
        self.lock_key = lock.key;
        Ok(())
    }

    async fn unlock(&mut self, _: &str) -> Result<()> {
        let request = UnlockRequest { key: std::mem::take(&mut self.lock_key) };
        self.call("/v3lockpb.Lock/Unlock", request).await.map(|Empty {}| ())
    }

    async fn watch(&mut self, subject: Watched) -> Result<()> {
        let create = match subject {
            Watched::Key => WatchCreateRequest { key: WATCHED_KEY.to_owned(), range_end: String::new() },
            // The range ends at the prefix with the next character in place of its slash.
            Watched::Prefix | Watched::PrefixChanges | Watched::PrefixFeed => {
                WatchCreateRequest { key: PREFIX.to_owned(), range_end: format!("{}0", PREFIX.trim_end_matches('/')) }
            }
        };
        // The requests stay open, as those of etcd's own client do.
        let requests = tonic::Request::new(stream::iter([WatchRequest { create }]).chain(stream::pending()));
        let path = PathAndQuery::from_static("/etcdserverpb.Watch/Watch");
        self.grpc.ready().await?;
        self.events = Some(self.grpc.streaming(requests, path, ProstCodec::default()).await?.into_inner());
        ensure!(self.next_events().await?.created, "the watch was not created");
        Ok(())
    }

    async fn wait_for(&mut self, value: &str) -> Result<()> {
        while !self.next_events().await?.events.iter().any(|event| event.entry.value == value) {}
        Ok(())
    }
}

impl tower::Service<http::Request<Body>> for Http2Sender {
    type Response = http::Response<Incoming>;
    type Error = hyper::Error;
    type Future = Pin<Box<dyn Future<Output = hyper::Result<Self::Response>> + Send>>;

    fn poll_ready(&mut self, context: &mut task::Context<'_>) -> Poll<hyper::Result<()>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        Box::pin(self.0.send_request(request))
    }
}
