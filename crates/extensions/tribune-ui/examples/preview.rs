//! Serves the web UI against a separately running agent, for UI development without building the whole binary: `cargo
//! run -p tribune-ui --example preview -- http://127.0.0.1:8500 127.0.0.1:8600`.

use bytes::Bytes;
use futures::future::BoxFuture;
use http::{Request, Response, StatusCode};
use tribune_api::in_process::InProcessAgent;
use tribune_ui::Config;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut arguments = std::env::args().skip(1);
    let agent = arguments.next().unwrap_or_else(|| "http://127.0.0.1:8500".to_owned());
    let own = arguments.next().unwrap_or_else(|| "127.0.0.1:8600".to_owned());

    tribune_trust_store::install_crypto_provider();
    let client = reqwest::Client::new();
    let about: serde_json::Value = client.get(format!("{agent}/v1/agent/self")).send().await?.json().await?;
    let text = |name: &str| about["Config"][name].as_str().unwrap_or_default().to_owned();
    let config = Config {
        content_path: "/ui/".to_owned(),
        datacenter: text("Datacenter"),
        node: text("NodeName"),
        dns_domain: "consul".to_owned(),
        dns: None,
        http_address: None,
        dns_only_passing: false,
        sessions: Default::default(),
        session_ttl: std::time::Duration::from_secs(3600),
    };

    let api = InProcessAgent::new(move |request| forward(client.clone(), agent.clone(), request));
    let listener = tokio::net::TcpListener::bind(own).await?;
    println!("http://{}/ui/", listener.local_addr()?);
    axum::serve(listener, tribune_ui::router(api, config)).await?;
    Ok(())
}

fn forward(client: reqwest::Client, agent: String, request: Request<Bytes>) -> BoxFuture<'static, Response<Bytes>> {
    Box::pin(async move {
        let (head, body) = request.into_parts();
        let sent = client.request(head.method, format!("{agent}{}", head.uri)).headers(head.headers).body(body);
        let upstream = async {
            let upstream = sent.send().await?;
            let status = upstream.status();
            let headers = upstream.headers().clone();
            let mut response = Response::new(upstream.bytes().await?);
            *response.status_mut() = status;
            *response.headers_mut() = headers;
            Ok::<_, reqwest::Error>(response)
        };

        upstream.await.unwrap_or_else(|error| {
            let mut response = Response::new(Bytes::from(error.to_string()));
            *response.status_mut() = StatusCode::BAD_GATEWAY;
            response
        })
    })
}
