//! The context of one page request: the user, the datacenter, and the page version that the browser already has.

use std::convert::Infallible;
use std::io::Write;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{FromRequestParts, RawPathParams, State};
use axum::response::{IntoResponse, Redirect, Response};
use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use http::header::{ACCEPT_ENCODING, CACHE_CONTROL, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, VARY};
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Uri};
use jiff::Timestamp;
use maud::html;
use tribune_api::QueryParameters;
use tribune_api::agent::MemberBody;
use tribune_api::query_parameters::PercentEncoded;

use crate::Site;
use crate::api::{ApiFailure, ApiSession, ApiTarget};
use crate::federation::FederationState;
use crate::freshness::DataFreshness;
use crate::layout::{self, Content, LayoutContext, Tab};
use crate::render_limit::ReaderAddress;
use crate::session::{self, FormToken, Reader};

/// Header with the version of the page that the browser shows. A request that carries it blocks until the next version.
const VERSION: HeaderName = HeaderName::from_static("x-tribune-version");
/// Bodies that fit in one packet are not compressed.
const COMPRESSED_BYTES_MIN: usize = 1200;
/// Forbids external resources, inline content and framing, because names and check output are untrusted.
const CONTENT_POLICY: HeaderValue = HeaderValue::from_static(
    "default-src 'none'; style-src 'self'; script-src 'self'; img-src 'self'; connect-src 'self'; form-action 'self'; \
     base-uri 'none'; frame-ancestors 'none'",
);

/// The parameter with the name of the key `.` or `..`, which a browser resolves in a path however it is escaped.
const DOTS_PARAMETER: &str = "dots";

/// The request context passed to page handlers.
#[derive(Debug, Clone)]
pub(crate) struct PageRequest {
    pub(crate) site: Arc<Site>,
    pub(crate) api: ApiSession,
    pub(crate) query: QueryParameters,
    /// The requested path.
    pub(crate) path: String,
    /// Whether the request submits a form. The browser cannot reload such a page by itself.
    pub(crate) is_submission: bool,
    pub(crate) now: Timestamp,
    /// The page version that the browser shows, if it is waiting for a newer one.
    pub(crate) known: Option<String>,
    /// The CSRF token for this user's forms.
    pub(crate) form_token: FormToken,
    headers: HeaderMap,
    names: Vec<String>,
}

impl FromRequestParts<Arc<Site>> for PageRequest {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, site: &Arc<Site>) -> Result<Self, Infallible> {
        let segments = RawPathParams::from_request_parts(parts, site).await;
        let named: Vec<(String, String)> = segments.map_or_else(
            |_| Vec::new(),
            |all| all.iter().map(|(key, value)| (key.to_owned(), value.to_owned())).collect(),
        );
        let datacenter = named.iter().find(|(key, _)| key == "dc").map(|(_, value)| value.clone());
        let reader = parts.extensions.get::<ReaderAddress>().copied().unwrap_or_default();
        let (login, token) = session::find_login(site, &parts.headers, reader.0).unzip();

        let api = ApiSession {
            reader,
            page_permit: site.render_limiter.begin(reader).await,
            api: site.api.clone(),
            token,
            is_silent: Arc::default(),
            login,
            is_remote: datacenter.as_ref().is_some_and(|datacenter| *datacenter != site.config.datacenter),
            datacenter: datacenter.unwrap_or_else(|| site.config.datacenter.clone()),
        };

        let form_token = FormToken::new(site, &api);
        let query = parts.uri.query().and_then(|query| QueryParameters::parse(query).ok()).unwrap_or_default();
        let known = parts.headers.get(VERSION).and_then(|value| Some(value.to_str().ok()?.to_owned()));
        Ok(Self {
            site: site.clone(),
            api,
            query,
            path: site.full_path(&parts.uri),
            is_submission: parts.method == Method::POST,
            now: Timestamp::now(),
            known,
            form_token,
            headers: parts.headers.clone(),
            names: named.into_iter().filter(|(key, _)| key != "dc").map(|(_, value)| value).collect(),
        })
    }
}

impl PageRequest {
    /// Returns the name parameter of the path, or an empty string.
    pub(crate) fn name(&self) -> &str {
        match self.query.get(DOTS_PARAMETER) {
            Some(dots @ ("." | "..")) => dots,
            _ => self.names.first().map_or("", String::as_str),
        }
    }

    /// Returns the request with the current time, which a blocking query has let pass.
    pub(crate) fn after_wait(&self) -> Self {
        Self { now: Timestamp::now(), ..self.clone() }
    }

