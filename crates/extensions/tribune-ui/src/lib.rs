//! The web UI. Pages are rendered on the server from the agent's own HTTP API. They work without JavaScript, and update
//! live with it.
//!
//! ```text
//!   browser ──▶ PageRequest (user, datacenter, version) ──▶ a page's module ──▶ layout ──▶ HTML
//!                                                             │
//!                                                             └──▶ api: /v1/… with the user's own token
//! ```
//!
//! Each page has its own module. Read the modules in this order.

mod api;
mod duration_text;
mod permissions;

mod assets;
mod login_sessions;
mod page_request;
mod render_limit;
mod session;

mod components;
mod difference;
mod freshness;
mod layout;
mod token_consent;

mod clients;
mod health;
mod history;
mod problems;
mod timeline;

mod federation;
mod overview;
mod service;
mod services;

mod maintenance;
mod node;
mod nodes;

mod key;
mod keys;
mod locks;
mod queries;

mod access;
mod search;
mod servers;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::routing::{get, post};
use http::Uri;
use tribune_api::in_process::InProcessAgent;

use crate::api::Api;

pub use login_sessions::LoginSessions;
pub use render_limit::ReaderAddress;

/// The agent settings that the web UI needs.
#[derive(Debug, Clone)]
pub struct Config {
    /// The path at which the UI is served, with a leading and a trailing slash (`ui_config.content_path`).
    pub content_path: String,
    /// The agent's datacenter.
    pub datacenter: String,
    /// The agent's node name.
    pub node: String,
    /// The DNS domain, without leading or trailing dots.
    pub dns_domain: String,
    /// An address on which the agent serves DNS, if one is known.
    pub dns_address: Option<SocketAddr>,
    /// An address on which the agent serves plain HTTP, if one is known.
    pub http_address: Option<SocketAddr>,
    /// Whether DNS omits instances in the warning state (`dns_config.only_passing`).
    pub dns_only_passing: bool,
    /// The sessions of logged-in users.
    pub sessions: LoginSessions,
    /// Lifetime of a login session (`ui_config.session_ttl`).
    pub session_ttl: Duration,
}

/// State shared by all pages.
#[derive(Debug)]
struct Site {
    config: Config,
    api: Api,
    cookie_name: String,
    form_secret: session::FormSecret,
    render_limiter: render_limit::RenderLimiter,
}

impl Site {
    /// Returns the path that the browser requested. A nested router strips the content path from the URI.
    fn full_path(&self, uri: &Uri) -> String {
        format!("{}{}", self.config.content_path.trim_end_matches('/'), uri.path())
    }
}

/// Returns a router that serves the UI under [`Config::content_path`].
pub fn router(agent: InProcessAgent, config: Config) -> Router {
    let api = Api::new(agent);
    let base = config.content_path.clone();
    let cookie_name = session::cookie_name(&config);
    let site = Arc::new(Site {
        config,
        api,
        cookie_name,
        form_secret: Default::default(),
        render_limiter: Default::default(),
    });

    let pages = Router::new()
        .route("/assets/{name}", get(assets::get_asset))
        .route("/login", get(session::show_login).post(session::log_in))
        .route("/logout", post(session::log_out))
        .route("/{dc}", get(overview::show))
        .route("/{dc}/send-token", post(token_consent::confirm))
        .route("/{dc}/federation", get(federation::matrix::show))
        .route("/{dc}/datacenters", get(federation::datacenters::show))
        .route("/{dc}/maintenance", get(maintenance::show).post(maintenance::submit))
        .route("/{dc}/services", get(services::show))
        .route("/{dc}/services/{name}", get(service::show))
        .route("/{dc}/services/{name}/checks", post(service::run_checks_now))
        .route("/{dc}/services/{name}/{tab}", get(page_request::redirect_up))
        .route("/{dc}/nodes", get(nodes::show))
        .route("/{dc}/nodes/{name}", get(node::show))
        .route("/{dc}/nodes/{name}/remove", post(node::remove))
        .route("/{dc}/nodes/{name}/{tab}", get(page_request::redirect_up))
        .route("/{dc}/kv", get(keys::show))
        .route("/{dc}/kv/{*name}", get(keys::show))
        .route("/{dc}/kv-open", post(keys::open))
        .route("/{dc}/kv-save/{*name}", post(key::edit::save))
        .route("/{dc}/kv-copy/{*name}", post(key::edit::copy))
        .route("/{dc}/kv-delete/{*name}", post(key::edit::delete))
        .route("/{dc}/kv-export", get(keys::export))
        .route("/{dc}/kv-import", post(keys::import))
        .route("/{dc}/history", get(history::show))
        .route("/{dc}/servers", get(servers::show))
        .route("/{dc}/sessions", get(locks::show))
        .route("/{dc}/queries", get(queries::show))
        .merge(access::routes())
        .route("/{dc}/search", get(search::show))
        .fallback(layout::not_found)
        .with_state(site.clone());
    Router::new().route(&base, get(overview::redirect_home)).with_state(site).nest(base.trim_end_matches('/'), pages)
}
