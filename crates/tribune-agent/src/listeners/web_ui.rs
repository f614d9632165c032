//! Serves the web UI. Pages are rendered on a dedicated low-priority thread, because a slow page must not delay API
//! clients.

use std::sync::OnceLock;

use axum::Router;
use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::Semaphore;
use tower::ServiceExt;
use tribune_api::in_process::InProcessAgent;
use tribune_net::ClientAddress;
use tribune_os::lower_thread_priority;
use tribune_ui::{AgentDns, LoginSessions, ReaderAddress};

use crate::config::settings::Settings;
use crate::runtimes::run_on;

/// The pages that have been passed to the rendering thread, and that it has not begun.
static QUEUED_PAGES: Semaphore = Semaphore::const_new(8);

/// The web UI's router and base path.
pub(crate) struct WebInterface {
    /// With a slash at both ends.
    pub(crate) path: String,
    pages: Router,
}

impl WebInterface {
    /// Creates the web UI on top of `api`.
    pub(crate) fn new(
        api: InProcessAgent,
        dns: Option<AgentDns>,
        sessions: LoginSessions,
        settings: &Settings,
        path: String,
    ) -> Self {
        let config = tribune_ui::Config {
            content_path: path.clone(),
            datacenter: settings.datacenter.to_string(),
            node: settings.identity.name.to_string(),
            dns_domain: settings.dns.zone.domain.to_string().trim_matches('.').to_owned(),
            dns,
            // A port chosen by the OS is not known here.
            http_address: settings.network.http.iter().find(|address| address.port() > 0).copied(),
            dns_only_passing: settings.dns.zone.only_passing,
            sessions,
            session_ttl: settings.ui_session_ttl,
        };
        Self { path, pages: tribune_ui::router(api, config) }
    }

    /// Handles a request for a page.
    pub(crate) async fn handle(&self, mut request: Request) -> Response {
        if let Some(ClientAddress(address)) = request.extensions().get().copied() {
            request.extensions_mut().insert(ReaderAddress(address));
        }
        let page = self.pages.clone().oneshot(request);
        match page_thread() {
            Some(thread) => {
                // A canceled page keeps its request until the thread gets to it, outside of every limit. So pages wait
                // here, where they are dropped at once.
                let queued = QUEUED_PAGES.acquire().await;
                let page = async move {
                    drop(queued);
                    page.await
                };
                run_on(thread, page).await.into_response()
            }
            None => page.await.into_response(),
        }
    }
}

/// Returns the rendering runtime shared by all agents in this process, or `None` if its thread could not be started.
fn page_thread() -> Option<&'static Handle> {
    static PAGES: OnceLock<Option<Runtime>> = OnceLock::new();
    let start = || {
        let mut builder = Builder::new_multi_thread();
        builder.thread_name("pages").worker_threads(1).enable_all().on_thread_start(lower_thread_priority);
        builder.build().inspect_err(|error| tracing::warn!(%error, "failed to start the web UI thread")).ok()
    };
    PAGES.get_or_init(start).as_ref().map(Runtime::handle)
}
