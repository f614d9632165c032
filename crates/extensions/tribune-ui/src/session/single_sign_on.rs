//! Logging in through an identity provider.
//!
//! ```text
//!   POST login/oidc ──▶ the provider ──▶ GET oidc/callback ──▶ the page that the user asked for
//! ```
//!
//! A cookie ties the callback to the browser that started the login, so nobody can log another person in by sending
//! them a link. Both responses are pages that forward the browser, because a redirect would not work: the content
//! policy lets no form lead to another site, and a redirect that another site began omits the session cookie.

use std::time::Duration;

use aws_lc_rs::digest::{SHA256, digest};
use axum::response::{IntoResponse, Response};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http::header::{CACHE_CONTROL, CONTENT_TYPE, ORIGIN};
use http::{HeaderMap, Method, StatusCode};
use maud::{DOCTYPE, Html, html};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::time::timeout;
use tracing::debug;
use tribune_api::QueryParameters;
use tribune_api::acl::{AuthUrlResponse, SignInMethod, SignInMethods, TokenEntry};

use super::{LoginRefusal, append_cookie, cookie_values, login_page, open_session, own_page, return_link, set_cookie};
use crate::Site;
use crate::api::{ApiFailure, ApiSession, ApiTarget};
use crate::assets::asset_path;
use crate::login_sessions::{LoginId, SessionTokenSource};
use crate::page_request::{PageRequest, secure};
use crate::submitted_form::SubmittedForm;

/// The page to which the provider sends the browser, below the content path. It is the same as in Consul.
const CALLBACK_PAGE: &str = "oidc/callback";

/// The time for which the servers accept the completion of a login.
const LOGIN_LIFETIME: Duration = Duration::from_mins(10);

/// How long the list of methods may delay the login page, which must also work while the primary is unreachable.
const METHODS_WAIT: Duration = Duration::from_secs(4);

/// Maximum length of the link to return to, because browsers drop a cookie of over 4 KiB. A longer one leads home.
const RETURN_LINK_BYTES_MAX: usize = 2048;

/// A login that waits for the provider. Only the browser stores it, in a cookie that is named after the login's state.
#[derive(Serialize, Deserialize)]
struct StartedLogin {
    method: String,
    /// The secret without which the servers do not complete the login.
    client_nonce: String,
    return_link: String,
    /// The session that this login replaces, whose cookie the browser does not send with the callback.
    replaces: Option<LoginId>,
    /// Whether the browser uses HTTPS, which a proxy hides and the callback does not tell.
    is_secure: bool,
}

impl StartedLogin {
    fn find(headers: &HeaderMap, state: &str) -> Option<Self> {
        let decode = |value: &str| serde_json::from_slice(&URL_SAFE_NO_PAD.decode(value).ok()?).ok();
        cookie_values(headers, &cookie_name(state)).find_map(decode)
    }

    /// Sets the cookie. It is `Lax`, because the callback comes from the provider's site.
    fn store(&self, response: &mut Response, site: &Site, state: &str) {
        let value = URL_SAFE_NO_PAD.encode(json!(self).to_string());
        append_cookie(response, &login_cookie(site, state, &value, LOGIN_LIFETIME), self.is_secure);
    }
}

/// Each login has its own cookie, so that several tabs can log in at once.
fn cookie_name(state: &str) -> String {
    format!("tribune_login_{}", hex::encode(&digest(&SHA256, state.as_bytes()).as_ref()[..16]))
}

fn login_cookie(site: &Site, state: &str, value: &str, lifetime: Duration) -> String {
    let base = &site.config.content_path;
    let seconds = lifetime.as_secs();
    format!("{}={value}; Path={base}{CALLBACK_PAGE}; Max-Age={seconds}; HttpOnly; SameSite=Lax", cookie_name(state))
}

/// Returns the API of this datacenter without the user's present login, which may have ended.
fn open_api(request: &PageRequest) -> ApiSession {
    ApiSession { token: None, login: None, ..request.own_api() }
}

/// Returns the methods that people can log in with. `primary_error` also covers a list that could not be read at all.
pub(super) async fn list_methods(request: &PageRequest) -> SignInMethods {
    let api = open_api(request);
    let primary_error = match timeout(METHODS_WAIT, api.get(ApiTarget::new("/v1/tribune/sign-in/methods"))).await {
        Ok(Ok(response)) => return response.value,
        // ACLs are disabled, or the servers do not have single sign-on.
        Ok(Err(failure)) if matches!(failure.status, StatusCode::UNAUTHORIZED | StatusCode::NOT_FOUND) => None,
        Ok(Err(failure)) => Some(failure.text),
        Err(_) => Some("the servers did not respond".to_owned()),
    };
    SignInMethods { methods: Vec::new(), primary_error }
}

/// Renders a button for each method, and the reason why the last attempt has failed.
pub(super) fn buttons(request: &PageRequest, offered: &SignInMethods, from: Option<&str>, error: Option<&str>) -> Html {
    html! {
        @if let Some(error) = error { p.bad role="alert" { (error) } }
        @for method in &offered.methods {
            form method="post" action={ (request.site.config.content_path) "login/oidc" } {
                (request.form_token.field_for_anybody(&request.site))
                input type="hidden" name="from" value=[from];
                input type="hidden" name="method" value=(method.name);
                button.primary.provider { "Log in with " (label(method)) }
            }
        }
        @if let ([], Some(reason)) = (offered.methods.as_slice(), &offered.primary_error) {
            p.muted { "Single sign-on is not available: " (reason) }
        }
    }
}

fn label(method: &SignInMethod) -> &str {
    if method.display_name.is_empty() { &method.name } else { &method.display_name }
}

