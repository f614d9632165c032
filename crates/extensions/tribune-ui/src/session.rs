//! Logging in and out, the session cookie, and the token that protects forms against cross-site request forgery.

pub(crate) mod resume;
pub(crate) mod single_sign_on;

use std::fmt;
use std::hash::{BuildHasher, RandomState};
use std::net::IpAddr;

use aws_lc_rs::digest::{SHA256, digest};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use http::header::{COOKIE, FORWARDED, ORIGIN, SET_COOKIE};
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use maud::{Html, html};
use tribune_api::QueryParameters;
use tribune_api::acl::{ACL_NOT_FOUND, TokenEntry};
use tribune_api::duration_text::DurationPrecision::TwoUnits;
use tribune_api::duration_text::format_duration;
use tribune_api::headers::FORWARDED_FOR;

use crate::api::{ApiFailure, ApiSession, ApiTarget};
use crate::layout::{Content, Tab};
use crate::login_sessions::{LoginSession, SessionTokenSource};
use crate::page_request::{PageRequest, see_other};
use crate::submitted_form::{RejectedForm, SubmittedForm};
use crate::{Config, Site};

/// Name of the hidden field that carries the CSRF token.
pub(crate) const FORM_FIELD: &str = "form_token";

/// A per-process secret from which CSRF tokens are derived.
#[derive(Debug, Default)]
pub(crate) struct FormSecret(RandomState);

/// A session's CSRF token. Other sites can submit forms but cannot read the token from our pages, and one session's
/// token reveals nothing about another's.
#[derive(Clone)]
pub(crate) struct FormToken {
    value: String,
    /// Where the browser checks, before it submits a form, that the user still has the same access.
    resume_link: String,
}

impl fmt::Debug for FormToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("FormToken")
    }
}

impl FormSecret {
    /// Returns the CSRF token for a session, or the one for anonymous users.
    fn value_for(&self, login: Option<&LoginSession>) -> String {
        let part = |number: u8| self.0.hash_one((number, login.map(|login| login.id)));
        format!("{:016x}{:016x}", part(0), part(1))
    }
}

impl FormToken {
    /// Returns the token of the user for whom `api` acts.
    pub(crate) fn new(site: &Site, api: &ApiSession) -> Self {
        Self { value: site.form_secret.value_for(api.login.as_ref()), resume_link: resume::link(site, api) }
    }

    /// Renders the hidden form field.
    pub(crate) fn field(&self) -> Html {
        html! { input type="hidden" name=(FORM_FIELD) value=(self.value) data-resume=(self.resume_link); }
    }

    /// Renders the hidden field of a form that needs no login.
    fn field_for_anybody(&self, site: &Site) -> Html {
        Self { value: self.value.clone(), resume_link: resume::link_for_anybody(site) }.field()
    }

    /// Returns whether a submitted form carries this token.
    pub(crate) fn is_in(&self, fields: &QueryParameters) -> bool {
        fields.get(FORM_FIELD) == Some(self.value.as_str())
    }
}

/// Returns the name of an agent's session cookie. Agents on one host share the browser's cookies, so each has its own
/// name.
pub(crate) fn cookie_name(config: &Config) -> String {
    let hash = digest(&SHA256, format!("{}.{}", config.node, config.datacenter).as_bytes());
    let suffix = hex::encode(&hash.as_ref()[..4]);
    format!("tribune_session_{suffix}")
}

/// Returns the active session of a request and its token.
pub(crate) fn find_login(site: &Site, headers: &HeaderMap, client: IpAddr) -> Option<(LoginSession, HeaderValue)> {
    cookie_values(headers, &site.cookie_name).find_map(|cookie| site.config.sessions.open(cookie, client))
}

fn cookie_values<'a>(headers: &'a HeaderMap, name: &'a str) -> impl Iterator<Item = &'a str> {
    let cookies = headers.get_all(COOKIE).into_iter().filter_map(|value| value.to_str().ok());
    let pairs = cookies.flat_map(|cookies| cookies.split(';')).filter_map(|cookie| cookie.trim().split_once('='));
    pairs.filter(move |(key, _)| *key == name).map(|(_, value)| value)
}

/// Accessor ID of the anonymous token.
const ANONYMOUS: &str = "00000000-0000-0000-0000-000000000002";

/// The user who is viewing a page.
#[derive(Debug)]
pub(crate) enum Reader {
    /// ACLs are disabled.
    Everybody,
    /// A user without a valid token.
    Anonymous,
    /// A user with a token, identified by their name, or else by its description.
    Named { name: String, is_local: bool },
}

impl Reader {
    pub(crate) async fn find(api: &ApiSession) -> Self {
        match api.get::<TokenEntry>(ApiTarget::new("/v1/acl/token/self")).await {
            Ok(own) if own.value.accessor_id == ANONYMOUS => Self::Anonymous,
            Ok(own) => Self::Named { name: own.value.user_name().to_owned(), is_local: own.value.local },
            Err(failure) if failure.status == StatusCode::FORBIDDEN => Self::Anonymous,
            Err(_) => Self::Everybody,
        }
    }
}

