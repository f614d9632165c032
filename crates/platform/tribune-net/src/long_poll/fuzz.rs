//! Compares the responses to mutated requests with and without parking, in memory and in virtual time.

use std::convert::Infallible;
use std::time::Duration;

use axum_core::body::Body;
use http::{Request, Response};
use http_body_util::BodyExt;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::client_stream::ClientStream;
use crate::connection_activity::ConnectionActivity;
use crate::connection_service::{ConnectionService, SharedHandler};
use crate::fuzzer::fuzz_target;
use crate::http_server::HttpServer;
use crate::memory::MemoryShare;
use crate::request_id_header::RequestIdPolicy;
use crate::{AcceptorLimits, ClientAddress, LongPollPredicate, RequestBody};

#[test]
fn fuzz_parked_connection() {
    let seeds = [
        "GET /a?wait=\"1\" HTTP/1.1\r\nX: é\r\n\r\nPUT /b HTTP/1.1\r\nContent-Length: 2\r\n\r\nab",
        "GET /?wait HTTP/1.0\r\nConnection: keep-alive\r\n\r\nGET /?wait HTTP/1.1\r\n\r\nHEAD /?wait HTTP/1.1\r\n\r\n",
        "PUT /a HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n1\r\na\r\n0\r\n\r\nGET /b?wait HTTP/1.1\r\n\r\n",
    ];
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    fuzz_target!(seeds, "\r\n close Connection:close\r\n Expect:100-continue\r\n Upgrade:h2c\r\n", |sent| {
        let sent = [sent, b"GET /last HTTP/1.1\r\nConnection: close\r\n\r\n".as_slice()].concat();
        let parked = runtime.block_on(exchange(&sent, |query| query.starts_with("wait")));
        assert_eq!(parked, runtime.block_on(exchange(&sent, |_| false)));
        parked.contains("?wait")
    });
}

/// Returns the responses up to the first rejection, whose date and version depend on when hyper's state was created.
async fn exchange(sent: &[u8], is_long_poll: LongPollPredicate) -> String {
    let (client, server) = tokio::io::duplex(64);
    let service = ConnectionService {
        handler: SharedHandler::new(tower::service_fn(echo)),
        client: ClientAddress([127, 0, 0, 1].into()),
        identity: None,
        host_key: None,
        clear_text: None,
        activity: ConnectionActivity::new(),
        memory: MemoryShare::new(1 << 20),
        stranger: None,
        tokens: None,
        upload_interval: Duration::from_secs(3600),
        request_ids: RequestIdPolicy::Inherit,
    };

    let serve = async {
        let mut stream = ClientStream::new(Box::new(server), service.activity.clone());
        let http = HttpServer::new(&AcceptorLimits::new(""), is_long_poll);
        let _ = http.serve(&mut stream, &service, &CancellationToken::new()).await;
    };
    let (mut reader, mut writer) = tokio::io::split(client);
    let mut received = Vec::new();

    // The input also selects the size of the writes, and whether the client is faster than the handler.
    let pace: usize = sent.iter().copied().map(usize::from).sum();
    let send = async {
        for chunk in sent.chunks(1 + pace % 61) {
            let _ = writer.write_all(chunk).await;
            sleep(Duration::from_millis([1, 50][pace % 2])).await;
        }
    };

    let all = Box::pin(async { tokio::join!(serve, send, reader.read_to_end(&mut received)) });
    // The server waits forever for the rest of an incomplete request.
    let _ = timeout(Duration::from_secs(60), all).await;
    let received = String::from_utf8_lossy(&received).replace("HTTP/1.0 4", "HTTP/1.1 4");
    received.split_inclusive("HTTP/1.1 4").next().unwrap_or_default().to_owned()
}

async fn echo(request: Request<RequestBody>) -> Result<Response<Body>, Infallible> {
    let (head, body) = request.into_parts();
    let body = body.collect().await.ok().map(|body| body.to_bytes());
    sleep(Duration::from_millis(10)).await;
    let text = format!("{} {} {:?} {body:?}", head.method, head.uri, head.headers);
    Ok(Response::builder().header("date", "today").body(Body::from(text)).unwrap())
}