/// Sends the browser to the provider of the method in the form.
pub(crate) async fn start(headers: HeaderMap, SubmittedForm { request, fields, .. }: SubmittedForm) -> Response {
    match ask_for_provider(&request, &headers, &fields).await {
        Ok(response) => response,
        Err(failure) => refuse(&request, fields.get("from"), &failure.text).await,
    }
}

async fn ask_for_provider(
    request: &PageRequest,
    headers: &HeaderMap,
    fields: &QueryParameters,
) -> Result<Response, ApiFailure> {
    let failed = |text: &str| ApiFailure::new(StatusCode::BAD_REQUEST, text);
    let site = &request.site;
    // Unlike `Host`, this is the address that the browser shows, also behind a proxy. The servers check that it is listed.
    let origin = headers.get(ORIGIN).and_then(|origin| origin.to_str().ok());
    let origin = origin.ok_or_else(|| failed("the request has no Origin header, which a proxy must pass on"))?;
    let mut random = [0; 32];
    aws_lc_rs::rand::fill(&mut random).map_err(|_| failed("the system has provided no random numbers"))?;
    let link = return_link(site, fields);
    let login = StartedLogin {
        method: fields.get("method").unwrap_or_default().to_owned(),
        client_nonce: hex::encode(random),
        return_link: if link.len() <= RETURN_LINK_BYTES_MAX { link } else { &site.config.content_path }.to_owned(),
        replaces: request.api.login.as_ref().map(|login| login.id),
        is_secure: origin.starts_with("https:"),
    };

    let redirect = format!("{origin}{}{CALLBACK_PAGE}", site.config.content_path);
    let body = json!({"AuthMethod": login.method, "RedirectURI": redirect, "ClientNonce": login.client_nonce});
    let target = ApiTarget::new("/v1/acl/oidc/auth-url");
    let started: AuthUrlResponse = open_api(request).send_json(Method::POST, target, &body).await?;
    let query = started.auth_url.split_once('?').and_then(|(_, query)| QueryParameters::parse(query).ok());
    let state = query.as_ref().and_then(|query| query.get("state"));
    let state = state.ok_or_else(|| failed("the provider's address has no state"))?;

    let mut response = forwarding_page(site, &started.auth_url);
    login.store(&mut response, site, state);
    Ok(response)
}

/// Handles the browser's return from the provider.
pub(crate) async fn finish(headers: HeaderMap, mut request: PageRequest) -> Response {
    // The links of a page keep its address, and none may repeat the provider's response.
    let callback = std::mem::take(&mut request.query);
    request.path = format!("{}login", request.site.config.content_path);
    let site = &request.site;
    let state = callback.get("state").unwrap_or_default();
    let Some(login) = StartedLogin::find(&headers, state) else {
        debug!("rejecting a login because this browser has no cookie for its state");
        return refuse(&request, None, "it has expired, is already complete, or was started in another browser").await;
    };

    let link = own_page(site, Some(&login.return_link));
    let mut response = match redeem_code(&request, &headers, &login, &callback).await {
        Ok(session_cookie) => {
            metrics::counter!("tribune.ui.logins").increment(1);
            if let Some(previous) = &login.replaces {
                site.config.sessions.end(previous);
            }
            let mut response = forwarding_page(site, link);
            set_cookie(&mut response, site, login.is_secure, &session_cookie, "");
            response
        }
        Err(failure) => refuse(&request, Some(link), &failure.text).await,
    };
    append_cookie(&mut response, &login_cookie(site, state, "", Duration::ZERO), login.is_secure);
    response
}

/// Exchanges the provider's code for a token, and returns the cookie of a session with it.
async fn redeem_code(
    request: &PageRequest,
    headers: &HeaderMap,
    login: &StartedLogin,
    callback: &QueryParameters,
) -> Result<String, ApiFailure> {
    if let Some(error) = callback.get("error") {
        let description = callback.get_non_empty("error_description").map(|text| format!(" ({text})"));
        let text = format!("the provider responded with {error}{}", description.unwrap_or_default());
        return Err(ApiFailure::new(StatusCode::FORBIDDEN, text));
    }
    let body = json!({
        "AuthMethod": login.method, "ClientNonce": login.client_nonce,
        "State": callback.get("state"), "Code": callback.get("code").unwrap_or_default(),
    });
    let target = ApiTarget::new("/v1/acl/oidc/callback");
    let token: TokenEntry = open_api(request).send_json(Method::POST, target, &body).await?;
    let secret = token.secret_id.as_deref().unwrap_or_default();
    open_session(request, headers, secret, &token.accessor_id, SessionTokenSource::SingleSignOn)
}

async fn refuse(request: &PageRequest, from: Option<&str>, reason: &str) -> Response {
    metrics::counter!("tribune.ui.logins_refused").increment(1);
    login_page(request, from, LoginRefusal::OfProvider(&format!("The login has failed: {reason}"))).await
}

/// Returns a page that at once replaces itself with `link`.
fn forwarding_page(site: &Site, link: &str) -> Response {
    let base = &site.config.content_path;
    let page = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="color-scheme" content="light dark";
                meta http-equiv="refresh" content={ "0; url=" (link) };
                title { "Logging in · Tribune" }
                link rel="icon" href={ (base) (asset_path("icon.svg")) };
            }
            body { p { "Logging in… " a href=(link) { "Continue" } } }
        }
    };
    let headers = [(CONTENT_TYPE, "text/html; charset=utf-8"), (CACHE_CONTROL, "no-store")];
    secure((headers, page.into_string()).into_response())
}