    /// Returns the URL of a page in this datacenter. Each name is one path segment.
    pub(crate) fn link(&self, names: &[&str]) -> String {
        self.link_in(&self.api.datacenter, names)
    }

    /// Returns the URL of the login page, which redirects back to this page.
    pub(crate) fn login_link(&self) -> String {
        let mut from = self.link_elsewhere(&self.api.datacenter);
        // Links omit parameters without a value, but the user wants to return to the editor.
        if self.query.get("edit") == Some("") {
            from += if from.contains('?') { "&edit" } else { "?edit" };
        }
        format!("{}login?from={}", self.site.config.content_path, PercentEncoded(&from))
    }

    /// Returns the URL of this page in another datacenter, or that of its overview if the page has no counterpart.
    pub(crate) fn link_elsewhere(&self, datacenter: &str) -> String {
        let below =
            self.path.strip_prefix(self.site.config.content_path.as_str()).and_then(|path| path.split_once('/'));
        match below {
            Some((_, page)) if !self.is_submission => {
                self.with_query(&format!("{}/{page}", self.link_in(datacenter, &[])), &[])
            }
            _ => self.link_in(datacenter, &[]),
        }
    }

    /// Returns the URL of a page in the given datacenter.
    pub(crate) fn link_in(&self, datacenter: &str, names: &[&str]) -> String {
        let mut link = format!("{}{}", self.site.config.content_path, PercentEncoded(datacenter));
        names.iter().for_each(|name| {
            link.push('/');
            link.push_str(&PercentEncoded(name).to_string());
        });
        link
    }

    /// Returns the URL of a page for a key. Slashes stay unescaped unless the key has a `.` or `..` segment, which a
    /// browser would resolve to another key.
    pub(crate) fn link_below(&self, section: &str, key: &str) -> String {
        self.link_below_in(&self.api.datacenter, section, key)
    }

    /// Like [`Self::link_below`], in the given datacenter.
    pub(crate) fn link_below_in(&self, datacenter: &str, section: &str, key: &str) -> String {
        if [".", ".."].contains(&key) {
            return format!("{}?{DOTS_PARAMETER}={key}", self.link_in(datacenter, &[section, "-"]));
        }
        let leads_elsewhere = key.split('/').any(|part| [".", ".."].contains(&part));
        let escaped = PercentEncoded(key).to_string();
        format!(
            "{}/{}",
            self.link_in(datacenter, &[section]),
            if leads_elsewhere { escaped } else { escaped.replace("%2F", "/") }
        )
    }

    /// Returns this page's URL with one parameter changed, or removed if `value` is empty.
    pub(crate) fn link_with(&self, name: &str, value: &str) -> String {
        self.with_query(&self.path, &[(name, value)])
    }

    /// Appends this page's parameters with `changes`, except the position in a list. Empty values are omitted.
    fn with_query(&self, path: &str, changes: &[(&str, &str)]) -> String {
        let is_kept = |key: &str| !["page", "before"].contains(&key) && changes.iter().all(|(name, _)| *name != key);
        let pairs: Vec<_> = self.query.pairs().filter(|(key, _)| is_kept(key)).chain(changes.iter().copied()).collect();
        with_parameters(path, &pairs)
    }

    /// Returns the API scoped to a datacenter.
    pub(crate) fn api_in(&self, datacenter: &str) -> ApiSession {
        self.api.in_datacenter(datacenter, &self.site.config.datacenter)
    }

    /// Returns the API scoped to the agent's own datacenter.
    pub(crate) fn own_api(&self) -> ApiSession {
        self.api_in(&self.site.config.datacenter)
    }

    async fn provisional_servers(&self) -> Vec<String> {
        let members: Vec<MemberBody> = self.own_api().get_or_default(ApiTarget::new("/v1/agent/members")).await;
        members.into_iter().filter(|member| member.provisional_catalog().is_some()).map(|member| member.name).collect()
    }

    /// Returns content that [`Self::respond`] answers with 204, if the browser has the page at `index` and that is still
    /// current. An idle page thereby skips its remaining requests after each wait.
    pub(crate) async fn unchanged(&self, index: u64, age: Option<Duration>) -> Option<Content> {
        if self.known != Some(index.to_string()) {
            return None;
        }
        let federation = FederationState::load(self).await;
        let freshness = DataFreshness::of_page(self, &federation).await.with_age(age);
        if !freshness.is_current() {
            return None;
        }
        Some(Content::new(Tab::None, "", html! {}).following(index, age).rendered_for(freshness))
    }

