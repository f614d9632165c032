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

mod agent_dns;
mod api;
mod config;
mod permissions;

mod assets;
mod login_sessions;
mod page_request;
mod render_limit;
mod session;
mod submitted_form;

mod components;
mod difference;
mod editor;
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

use std::sync::Arc;

use axum::Router;
use axum::routing::{get, post};
use http::Uri;
use tribune_api::in_process::InProcessAgent;

use crate::api::Api;

pub use agent_dns::{AgentDns, SrvAnswer, SrvAnswerRecord, SrvLookup, SrvStatus};
pub use config::Config;
pub use login_sessions::LoginSessions;
pub use render_limit::ReaderAddress;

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
        .route("/login/resume", get(session::resume::check).post(session::resume::log_in))
        .route("/login/oidc", post(session::single_sign_on::start))
        .route("/oidc/callback", get(session::single_sign_on::finish))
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
        .merge(keys::routes())
        .merge(key::edit::routes())
        .route("/{dc}/history", get(history::show))
        .route("/{dc}/servers", get(servers::show))
        .route("/{dc}/sessions", get(locks::show))
        .route("/{dc}/queries", get(queries::show))
        .merge(access::routes())
        .route("/{dc}/search", get(search::show))
        .fallback(layout::error_page::not_found)
        .with_state(site.clone());
    Router::new().route(&base, get(overview::redirect_home)).with_state(site).nest(base.trim_end_matches('/'), pages)
}
