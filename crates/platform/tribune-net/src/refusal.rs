//! Rejection of clients over a connection limit. They get a complete HTTP response unless there are too many of them.

use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::timeout;

use crate::connection_limiter::ConnectionLimitExceeded;

/// Maximum number of concurrent rejection responses. Further connections are closed without a response.
pub(crate) const REFUSALS_MAX: usize = 64;

/// Timeout for the client to send a request, and again to read the rejection.
const CLIENT_TIMEOUT: Duration = Duration::from_millis(500);

/// The `Retry-After` value for a client over a limit, in seconds.
const RETRY_AFTER_SECS: u32 = 1;

/// Sends a 429 response with the reason, then closes the connection.
pub(crate) async fn send_refusal<T: AsyncRead + AsyncWrite + Unpin>(
    mut stream: T,
    exceeded: ConnectionLimitExceeded,
    text: &str,
) {
    let text = match exceeded {
        ConnectionLimitExceeded::Client => text,
        ConnectionLimitExceeded::Total => {
            "this server has reached its connection limit; retry shortly or use another server"
        }
    };

    let response = format!(
        "HTTP/1.1 429 Too Many Requests\r\nContent-Type: text/plain\r\nContent-Length: {}\r\n\
         Retry-After: {RETRY_AFTER_SECS}\r\nConnection: close\r\n\r\n{text}",
        text.len(),
    );
    let mut scratch = [0; 1024];

    // Wait for the request first, or the response would look unsolicited.
    let _result = timeout(CLIENT_TIMEOUT, stream.read(&mut scratch)).await;
    if let Ok(Ok(())) = timeout(CLIENT_TIMEOUT, stream.write_all(response.as_bytes())).await {
        lingering_close(stream).await;
    }
}

/// Closes a connection after draining its input. Closing with unread input would reset it, and the client could lose
/// the last bytes sent.
pub(crate) async fn lingering_close<T: AsyncRead + AsyncWrite + Unpin>(mut stream: T) {
    let mut scratch = [0; 1024];
    let parting = async {
        stream.shutdown().await?;
        while stream.read(&mut scratch).await? > 0 {}
        std::io::Result::Ok(())
    };
    let _parted = timeout(CLIENT_TIMEOUT, parting).await;
}
