//! The layout shared by all pages: header and navigation.

pub(crate) mod error_page;

use std::time::Duration;

use jiff::Timestamp;
use maud::{DOCTYPE, Html, html};

use crate::assets::asset_path;
use crate::federation::FederationState;
use crate::freshness::{self, DataFreshness, OutageDiagnosis};
use crate::page_request::PageRequest;
use crate::session::Reader;
use crate::{problems, token_consent};

const NOT_LOGGED_IN: &str = "You are not logged in";

/// A page without the shared layout.
#[derive(Debug)]
pub(crate) struct Content {
    pub(crate) title: String,
    pub(crate) tab: Tab,
    pub(crate) body: Html,
    /// Version of the data that a live page was rendered from, or `None` for a static page.
    pub(crate) version: Option<String>,
    /// Age of the cached data, if any.
    pub(crate) age: Option<Duration>,
    /// The freshness that the body was rendered for, if it depends on that.
    pub(crate) freshness: Option<DataFreshness>,
    /// What the notice above the body adds about an outage, if the page has diagnosed it.
    pub(crate) outage: OutageDiagnosis,
    /// Whether the browser polls for updates because no blocking query is available.
    is_polled: bool,
}

impl Content {
    /// Creates a static page.
    pub(crate) fn new(tab: Tab, title: impl Into<String>, body: Html) -> Self {
        Self {
            title: title.into(),
            tab,
            body,
            version: None,
            age: None,
            freshness: None,
            outage: OutageDiagnosis::default(),
            is_polled: false,
        }
    }

    /// Makes the page live: it is rendered again when `version` changes.
    pub(crate) fn following(self, version: impl ToString, age: Option<Duration>) -> Self {
        Self { version: Some(version.to_string()), age, ..self }
    }

    /// Makes the browser refresh the page every few seconds.
    pub(crate) fn polled(self) -> Self {
        Self { is_polled: true, version: None, ..self }
    }

    /// Makes the browser poll instead of block while `is_incomplete`.
    pub(crate) fn polled_if(self, is_incomplete: bool) -> Self {
        if is_incomplete { self.polled() } else { self }
    }

    /// Makes a live page poll, because no blocking query reports the end of an outage.
    pub(crate) fn without_blocking(self) -> Self {
        let is_live = self.version.is_some();
        self.polled_if(is_live)
    }

    /// Records the freshness that the body was rendered for, so that the layout agrees with it.
    pub(crate) fn rendered_for(self, freshness: DataFreshness) -> Self {
        Self { freshness: Some(freshness), ..self }
    }
}

/// The data that the shared layout needs.
#[derive(Debug)]
pub(crate) struct LayoutContext {
    pub(crate) federation: FederationState,
    /// The freshness of the page's datacenter, or of the agent's own for a page about all of them.
    pub(crate) freshness: DataFreshness,
    /// The names of that datacenter's servers with a provisional catalog, if they are known.
    pub(crate) provisional: Vec<String>,
    pub(crate) reader: Reader,
}

/// The entries of the navigation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Tab {
    Overview,
    Services,
    Nodes,
    Keys,
    Sessions,
    Queries,
    History,
    Servers,
    Access,
    Matrix,
    Datacenters,
    None,
}

impl Tab {
    /// Returns whether the page shows all datacenters, each with its own freshness.
    pub(crate) fn is_about_all(self) -> bool {
        matches!(self, Self::Matrix | Self::Datacenters)
    }
}

/// A navigation entry: its label, its path below the datacenter, and the outline of its 16-pixel icon.
type NavigationEntry = (Tab, &'static str, &'static [&'static str], &'static str);

/// The pages about one datacenter.
pub(crate) const SECTIONS: [NavigationEntry; 9] = [
    (Tab::Overview, "Overview", &[], "M1.5 8h3l2-5 3 10 2-5h3"),
    (Tab::Services, "Services", &["services"], "M8 1.5 14 5v6l-6 3.5L2 11V5zM2 5l6 3.5L14 5M8 8.5v6"),
    (Tab::Nodes, "Nodes", &["nodes"], "M2 3h12v8H2zM5.5 14h5M8 11v3"),
    (Tab::Keys, "Keys", &["kv"], "M2 3h4.5l1.5 2h6v8H2z"),
    (Tab::Sessions, "Sessions", &["sessions"], "M3 7h10v7H3zM5.5 7V4.5a2.5 2.5 0 0 1 5 0V7"),
    (Tab::Queries, "Queries", &["queries"], "M2 3h12L9.5 8.5V14l-3-1.5v-4z"),
    (Tab::History, "History", &["history"], "M14 8A6 6 0 1 1 2 8a6 6 0 0 1 12 0M8 4.5V8l2.5 1.5"),
    (Tab::Servers, "Servers", &["servers"], "M2 2.5h12V7H2zM2 9h12v4.5H2zM4.5 4.8h1M4.5 11.3h1"),
    (Tab::Access, "Access", &["access"], "M8 1.5 13.5 3.5V8c0 3-2 5.2-5.5 6.5C4.5 13.2 2.5 11 2.5 8V3.5z"),
];

/// The pages about all datacenters.
pub(crate) const FEDERATION_SECTIONS: [NavigationEntry; 2] = [
    (Tab::Matrix, "All services", &["federation"], "M2 2h12v12H2zM2 6h12M2 10h12M6 2v12M10 2v12"),
    (
        Tab::Datacenters,
        "Datacenters",
        &["datacenters"],
        "M14 8A6 6 0 1 1 2 8a6 6 0 0 1 12 0M2 8h12M8 2c-3.3 3-3.3 9 0 12 3.3-3 3.3-9 0-12",
    ),
];

/// Renders the complete HTML document.
pub(crate) fn document(request: &PageRequest, content: &Content, context: &LayoutContext) -> Html {
    let base = &request.site.config.content_path;
    let is_stale = !context.freshness.is_current() && !content.tab.is_about_all();
    html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                meta name="color-scheme" content="light dark";
                title { (content.title) " · " (request.api.datacenter) " · Tribune" }
                link rel="icon" href={ (base) (asset_path("icon.svg")) };
                link rel="stylesheet" href={ (base) (asset_path("style.css")) };
                script src={ (base) (asset_path("script.js")) } defer {}
            }
            body.stale[is_stale] data-now=(Timestamp::now()) data-version=[&content.version] data-polled=[content.is_polled.then_some("")] {
                a.skip href="#main" { "Skip to content" }
                (header(request, context))
                (navigation(request, content.tab, context))
                main #main {
                    (problems::rehearsal_notice(&context.federation))
                    (freshness::notice(request, content, context))
                    (token_consent::notice(request, content, context))
                    (content.body)
                }
                (key_help())
            }
        }
    }
}

