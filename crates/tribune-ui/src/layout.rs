//! The layout shared by all pages: header, navigation, availability notices and error pages.

use std::time::Duration;

use axum::response::Response;
use http::StatusCode;
use maud::{DOCTYPE, Markup, html};
use tribune_api::agent::ProvisionalSummary;

use crate::api::ApiFailure;
use crate::assets::asset_path;
use crate::duration_text::duration_text;
use crate::page_request::PageRequest;
use crate::session::Reader;

/// A response older than this was served from the cache because its datacenter is unreachable.
const CURRENT_AGE_MAX: Duration = Duration::from_secs(15);

const NOT_LOGGED_IN: &str = "You are not logged in";

/// A page without the shared layout.
#[derive(Debug)]
pub(crate) struct Content {
    pub(crate) title: String,
    pub(crate) tab: Tab,
    pub(crate) body: Markup,
    /// Version of the data that a live page was rendered from, or `None` for a static page.
    pub(crate) version: Option<String>,
    /// Age of the cached data, if any.
    pub(crate) age: Option<Duration>,
    /// Whether the browser polls for updates because no blocking query is available.
    is_polled: bool,
}

impl Content {
    /// Creates a static page.
    pub(crate) fn new(tab: Tab, title: impl Into<String>, body: Markup) -> Self {
        Self { title: title.into(), tab, body, version: None, age: None, is_polled: false }
    }

    /// Makes the page live: it is rendered again when `version` changes.
    pub(crate) fn following(self, version: impl ToString, age: Option<Duration>) -> Self {
        Self { version: Some(version.to_string()), age, ..self }
    }

    /// Makes the browser refresh the page every few seconds.
    pub(crate) fn polled(self) -> Self {
        Self { is_polled: true, ..self }
    }
}

/// The data that the shared layout needs.
#[derive(Debug)]
pub(crate) struct Surroundings {
    /// All datacenters, nearest first.
    pub(crate) datacenters: Vec<String>,
    pub(crate) has_leader: bool,
    /// The servers with a provisional catalog, by name. Only looked up without a leader.
    pub(crate) provisional: Vec<(String, ProvisionalSummary)>,
    pub(crate) reader: Reader,
}

/// The top-level navigation tabs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Tab {
    Overview,
    Services,
    Nodes,
    Keys,
    History,
    Servers,
    Access,
    None,
}

const TABS: [(Tab, &str, &[&str]); 7] = [
    (Tab::Overview, "Overview", &[]),
    (Tab::Services, "Services", &["services"]),
    (Tab::Nodes, "Nodes", &["nodes"]),
    (Tab::Keys, "Keys", &["kv"]),
    (Tab::History, "History", &["history"]),
    (Tab::Servers, "Servers", &["servers"]),
    (Tab::Access, "Access", &["access"]),
];

/// Renders the complete HTML document.
pub(crate) fn document(visit: &PageRequest, content: &Content, around: &Surroundings) -> Markup {
    let base = &visit.site.config.content_path;
    html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                meta name="color-scheme" content="light dark";
                title { (content.title) " · " (visit.api.datacenter) " · Tribune" }
                link rel="icon" href={ (base) (asset_path("icon.svg")) };
                link rel="stylesheet" href={ (base) (asset_path("style.css")) };
                script src={ (base) (asset_path("live.js")) } defer {}
            }
            body data-now=(visit.now) data-version=[&content.version] data-polled=[content.is_polled.then_some("")] {
                a.skip href="#main" { "Skip to content" }
                (header(visit, content.tab, around))
                main #main {
                    (notices(visit, content.age, around))
                    (content.body)
                }
                (key_help())
            }
        }
    }
}

fn header(visit: &PageRequest, open: Tab, around: &Surroundings) -> Markup {
    html! {
        header.top {
            div.bar {
                a.brand href=(visit.link(&[])) { (mark()) "Tribune" }
                (datacenter_menu(visit, &around.datacenters))
                form.search role="search" action=(visit.link(&["search"])) {
                    input type="search" name="q" placeholder="Service, node, address, key" aria-label="Search"
                        value=[visit.query.get("q")] autocomplete="off" spellcheck="false";
                    kbd aria-hidden="true" { "/" }
                }
                (reader_link(visit, &around.reader))
            }
            nav.tabs aria-label="Sections" {
                @for (tab, name, path) in TABS {
                    a href=(visit.link(path)) aria-current=[(tab == open).then_some("page")] { (name) }
                }
            }
        }
    }
}

/// Renders the current user as a link to the login page. Renders nothing if ACLs are disabled.
fn reader_link(visit: &PageRequest, reader: &Reader) -> Markup {
    let login = visit.login_link();
    html! {
        @match reader {
            Reader::Everybody => "",
            Reader::Anonymous => a.reader href=(login) { "Log in" },
            Reader::Named(name) => a.reader href=(login) title="Your token" { (name) },
        }
    }
}

