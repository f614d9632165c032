//! The demo's service instances: minimal HTTP servers, each on its own port, that can be stopped and restarted.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::timeout;

/// Maximum number of concurrent connections. A check and a user with curl need two.
const CONNECTIONS_MAX: usize = 64;
/// Timeout for serving one connection. It is longer than that of a check, so that a slow agent does not fail one.
const CLIENT_WAIT: Duration = Duration::from_secs(30);
/// Maximum request size in bytes. The request is only scanned for the end of its headers.
const REQUEST_BYTES_MAX: usize = 8 << 10;

/// A service instance. Dropping it stops it.
#[derive(Debug)]
pub(super) struct DemoInstance {
    pub(super) id: String,
    pub(super) address: SocketAddr,
    greeting: Arc<str>,
    /// The accept task, while the instance runs.
    running: JoinSet<()>,
}

impl DemoInstance {
    /// Creates a stopped instance that responds with its ID and datacenter.
    pub(super) fn new(id: &str, datacenter: &str, address: SocketAddr) -> Self {
        let greeting = format!("{id} in {datacenter} at {address}\n").into();
        Self { id: id.to_owned(), address, greeting, running: JoinSet::new() }
    }

    pub(super) fn is_running(&self) -> bool {
        !self.running.is_empty()
    }

    /// Starts listening and serving.
    pub(super) async fn start(&mut self) -> io::Result<()> {
        if !self.is_running() {
            let listener = TcpListener::bind(self.address).await?;
            let greeting = self.greeting.clone();
            let serve = move |stream| timeout(CLIENT_WAIT, serve_request(stream, greeting.clone()));
            self.running.spawn(accept_connections(listener, CONNECTIONS_MAX, serve));
        }
        Ok(())
    }

    /// Stops abruptly, like a killed process: closes the listener and all connections.
    pub(super) async fn stop(&mut self) {
        self.running.shutdown().await;
    }
}

/// Serves each connection in its own task, at most `connections_max` at a time. Dropping the future aborts them.
pub(super) async fn accept_connections<F>(listener: TcpListener, connections_max: usize, serve: impl Fn(TcpStream) -> F)
where
    F: Future<Output: Send> + Send + 'static,
{
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept(), if connections.len() < connections_max => match accepted {
                Ok((stream, _)) => drop(connections.spawn(serve(stream))),
                // Accept errors indicate temporary resource exhaustion.
                Err(_) => tokio::time::sleep(Duration::from_millis(50)).await,
            },
            Some(_) = connections.join_next() => {}
        }
    }
}

/// Responds to one request, regardless of its method and path.
async fn serve_request(mut stream: TcpStream, greeting: Arc<str>) -> io::Result<()> {
    let mut request = Vec::new();
    while !request.windows(4).any(|end| end == b"\r\n\r\n") {
        if request.len() > REQUEST_BYTES_MAX || stream.read_buf(&mut request).await? == 0 {
            return Ok(());
        }
    }
    let length = greeting.len();
    let head =
        format!("HTTP/1.1 200 OK\r\nContent-Type: text/plain\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n");
    stream.write_all(head.as_bytes()).await?;
    stream.write_all(greeting.as_bytes()).await?;
    stream.shutdown().await
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Response timeout on a busy machine.
    const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

    /// Returns an address that no other test uses.
    pub(in crate::demo) fn unused_address() -> SocketAddr {
        ([127, 0, 0, 1], tribune_integration::free_port().unwrap()).into()
    }

    /// Returns the whole response from an address, or an empty string if the connection fails or breaks.
    pub(in crate::demo) async fn fetch(address: SocketAddr) -> String {
        let mut response = String::new();
        let exchange = async {
            let mut stream = TcpStream::connect(address).await?;
            stream.write_all(b"GET / HTTP/1.0\r\n\r\n").await?;
            stream.read_to_string(&mut response).await
        };
        // The bytes received so far are the response.
        let _ = timeout(RESPONSE_TIMEOUT, exchange).await.unwrap();
        response
    }

    #[tokio::test]
    async fn instance_serves_until_stopped_and_can_restart() {
        let address = unused_address();
        let mut instance = DemoInstance::new("web-1", "dc1", address);
        for _ in 0..2 {
            instance.start().await.unwrap();
            let response = fetch(address).await;
            assert!(response.starts_with("HTTP/1.1 200 OK\r\n"), "{response}");
            assert!(response.ends_with(&format!("\r\n\r\nweb-1 in dc1 at {address}\n")), "{response}");
            instance.stop().await;
            assert!(!instance.is_running());
            assert_eq!(fetch(address).await, "");
        }
    }
}