/// Why the last attempt to log in has failed.
#[derive(Debug, Clone, Copy)]
enum LoginRefusal<'a> {
    None,
    OfToken(&'a str),
    OfProvider(&'a str),
}

pub(crate) async fn show_login(request: PageRequest) -> Response {
    login_page(&request, request.query.get("from"), LoginRefusal::None).await
}

/// Responds with the login form, which leads to the page `from`. A user who is logged in can also log out there.
async fn login_page(request: &PageRequest, from: Option<&str>, refusal: LoginRefusal<'_>) -> Response {
    let mut own = None;
    if request.api.token.is_some() {
        own = request.api.get::<TokenEntry>(ApiTarget::new("/v1/acl/token/self")).await.ok();
    }
    let base = &request.site.config.content_path;
    let form_token = request.form_token.field_for_anybody(&request.site);
    let offered = single_sign_on::list_methods(request).await;
    let has_provider = !offered.methods.is_empty();
    let (token_error, provider_error) = match refusal {
        LoginRefusal::None => (None, None),
        LoginRefusal::OfToken(text) => (Some(text), None),
        LoginRefusal::OfProvider(text) => (None, Some(text)),
    };

    let body = html! {
        section.empty.panel.form {
            @if let Some(own) = own {
                h1 { "Logged in" }
                p { strong { (own.value.user_name()) } " " code { (own.value.accessor_id) } }
                form method="post" action={ (base) "logout" } {
                    (form_token)
                    div.buttons { button { "Log out" } }
                }
                h2 { "Log in with another token" }
            } @else {
                h1 { "Log in" }
            }
            (single_sign_on::buttons(request, &offered, from, provider_error))
            p { "You will see what the token can read. The session expires after " (format_duration(request.site.config.session_ttl, TwoUnits)) ", or when you close the browser." }
            form method="post" action={ (base) "login" } {
                (form_token)
                input type="hidden" name="from" value=[from];
                (secret_field(token_error, !has_provider))
                div.buttons { button.primary[!has_provider] { "Log in" } }
            }
        }
    };
    request.respond(Ok(Content::new(Tab::None, "Log in", body))).await
}

fn secret_field(error: Option<&str>, has_focus: bool) -> Html {
    html! {
        label { "Token secret ID" input type="password" name="token" autocomplete="off" required autofocus[has_focus]; }
        @if let Some(error) = error { p.bad role="alert" { (error) } }
    }
}

pub(crate) async fn log_in(headers: HeaderMap, SubmittedForm { mut request, fields, .. }: SubmittedForm) -> Response {
    match replace_login(&mut request, &headers, &fields).await {
        Ok(cookie) => {
            let mut response = see_other(return_link(&request.site, &fields));
            set_cookie(&mut response, &request.site, is_from_https(&headers), &cookie, "");
            response
        }
        Err(failure) => login_page(&request, fields.get("from"), LoginRefusal::OfToken(&failure.text)).await,
    }
}

/// Logs in with the secret in a form, and returns the value of the new cookie. `request` then acts for the new login.
async fn replace_login(
    request: &mut PageRequest,
    headers: &HeaderMap,
    fields: &QueryParameters,
) -> Result<String, ApiFailure> {
    let secret = fields.get("token").unwrap_or_default().trim();
    let cookie = match start_session(request, headers, secret).await {
        Ok(cookie) => cookie,
        Err(failure) => {
            metrics::counter!("tribune.ui.logins_refused").increment(1);
            return Err(explain_refusal(failure, &request.site.config.datacenter));
        }
    };

    metrics::counter!("tribune.ui.logins").increment(1);
    if let Some(previous) = &request.api.login {
        previous.end();
    }
    (request.api.login, request.api.token) = request.site.config.sessions.open(&cookie, request.api.reader.0).unzip();
    request.form_token = FormToken::new(&request.site, &request.api);
    Ok(cookie)
}

/// Replaces the API's reason for a failed login with one that says what to do.
fn explain_refusal(failure: ApiFailure, datacenter: &str) -> ApiFailure {
    let text = match failure.status {
        StatusCode::FORBIDDEN => format!(
            "{datacenter} accepts no token with this secret. Check that you have pasted the secret ID and not the \
             accessor ID, and that the token has not expired or been deleted."
        ),
        StatusCode::UNAUTHORIZED => format!("ACLs are disabled in {datacenter}, so no login is needed."),
        _ => format!("The token could not be checked, so try again in a moment. The reason: {failure}"),
    };
    ApiFailure::new(failure.status, text)
}

/// Returns the page that a form came from, or the start page unless that is a page of this UI.
pub(crate) fn return_link<'a>(site: &'a Site, fields: &'a QueryParameters) -> &'a str {
    own_page(site, fields.get("from"))
}

/// Returns `link` if it is a page of this UI, and otherwise the start page.
fn own_page<'a>(site: &'a Site, link: Option<&'a str>) -> &'a str {
    let base = site.config.content_path.as_str();
    link.filter(|link| link.starts_with(base) && !link.contains(|it: char| it == '\\' || it.is_control()))
        .unwrap_or(base)
}

/// Starts a session if there is a token with this secret, and returns the value of its cookie.
async fn start_session(request: &PageRequest, headers: &HeaderMap, secret: &str) -> Result<String, ApiFailure> {
    let Some(token) = HeaderValue::from_str(secret).ok().filter(|token| !token.is_empty()) else {
        return Err(ApiFailure { status: StatusCode::FORBIDDEN, text: "invalid token secret ID".to_owned() });
    };
    let api = ApiSession { token: Some(token), login: None, ..request.api.clone() };
    let own = api.get::<TokenEntry>(ApiTarget::new("/v1/acl/token/self")).await?.value;
    open_session(request, headers, secret, &own.accessor_id, SessionTokenSource::Typed)
}

/// Starts a session with a valid token, and returns the value of its cookie.
fn open_session(
    request: &PageRequest,
    headers: &HeaderMap,
    secret: &str,
    accessor: &str,
    source: SessionTokenSource,
) -> Result<String, ApiFailure> {
    // The next request may come through another instance of the proxy.
    let is_proxied = headers.contains_key(FORWARDED_FOR) || headers.contains_key(FORWARDED);
    let config = &request.site.config;
    let browser = (!is_proxied).then_some(request.api.reader.0);
    config.sessions.start(secret, accessor, source, browser, config.session_ttl).ok_or_else(|| ApiFailure {
        status: StatusCode::INTERNAL_SERVER_ERROR,
        text: "failed to generate a session key: try again".to_owned(),
    })
}

pub(crate) async fn log_out(headers: HeaderMap, form: Result<SubmittedForm, RejectedForm>) -> Response {
    let mut request = match form {
        Ok(form) => form.request,
        // The form has expired together with the login, so the user has what they wanted.
        Err(rejected) if rejected.request.api.login.is_none() => rejected.request,
        Err(rejected) => return rejected.into_response(),
    };
    let mut response = match end_login(&mut request).await {
        Ok(()) => see_other(&request.site.config.content_path),
        Err(failure) => {
            let body = html! {
                section.empty {
                    h1 { "Logged out, but the token remains" }
                    p { "This browser no longer has your token. It could not be deleted, so it may be valid until it expires." }
                    p.muted { code { (failure.text) } }
                }
            };
            request.respond(Ok(Content::new(Tab::None, "Logged out", body))).await
        }
    };
    set_cookie(&mut response, &request.site, is_from_https(&headers), "", "; Max-Age=0");
    response
}

/// Ends the session, and deletes its token if that was issued for it. `request` then acts for an anonymous user.
async fn end_login(request: &mut PageRequest) -> Result<(), ApiFailure> {
    let Some(login) = request.api.login.take() else { return Ok(()) };
    login.end();
    let api = request.own_api();
    request.api.token = None;
    if login.source == SessionTokenSource::Typed {
        return Ok(());
    }
    match api.call(Method::POST, ApiTarget::new("/v1/acl/logout"), Bytes::new()).await {
        Err(failure) if !failure.text.contains(ACL_NOT_FOUND) => Err(failure),
        // An unknown token has already expired or been deleted.
        _ => Ok(()),
    }
}

/// Returns whether a form was submitted over HTTPS. Browsers send the page's origin with it.
fn is_from_https(headers: &HeaderMap) -> bool {
    headers.get(ORIGIN).is_some_and(|origin| origin.as_bytes().starts_with(b"https:"))
}

/// Sets the session cookie.
fn set_cookie(response: &mut Response, site: &Site, is_secure: bool, value: &str, more: &str) {
    let base = &site.config.content_path;
    let cookie = format!("{}={value}; Path={base}; HttpOnly; SameSite=Strict{more}", site.cookie_name);
    append_cookie(response, &cookie, is_secure);
}

fn append_cookie(response: &mut Response, cookie: &str, is_secure: bool) {
    let secure_flag = if is_secure { "; Secure" } else { "" };
    if let Ok(mut cookie) = HeaderValue::from_str(&format!("{cookie}{secure_flag}")) {
        cookie.set_sensitive(true);
        response.headers_mut().append(SET_COOKIE, cookie);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn form_token_is_bound_to_its_user() {
        let secret = FormSecret::default();
        let sessions = crate::LoginSessions::default();
        let log_in = || {
            let cookie = sessions
                .start("secret", "a", SessionTokenSource::Typed, None, std::time::Duration::from_secs(3600))
                .unwrap();
            sessions.open(&cookie, [10, 0, 0, 1].into()).map(|(login, _)| login)
        };
        let readers = [log_in(), log_in(), None];
        for (sender, owner) in (0..3).flat_map(|sender| (0..3).map(move |owner| (sender, owner))) {
            let [sent, expected] = [sender, owner].map(|reader| secret.value_for(readers[reader].as_ref()));
            assert_eq!(sent == expected, sender == owner);
        }
    }
}
