//! Reloads the Consul agent that is in charge, so that it accepts the recovery token which the enrollment has added.
//!
//! A reload removes all of Consul's registrations, and then adds them again. A request in between does not find its
//! check, and one that was in progress makes Consul deregister the node's services from the catalog, which ends their
//! sessions. So no request about registrations may overlap the reload.

use std::time::Duration;

use serde_json::Value;
use tokio::sync::{RwLock, RwLockReadGuard};
use tokio::time::{sleep, timeout};
use tracing::{debug, info};
use tribune_core::acl::TokenSecret;

use crate::consul_api::ConsulApi;

/// Timeout for the requests in flight, and then for the reload. Later requests are held during both.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);

/// Interval between looks at whether the reload has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Keeps a reload and the requests about registrations apart.
#[derive(Default)]
pub(crate) struct ConsulReload(RwLock<()>);

impl ConsulReload {
    /// Waits for the end of a reload, and prevents the next while the guard lives.
    pub(crate) async fn admit_request(&self) -> RwLockReadGuard<'_, ()> {
        self.0.read().await
    }

    /// Unless Consul accepts `token`, calls `signal` to start a reload, and waits for its end.
    pub(crate) async fn load_token(
        &self,
        consul: &ConsulApi,
        token: &TokenSecret,
        signal: impl FnOnce() -> Result<(), String>,
    ) -> Result<(), String> {
        if has_loaded(consul, token).await {
            debug!("not reloading Consul, because it accepts the recovery token");
            return Ok(());
        }
        let Ok(_held) = timeout(STEP_TIMEOUT, self.0.write()).await else {
            return Err("Consul was not reloaded, because it is slow to answer its clients".to_owned());
        };

        info!("reloading Consul, so that it accepts the recovery token");
        signal()?;
        let reloaded = async {
            while !has_loaded(consul, token).await {
                sleep(POLL_INTERVAL).await;
            }
        };
        timeout(STEP_TIMEOUT, reloaded).await.map_err(|_| "Consul has not loaded acl.tokens.agent_recovery".to_owned())
    }
}

/// Consul accepts the token in the middle of a reload. The node's metadata, which is never empty, returns only after the
/// registrations.
async fn has_loaded(consul: &ConsulApi, token: &TokenSecret) -> bool {
    let Ok(response) = consul.get("/v1/agent/self", token).await else { return false };
    let agent: Value = serde_json::from_slice(response.body()).unwrap_or_default();
    agent["Meta"].as_object().is_some_and(|metadata| !metadata.is_empty())
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader, Write as _};
    use std::pin::pin;
    use std::sync::atomic::{AtomicBool, Ordering};

    use futures::poll;
    use tokio::sync::mpsc;
    use tribune_client::ClientTls;

    use super::*;
    use crate::consul_api::ConsulEndpoint;

    const REFUSED: (u16, &str) = (403, "ACL not found");
    const RELOADING: (u16, &str) = (200, r#"{"Meta": {}}"#);
    const RELOADED: (u16, &str) = (200, r#"{"Meta": {"consul-network-segment": ""}}"#);

    /// Returns a Consul that gives these responses, and a channel that reports each request as it arrives.
    fn scripted_consul(responses: Vec<(u16, &'static str)>) -> (ConsulApi, mpsc::UnboundedReceiver<()>) {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap()).parse().unwrap();
        let (report, requests) = mpsc::unbounded_channel();
        std::thread::spawn(move || {
            for (status, body) in responses {
                let (mut socket, _) = listener.accept().unwrap();
                BufReader::new(&socket).lines().map(Result::unwrap).find(String::is_empty).unwrap();
                let _ = report.send(());
                write!(socket, "HTTP/1.1 {status} -\r\nConnection: close\r\n\r\n{body}").unwrap();
            }
        });
        (ConsulApi::new(&ConsulEndpoint { url, tls: ClientTls::default() }).unwrap(), requests)
    }

    #[tokio::test]
    async fn no_request_overlaps_a_reload() {
        let (consul, requests) = scripted_consul(vec![REFUSED, REFUSED, RELOADING, RELOADED]);
        let reload = ConsulReload::default();
        let token = TokenSecret::new("recovery");
        let is_signaled = AtomicBool::new(false);
        let signal = || {
            is_signaled.store(true, Ordering::SeqCst);
            Ok(())
        };

        let earlier = reload.admit_request().await;
        let clients = async {
            // A new request is held as soon as the reload waits for the earlier one.
            while poll!(pin!(reload.admit_request())).is_ready() {
                sleep(POLL_INTERVAL).await;
            }
            assert!(!is_signaled.load(Ordering::SeqCst));
            drop(earlier);
            let _later = reload.admit_request().await;
            assert_eq!(requests.len(), 4, "a request was admitted before the registrations had returned");
        };
        let (reloaded, ()) = tokio::join!(reload.load_token(&consul, &token, signal), clients);
        assert_eq!((reloaded, is_signaled.into_inner()), (Ok(()), true));
    }

    #[tokio::test]
    async fn a_consul_that_accepts_the_token_is_not_reloaded() {
        let (consul, _) = scripted_consul(vec![RELOADED]);
        let reload = ConsulReload::default();
        let token = TokenSecret::new("recovery");
        assert_eq!(reload.load_token(&consul, &token, || Err("signaled".to_owned())).await, Ok(()));
    }
}
