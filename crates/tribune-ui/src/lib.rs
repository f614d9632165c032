//! The web interface. Pages are made here, on the server, from the answers of the agent's own HTTP API; a browser needs
//! no script to read and use them, and with script they are live.
//!
//! ```text
//!   browser ──▶ visit (who looks, where, what is known) ──▶ a page's module ──▶ layout ──▶ HTML
//!                                                             │
//!                                                             └──▶ api: /v1/… with the reader's own token
//! ```
//!
//! Each page has a module of its own. Read the modules in this order.

mod api;
mod duration_text;

mod assets;
mod login_sessions;
mod session;
mod turns;
mod visit;

mod layout;
mod parts;

mod clients;
mod health;
mod history;

mod overview;
mod service;
mod services;

mod node;
mod nodes;

mod key;
mod keys;

mod access;
mod search;
mod servers;

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::routing::{get, post};
use http::Uri;

pub use api::Api;
pub use login_sessions::LoginSessions;
pub use turns::ReaderAddress;

/// What the interface needs to know of its agent.
#[derive(Debug, Clone)]
pub struct Config {
    /// The path it is served at, with a slash at both ends (`ui_config.content_path`).
    pub content_path: String,
    /// The agent's datacenter.
    pub datacenter: String,
    /// The agent's node.
    pub node: String,
    /// The domain that DNS answers for, without dots at its ends.
    pub dns_domain: String,
    /// The port that DNS answers on, where one was chosen.
    pub dns_port: Option<u16>,
    /// Whether DNS leaves out instances that need attention (`dns_config.only_passing`).
    pub dns_only_passing: bool,
    /// The sessions of readers who have logged in.
    pub sessions: LoginSessions,
    /// How long a login lasts (`ui_config.session_ttl`).
    pub session_ttl: Duration,
}

/// What all pages share.
#[derive(Debug)]
struct Site {
    config: Config,
    api: Api,
    cookie_name: String,
    form_secret: session::FormSecret,
    turns: turns::ReaderTurns,
}

impl Site {
    /// The path as the browser has it: that of a nested router begins below the content path.
    fn full_path(&self, uri: &Uri) -> String {
        format!("{}{}", self.config.content_path.trim_end_matches('/'), uri.path())
    }
}

/// The pages, below [`Config::content_path`].
pub fn router(api: Api, config: Config) -> Router {
    let base = config.content_path.clone();
    let cookie_name = session::cookie_name(&config);
    let site = Arc::new(Site { config, api, cookie_name, form_secret: Default::default(), turns: Default::default() });
    let pages = Router::new()
        .route("/assets/{name}", get(assets::get_asset))
        .route("/login", get(session::show_login).post(session::log_in))
        .route("/logout", post(session::log_out))
        .route("/{dc}", get(overview::show))
        .route("/{dc}/services", get(services::show))
        .route("/{dc}/services/{name}", get(service::show))
        .route("/{dc}/services/{name}/maintenance", post(service::set_maintenance))
        .route("/{dc}/services/{name}/checks", post(service::run_checks_now))
        .route("/{dc}/services/{name}/{tab}", get(visit::redirect_up))
        .route("/{dc}/nodes", get(nodes::show))
        .route("/{dc}/nodes/{name}", get(node::show))
        .route("/{dc}/nodes/{name}/remove", post(node::remove))
        .route("/{dc}/nodes/{name}/{tab}", get(visit::redirect_up))
        .route("/{dc}/kv", get(keys::show))
        .route("/{dc}/kv/{*name}", get(keys::show))
        .route("/{dc}/kv-open", post(keys::open))
        .route("/{dc}/kv-save/{*name}", post(key::save))
        .route("/{dc}/kv-copy/{*name}", post(key::copy))
        .route("/{dc}/kv-delete/{*name}", post(key::delete))
        .route("/{dc}/kv-export", get(keys::export))
        .route("/{dc}/kv-import", post(keys::import))
        .route("/{dc}/history", get(history::show))
        .route("/{dc}/servers", get(servers::show))
        .route("/{dc}/access", get(access::show))
        .route("/{dc}/access/{id}", get(access::show_policy).post(access::save_policy))
        .route("/{dc}/access-why", post(access::explain))
        .route("/{dc}/search", get(search::show))
        .fallback(layout::not_found)
        .with_state(site.clone());
    Router::new().route(&base, get(overview::redirect_home)).with_state(site).nest(base.trim_end_matches('/'), pages)
}
