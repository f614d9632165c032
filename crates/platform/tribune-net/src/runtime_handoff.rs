//! Moves accepted connections to another runtime, except those that carry consensus traffic.
//!
//! The choice precedes the TLS handshake, so that a vote never waits for the handshakes of a thousand agents. A server
//! therefore announces such a connection with its first byte. That byte grants no permission.

use std::io;

use futures::future::BoxFuture;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio_util::task::AbortOnDropHandle;

/// The first byte of a consensus connection. Neither TLS nor HTTP starts with it.
pub(crate) const CONSENSUS_PREFIX: u8 = 0xc0;

/// Waits for the first byte. Consumes it and returns `true` if it is [`CONSENSUS_PREFIX`].
pub(crate) async fn take_consensus_prefix(stream: &mut TcpStream) -> bool {
    let mut first = [0];
    stream.peek(&mut first).await.is_ok() && first == [CONSENSUS_PREFIX] && stream.read_u8().await.is_ok()
}

/// Registers the socket with `runtime` and serves it there, until it closes or this future is dropped.
pub(crate) async fn serve_on(
    runtime: &Handle,
    stream: TcpStream,
    serve: impl FnOnce(TcpStream) -> BoxFuture<'static, ()> + Send + 'static,
) -> io::Result<()> {
    let stream = stream.into_std()?;
    let serving = async move {
        serve(TcpStream::from_std(stream)?).await;
        io::Result::Ok(())
    };
    AbortOnDropHandle::new(runtime.spawn(serving)).await?
}
