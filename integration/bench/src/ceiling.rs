//! What this machine allows any server: answers that cost nothing to make, and appends to its disk. They are measured in
//! the same round as the server, for the speed of a virtual machine changes by the minute.

use std::convert::Infallible;
use std::future::ready;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

use anyhow::Result;
use bytes::Bytes;
use http_body_util::Full;
use hyper::Response;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::net::TcpListener;
use tokio::runtime::Runtime;
use tokio::task::JoinSet;

/// About what a registration takes in a log.
const APPEND_BYTES: usize = 512;
/// The appends go round a file of this length.
const FILE_BYTES: usize = 1 << 20;

/// hyper alone, on threads of its own, with the same answer to every request. It ends when it is dropped.
pub(crate) struct BareHyper {
    pub(crate) address: SocketAddr,
    runtime: Option<Runtime>,
}

impl BareHyper {
    pub(crate) fn start(answer: Response<Bytes>) -> Result<Self> {
        let listener = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        listener.set_nonblocking(true)?;
        let (address, runtime) = (listener.local_addr()?, Runtime::new()?);
        runtime.spawn(serve(listener, answer.map(Full::new)));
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

async fn serve(listener: std::net::TcpListener, answer: Response<Full<Bytes>>) -> Result<Infallible> {
    let (listener, mut connections) = (TcpListener::from_std(listener)?, JoinSet::new());
    loop {
        let ((stream, _), answer) = (listener.accept().await?, answer.clone());
        stream.set_nodelay(true)?;
        let service = service_fn(move |_| ready(Ok::<_, Infallible>(answer.clone())));
        connections.spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
    }
}

/// How many small appends the disk of the servers makes durable in a second, one after the other. Blocks.
pub(crate) fn durable_appends_per_second(duration: Duration) -> Result<f64> {
    let file = tempfile::tempfile()?;
    let places = (0..FILE_BYTES as u64).step_by(APPEND_BYTES);
    // Where something was written before, a sync need not change the file's metadata.
    places.clone().try_for_each(|place| file.write_all_at(&[0; APPEND_BYTES], place))?;
    file.sync_all()?;
    let (started, mut appends) = (Instant::now(), 0);
    for place in places.cycle().take_while(|_| started.elapsed() < duration) {
        file.write_all_at(&[1; APPEND_BYTES], place)?;
        file.sync_data()?;
        appends += 1;
    }
    Ok(f64::from(appends) / started.elapsed().as_secs_f64())
}