fn header(request: &PageRequest, context: &LayoutContext) -> Html {
    html! {
        header.top {
            a.brand href=(request.link(&[])) aria-label="Tribune" { (mark()) span { "Tribune" } }
            (datacenter_menu(request, &context.federation))
            form.search role="search" action=(request.link(&["search"])) {
                input type="search" name="q" placeholder="Search" aria-label="Search all datacenters"
                    value=[request.query.get("q")] autocomplete="off" spellcheck="false";
                kbd aria-hidden="true" { "/" }
            }
            button.open-navigation popovertarget="navigation" aria-label="Menu" { (icon("M2 4h12M2 8h12M2 12h12")) }
        }
    }
}

/// Renders the sidebar. On small screens it is a popover, which needs no script.
fn navigation(request: &PageRequest, open: Tab, context: &LayoutContext) -> Html {
    let links = |entries: &[NavigationEntry]| {
        html! {
            @for (tab, name, path, outline) in entries {
                a href=(request.link(path)) aria-current=[(*tab == open).then_some("page")] { (icon(outline)) (name) }
            }
        }
    };
    html! {
        nav #navigation popover aria-label="Sections" {
            @if context.federation.is_federated() { p { "Federation" } (links(&FEDERATION_SECTIONS)) }
            p { "Datacenter " (request.api.datacenter) }
            div.sections { (links(&SECTIONS)) }
            (reader_link(request, &context.reader))
        }
    }
}

fn icon(outline: &str) -> Html {
    html! { svg.icon viewBox="0 0 16 16" aria-hidden="true" { path d=(outline) {} } }
}

/// Renders the current user as a link to the login page. Renders nothing if ACLs are disabled.
fn reader_link(request: &PageRequest, reader: &Reader) -> Html {
    let login = request.login_link();
    let user_icon = icon("M11 5a3 3 0 1 1-6 0 3 3 0 0 1 6 0M2.5 14c1-5 10-5 11 0");
    html! {
        @match reader {
            Reader::Everybody => "",
            Reader::Anonymous => a.reader href=(login) { (user_icon) "Log in" },
            Reader::Named { name, .. } => a.reader href=(login) title="Your login" { (user_icon) span { (name) } },
        }
    }
}

fn mark() -> Html {
    html! {
        svg.mark viewBox="0 0 24 24" aria-hidden="true" {
            path d="M6 17.5 12 6.5l6 11z" {}
            circle cx="12" cy="6" r="3.2" {}
            circle cx="5.5" cy="18" r="3.2" {}
            circle cx="18.5" cy="18" r="3.2" {}
        }
    }
}

/// Renders the datacenter switcher, whose links lead to the same page.
fn datacenter_menu(request: &PageRequest, federation: &FederationState) -> Html {
    let current = &request.api.datacenter;
    html! {
        details.menu {
            summary.button aria-label={ "Datacenter " (current) } { (current) }
            ul {
                @for datacenter in federation.members() {
                    @let name = &datacenter.name;
                    li {
                        a href=(request.link_elsewhere(name)) aria-current=[(name == current).then_some("true")] {
                            (name) @if datacenter.is_cut_off() { " " span.bad { (datacenter.state) } }
                        }
                    }
                }
            }
        }
    }
}

fn key_help() -> Html {
    const KEYS: [(&str, &str); 6] = [
        ("/", "search"),
        ("j  k", "next or previous row"),
        ("Enter", "open the selected row"),
        ("1 – 9", "switch section"),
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
pub(crate) async fn unreadable(request: &PageRequest) -> Option<Html> {
    let (title, advice) = match Reader::find(&request.own_api()).await {
        Reader::Everybody => return None,
        Reader::Anonymous => (NOT_LOGGED_IN, "Anonymous users have no read access here. Log in to see more."),
        Reader::Named { .. } => ("Your token has no read access here", "Log in with a token whose policies grant it."),
    };
    Some(html! { section.empty { h1 { (title) } p { (advice) } (login_button(request)) } })
}

fn login_button(request: &PageRequest) -> Html {
    html! { p { a.button.primary href=(request.login_link()) { "Log in" } } }
}
