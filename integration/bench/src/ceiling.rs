//! Upper bounds for any server on this machine: precomputed HTTP responses, and durable appends to disk. They are
//! measured in the same round as the server because the speed of a virtual machine changes by the minute.

use std::collections::HashMap;
use std::convert::Infallible;
use std::fs::File;
use std::future::ready;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::Result;
use bytes::Bytes;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use tokio::net::TcpListener;
use tokio::runtime::Runtime;
use tokio::task::JoinSet;

/// Approximate size of a registration's log entry.
const APPEND_BYTES: usize = 512;
/// Appends wrap around in a file of this size.
const FILE_BYTES: u64 = 1 << 20;

/// A bare hyper server on its own runtime. Stops when dropped.
pub(crate) struct BareHyper {
    pub(crate) address: SocketAddr,
    runtime: Option<Runtime>,
}

impl BareHyper {
    /// Starts a server that returns the stored response for each request path, or an empty response.
    pub(crate) fn with_responses(responses: HashMap<String, Response<Bytes>>) -> Result<Self> {
        Self::start(move |request| Ok(responses.get(request.uri().path()).cloned().unwrap_or_default()))
    }

    /// Starts a server that performs one durable append per request, on the thread that read the request.
    pub(crate) fn appending() -> Result<Self> {
        let file = AppendFile::create()?;
        Self::start(move |_| file.append_durably().map(|()| Response::new(Bytes::from_static(b"true"))))
    }

    fn start(
        response: impl Fn(&Request<Incoming>) -> io::Result<Response<Bytes>> + Send + Sync + 'static,
    ) -> Result<Self> {
        Self::spawn(|listener| serve(listener, Arc::new(response)))
    }

    /// Runs `server` with a listener on a free loopback port.
    pub(crate) fn spawn<F>(server: impl FnOnce(std::net::TcpListener) -> F) -> Result<Self>
    where
        F: Future<Output = Result<Infallible>> + Send + 'static,
    {
        let listener = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        listener.set_nonblocking(true)?;
        let address = listener.local_addr()?;
        let runtime = Runtime::new()?;
        runtime.spawn(server(listener));
        Ok(Self { address, runtime: Some(runtime) })
    }
}

impl Drop for BareHyper {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

type RequestHandlerFn = dyn Fn(&Request<Incoming>) -> io::Result<Response<Bytes>> + Send + Sync;

async fn serve(listener: std::net::TcpListener, handler: Arc<RequestHandlerFn>) -> Result<Infallible> {
    let listener = TcpListener::from_std(listener)?;
    let mut connections = JoinSet::new();
    loop {
        let (stream, _) = listener.accept().await?;
        let handler = Arc::clone(&handler);
        stream.set_nodelay(true)?;
        connections.spawn(async move {
            let service = service_fn(|request| ready(handler(&request).map(|response| response.map(Full::new))));
            // Title-case header names, as Consul and Tribune send them.
            http1::Builder::new().title_case_headers(true).serve_connection(TokioIo::new(stream), service).await
        });
    }
}

/// Measures how many small sequential appends per second the servers' disk can fsync. Blocks.
pub(crate) fn durable_appends_per_second(duration: Duration) -> Result<f64> {
    let file = AppendFile::create()?;
    let started = Instant::now();
    while started.elapsed() < duration {
        file.append_durably()?;
    }
    Ok(file.appends.into_inner() as f64 / started.elapsed().as_secs_f64())
}

/// A fixed-size file used as a ring for appends.
struct AppendFile {
    file: File,
    appends: AtomicU64,
}

impl AppendFile {
    fn create() -> io::Result<Self> {
        let file = tempfile::tempfile()?;
        // Write the whole file first, so that later fsyncs need not update its metadata.
        (0..FILE_BYTES).step_by(APPEND_BYTES).try_for_each(|offset| file.write_all_at(&[0; APPEND_BYTES], offset))?;
        file.sync_all()?;
        Ok(Self { file, appends: AtomicU64::new(0) })
    }

    fn append_durably(&self) -> io::Result<()> {
        let offset = self.appends.fetch_add(1, Ordering::Relaxed) * APPEND_BYTES as u64 % FILE_BYTES;
        self.file.write_all_at(&[1; APPEND_BYTES], offset)?;
        self.file.sync_data()
    }
}
