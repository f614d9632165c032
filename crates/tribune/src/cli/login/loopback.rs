//! The listener to which the provider sends the browser back, with the result of a login in the address.

use std::io::{self, ErrorKind};
use std::time::Duration;

use futures::future::select_all;
use futures::stream::{FuturesUnordered, StreamExt as _};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream, lookup_host};
use tokio::time::timeout;
use tribune_api::QueryParameters;

/// The path of the redirect address. It is the same as in Consul.
pub(super) const CALLBACK_PATH: &str = "/oidc/callback";

/// Maximum size of a browser's request. It has the cookies of every program on `localhost`.
const CALLBACK_BYTES_MAX: u64 = 256 << 10;

/// Maximum number of connections that have not sent a request yet. Browsers open a few in advance.
const CALLBACK_CONNECTIONS_MAX: usize = 64;

/// The time after which a connection without a request is closed.
const REQUEST_WAIT: Duration = Duration::from_secs(10);

/// Listens on every address of a name, because a browser may choose either `127.0.0.1` or `::1` for `localhost`.
#[derive(Debug)]
pub(super) struct CallbackListener(Vec<TcpListener>);

/// A browser's request that waits for its response.
#[derive(Debug)]
pub(super) struct BrowserCallback {
    pub(super) parameters: QueryParameters,
    stream: TcpStream,
}

impl CallbackListener {
    /// Listens on `HOST:PORT`. Fails if another program has any of its addresses, and so could receive the callback.
    pub(super) async fn bind(address: &str) -> io::Result<Self> {
        let mut sockets: Vec<_> = lookup_host(address).await?.collect();
        sockets.sort_unstable();
        sockets.dedup();
        let mut listeners = Vec::new();
        let mut failure = io::Error::from(ErrorKind::AddrNotAvailable);
        for socket in sockets {
            match TcpListener::bind(socket).await {
                Ok(listener) => listeners.push(listener),
                Err(error) if error.kind() == ErrorKind::AddrInUse => return Err(error),
                // The host may have no IPv6.
                Err(error) => failure = error,
            }
        }
        if listeners.is_empty() { Err(failure) } else { Ok(Self(listeners)) }
    }

    /// Waits for the callback with this state. Any other request is refused, and does not end the login.
    pub(super) async fn receive(&self, state: &str) -> io::Result<BrowserCallback> {
        let mut reading = FuturesUnordered::new();
        loop {
            let accepting = select_all(self.0.iter().map(|listener| Box::pin(listener.accept())));
            tokio::select! {
                (accepted, ..) = accepting, if reading.len() < CALLBACK_CONNECTIONS_MAX => {
                    reading.push(timeout(REQUEST_WAIT, read_callback(accepted?.0, state)));
                }
                Some(read) = reading.next() => {
                    if let Ok(Some(callback)) = read {
                        return Ok(callback);
                    }
                }
            }
        }
    }
}

impl BrowserCallback {
    /// Shows plain text in the browser.
    pub(super) async fn respond(self, text: &str) {
        respond(self.stream, "200 OK", text).await;
    }
}

async fn read_callback(mut stream: TcpStream, state: &str) -> Option<BrowserCallback> {
    let mut lines = BufReader::new((&mut stream).take(CALLBACK_BYTES_MAX)).split(b'\n');
    let request_line = String::from_utf8(lines.next_segment().await.ok()??).ok()?;
    // Closing a connection with unread headers would reset it, and the browser would not show the response.
    while !lines.next_segment().await.ok()??.trim_ascii().is_empty() {}
    drop(lines);

    let Some(parameters) = parse_callback(&request_line) else {
        respond(stream, "404 Not Found", "Not found.").await;
        return None;
    };
    if parameters.get("state") != Some(state) {
        eprintln!("Ignored a response with the wrong state, which belongs to another login. Still waiting.");
        let text = "This response belongs to another login. Open the address that tribune login has printed.";
        respond(stream, "400 Bad Request", text).await;
        return None;
    }
    Some(BrowserCallback { parameters, stream })
}

fn parse_callback(request_line: &str) -> Option<QueryParameters> {
    let (target, _version) = request_line.strip_prefix("GET ")?.split_once(' ')?;
    QueryParameters::parse(target.strip_prefix(CALLBACK_PATH)?.strip_prefix('?')?).ok()
}

async fn respond(mut stream: TcpStream, status: &str, text: &str) {
    let response = format!(
        "HTTP/1.1 {status}\r\nContent-Type: text/plain; charset=utf-8\r\nX-Content-Type-Options: nosniff\r\n\
         Cache-Control: no-store\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{text}",
        text.len()
    );
    // The terminal has the result too, so a tab that was closed does not matter.
    let _ = timeout(REQUEST_WAIT, stream.write_all(response.as_bytes())).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_the_callback_with_the_state_is_received() {
        let listener = CallbackListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.0[0].local_addr().unwrap();
        let browser = async {
            let _idle = TcpStream::connect(address).await.unwrap();
            let mut statuses = Vec::new();
            for query in ["x", "?code=a", "?state=other&code=b", "?state=own&code=c%20d"] {
                let mut stream = TcpStream::connect(address).await.unwrap();
                let request = format!("GET {CALLBACK_PATH}{query} HTTP/1.1\r\nHost: localhost\r\n\r\n");
                stream.write_all(request.as_bytes()).await.unwrap();
                let mut response = String::new();
                stream.read_to_string(&mut response).await.unwrap();
                statuses.push(response[9..12].to_owned());
            }
            assert_eq!(statuses, ["404", "400", "400", "200"]);
        };
        let command = async {
            let callback = listener.receive("own").await.unwrap();
            assert_eq!(callback.parameters.get("code"), Some("c d"));
            callback.respond("done").await;
        };
        tokio::join!(browser, command);
    }
}