    /// Builds the response: the page, 204 if the browser's version is current, or an error page.
    pub(crate) async fn respond(&self, content: Result<Content, ApiFailure>) -> Response {
        match content {
            Ok(content) => self.respond_with(StatusCode::OK, content).await,
            Err(failure) => {
                let (status, content) = layout::error_page::explain(self, &failure).await;
                self.respond_with(status, content).await
            }
        }
    }

    /// Builds the response from content that may be an error page.
    pub(crate) async fn respond_with(&self, status: StatusCode, mut content: Content) -> Response {
        let federation = FederationState::load(self).await;
        let is_about_own = !self.api.is_remote || content.tab.is_about_all();
        let freshness = match content.freshness {
            Some(freshness) => freshness,
            None if is_about_own => federation.own_freshness.with_age(content.age),
            None => DataFreshness::of_page(self, &federation).await.with_age(content.age),
        };
        if !freshness.is_current() {
            content = content.without_blocking();
        } else if content.version.is_some() && content.version == self.known {
            return StatusCode::NO_CONTENT.into_response();
        }

        let version = content.version.as_deref().and_then(|version| HeaderValue::from_str(version).ok());
        let reader = Reader::find(&self.own_api()).await;
        let may_be_provisional = is_about_own && freshness == DataFreshness::NoLeader;
        let provisional = if may_be_provisional { self.provisional_servers().await } else { Vec::new() };
        let context = LayoutContext { federation, freshness, provisional, reader };
        let text = Bytes::from(layout::document(self, &content, &context).into_string());
        let mut response = compress(status.into_response(), text, &self.headers);
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/html; charset=utf-8"));
        headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
        if let Some(version) = version {
            headers.insert(VERSION, version);
        }
        secure(response)
    }

    /// Redirects to the link that a form submission yields, or shows its failure.
    pub(crate) async fn redirect(&self, link: Result<String, ApiFailure>) -> Response {
        match link {
            Ok(link) => see_other(&link),
            Err(failure) => self.respond(Err(failure)).await,
        }
    }
}

/// Appends the parameters that have a value to a path.
pub(crate) fn with_parameters(path: &str, pairs: &[(&str, &str)]) -> String {
    let pairs = pairs.iter().filter(|(_, value)| !value.is_empty());
    let pairs: Vec<_> =
        pairs.map(|(key, value)| format!("{}={}", PercentEncoded(key), PercentEncoded(value))).collect();
    format!("{path}{}{}", if pairs.is_empty() { "" } else { "?" }, pairs.join("&"))
}

/// Redirects the browser after a form submission.
pub(crate) fn see_other(link: &str) -> Response {
    secure(Redirect::to(link).into_response())
}

/// Redirects a tab URL of Consul's UI to the whole page, because alerts and wikis link to those URLs.
pub(crate) async fn redirect_up(State(site): State<Arc<Site>>, uri: Uri) -> Response {
    see_other(site.full_path(&uri).rsplit_once('/').map_or("/", |(page, _)| page))
}

/// Adds security headers.
pub(crate) fn secure(mut response: Response) -> Response {
    let headers = response.headers_mut();
    headers.insert("content-security-policy", CONTENT_POLICY);
    headers.insert("x-content-type-options", HeaderValue::from_static("nosniff"));
    headers.insert("referrer-policy", HeaderValue::from_static("same-origin"));
    response
}

/// Sets the response body, compressed with gzip if the browser accepts it.
pub(crate) fn compress(mut response: Response, body: Bytes, request_headers: &HeaderMap) -> Response {
    let takes_gzip = request_headers
        .get(ACCEPT_ENCODING)
        .and_then(|value| value.to_str().ok())
        .is_some_and(|it| it.contains("gzip"));

    response.headers_mut().insert(VARY, HeaderValue::from_static("accept-encoding"));
    response.headers_mut().remove(CONTENT_LENGTH);
    if takes_gzip && body.len() >= COMPRESSED_BYTES_MIN {
        let mut encoder = GzEncoder::new(Vec::with_capacity(body.len() / 4), Compression::fast());
        if let Ok(packed) = encoder.write_all(&body).and_then(|()| encoder.finish()) {
            response.headers_mut().insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
            *response.body_mut() = Body::from(packed);
            return response;
        }
    }

    *response.body_mut() = Body::from(body);
    response
}