fn mark() -> Markup {
    html! {
        svg.mark viewBox="0 0 24 24" aria-hidden="true" {
            path d="M6 17.5 12 6.5l6 11z" {}
            circle cx="12" cy="6" r="3.2" {}
            circle cx="5.5" cy="18" r="3.2" {}
            circle cx="18.5" cy="18" r="3.2" {}
        }
    }
}

/// Renders the datacenter switcher.
fn datacenter_menu(visit: &PageRequest, datacenters: &[String]) -> Markup {
    let current = &visit.api.datacenter;
    html! {
        details.menu {
            summary aria-label={ "Datacenter " (current) } { (current) }
            ul {
                @for datacenter in datacenters {
                    li {
                        a href=(visit.link_in(datacenter, &[])) aria-current=[(datacenter == current).then_some("true")] {
                            (datacenter)
                        }
                    }
                }
            }
        }
    }
}

/// Renders a warning if the page's data may be stale.
fn notices(visit: &PageRequest, age: Option<Duration>, around: &Surroundings) -> Markup {
    let age = age.filter(|age| *age > CURRENT_AGE_MAX);
    html! {
        @if let Some(age) = age {
            p.notice.warn role="status" {
                strong { (visit.api.datacenter) " is unreachable. " }
                "Showing cached data from " (duration_text(age)) " ago."
            }
        } @else if !around.has_leader && !visit.api.is_remote {
            p.notice.bad role="status" {
                strong { "No leader. " }
                "Reads may be stale, and writes fail until a quorum of servers is available."
                @for (server, catalog) in &around.provisional {
                    " " (server) " has kept discovery current in a provisional catalog for "
                    (duration_text(Duration::try_from(visit.now.duration_since(catalog.since)).unwrap_or_default()))
                    " (nodes that differ: " (catalog.differing_nodes) ")."
                }
            }
        }
    }
}

fn key_help() -> Markup {
    const KEYS: [(&str, &str); 6] = [
        ("/", "search"),
        ("j  k", "next or previous row"),
        ("Enter", "open the selected row"),
        ("1 – 7", "switch section"),
        ("u", "go up one level"),
        ("?", "show this help"),
    ];
    html! {
        dialog #keys aria-label="Keyboard shortcuts" {
            h2 { "Keyboard shortcuts" }
            dl {
                @for (key, about) in KEYS {
                    dt { kbd { (key) } }
                    dd { (about) }
                }
            }
            form method="dialog" { button { "Close" } }
        }
    }
}

/// Renders a login prompt in place of an empty service list. Every datacenter has services, so an empty list means that
/// the user cannot read them. Returns `None` if ACLs are disabled.
pub(crate) async fn unreadable(visit: &PageRequest) -> Option<Markup> {
    let (title, advice) = match Reader::find(&visit.api).await {
        Reader::Everybody => return None,
        Reader::Anonymous => (NOT_LOGGED_IN, "Anonymous users have no read access here. Log in with an ACL token."),
        Reader::Named(_) => ("Your token has no read access here", "Log in with a token whose policies grant it."),
    };
    Some(html! { section.empty { h1 { (title) } p { (advice) } (login_button(visit)) } })
}

fn login_button(visit: &PageRequest) -> Markup {
    html! { p { a.button.primary href=(visit.login_link()) { "Log in" } } }
}

/// Renders an error page that states the problem and the next step.
pub(crate) fn failure(visit: &PageRequest, failure: &ApiFailure) -> Content {
    let (title, advice) = match failure.status {
        StatusCode::FORBIDDEN | StatusCode::UNAUTHORIZED if visit.api.token.is_none() => {
            (NOT_LOGGED_IN, "This page requires an ACL token with read access.")
        }
        StatusCode::FORBIDDEN | StatusCode::UNAUTHORIZED => {
            ("Access denied", "Log in with a token that has the required permission.")
        }
        StatusCode::NOT_FOUND => ("Not found", "It may have been removed, or it may be in another datacenter."),
        StatusCode::INTERNAL_SERVER_ERROR | StatusCode::BAD_GATEWAY | StatusCode::SERVICE_UNAVAILABLE => {
            ("Temporarily unavailable", "This page retries automatically.")
        }
        _ => ("Request failed", "Go back and try again."),
    };
    let is_refused = matches!(failure.status, StatusCode::FORBIDDEN | StatusCode::UNAUTHORIZED);
    let body = html! {
        section.empty data-retry=[failure.status.is_server_error().then_some("")] {
            h1 { (title) }
            p { (advice) }
            p.muted { code { (failure.text) } }
            @if is_refused { (login_button(visit)) }
        }
    };
    Content::new(Tab::None, title, body)
}

pub(crate) async fn not_found(visit: PageRequest) -> Response {
    let text = "page not found".to_owned();
    visit.respond(Err(ApiFailure { status: StatusCode::NOT_FOUND, text })).await
}
