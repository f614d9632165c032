//! Moves each client request's token into the header that is passed along when forwarding. No other code has to search
//! for the token, and no logged or cached URL contains a secret.

use axum::extract::Request;
use http::header::LOCATION;
use http::uri::PathAndQuery;
use http::{HeaderName, HeaderValue, StatusCode, Uri};
use tracing::debug;
use tribune_api::query_parameters::may_name;
use tribune_api::request_token::{TOKEN_PARAMETER, find_token, token_header_value};
use tribune_api::{QueryParameters, headers};
use tribune_core::acl::TokenSecret;

const TOKEN: HeaderName = HeaderName::from_static(headers::TOKEN);

/// Moves a request's token from the query string to the header, using `default` if there is none. Returns the original
/// query parameter.
pub fn move_token_to_header(request: &mut Request, default: Option<&TokenSecret>) -> Option<String> {
    let moved = take_parameter(request.uri_mut());
    let query = moved.as_deref().and_then(|parameter| QueryParameters::parse(parameter).ok()).unwrap_or_default();

    let token = match find_token(&query, request.headers()) {
        // A token that is already in a header stays there.
        Some(_) => query.get_non_empty(TOKEN_PARAMETER),
        None => {
            if default.is_some() {
                debug!("using the agent's default token because the request has none");
            }
            default.map(TokenSecret::expose_secret)
        }
    };
    if let Some(token) = token {
        request.headers_mut().insert(TOKEN, token_header_value(token));
    }
    moved
}

/// Adds the removed parameter back to a redirect's location, because the client follows it without the header.
/// Only locations in this agent's API get it.
pub fn restore_in_redirect(response: &mut axum::response::Response, parameter: Option<String>) {
    let Some(parameter) = parameter else { return };
    if response.status() != StatusCode::MOVED_PERMANENTLY {
        return;
    }
    let Some(location) = response.headers().get(LOCATION).and_then(|value| value.to_str().ok()) else { return };
    if !location.starts_with("/v1/") {
        return;
    }
    let mark = if location.contains('?') { '&' } else { '?' };
    if let Ok(location) = HeaderValue::from_str(&format!("{location}{mark}{parameter}")) {
        response.headers_mut().insert(LOCATION, location);
    }
}

/// Removes the token parameter from the query string, however it is escaped. Other parameters are unchanged.
fn take_parameter(uri: &mut Uri) -> Option<String> {
    let query = uri.query().filter(|query| may_name(query, TOKEN_PARAMETER))?;
    let is_token = |part: &&str| {
        QueryParameters::parse(part).is_ok_and(|parameters| parameters.pairs().any(|(name, _)| name == TOKEN_PARAMETER))
    };
    let (taken, kept): (Vec<&str>, Vec<&str>) = query.split('&').partition(is_token);
    // The first occurrence wins.
    let first = (*taken.first()?).to_owned();
    let mark = if kept.is_empty() { "" } else { "?" };
    let rest: PathAndQuery = format!("{}{mark}{}", uri.path(), kept.join("&")).parse().ok()?;
    let mut parts = std::mem::take(uri).into_parts();
    parts.path_and_query = Some(rest);
    *uri = Uri::from_parts(parts).unwrap_or_default();
    Some(first)
}

#[cfg(test)]
mod tests {
    use axum::body::Body;

    use super::*;

    fn check(uri: &str, headers: &[(&str, &str)], default: Option<&str>, expected: (&str, Option<&str>)) {
        let mut request = Request::builder().uri(uri);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let mut request = request.body(Body::empty()).unwrap();
        move_token_to_header(&mut request, default.map(TokenSecret::new).as_ref());
        let shown = request.headers().get(TOKEN).map(|value| value.to_str().unwrap());
        assert_eq!((request.uri().to_string().as_str(), shown), expected, "{uri} {headers:?}");
    }

    #[test]
    fn request_token_is_moved_to_the_header() {
        let header = [("x-consul-token", "h")];
        check("/v1/kv/a?raw&token=q&dc=x", &header, Some("d"), ("/v1/kv/a?raw&dc=x", Some("q")));
        check("/v1/kv/a?%74oken=a%2Fb", &[], Some("d"), ("/v1/kv/a", Some("a/b")));
        check("http://h:1/v1/kv/a?token=q", &[], None, ("http://h:1/v1/kv/a", Some("q")));
        check("/v1/kv/a?token=", &header, Some("d"), ("/v1/kv/a", Some("h")));
        check("/v1/kv/token?recurse", &[("x-consul-token", "")], Some("d"), ("/v1/kv/token?recurse", Some("d")));
        check("/v1/kv/a", &[("authorization", "bearer b")], Some("d"), ("/v1/kv/a", None));
        check("/v1/kv/a", &[("authorization", "Basic b")], Some("d"), ("/v1/kv/a", Some("d")));
        check("/v1/kv/a", &[], None, ("/v1/kv/a", None));
        check("/v1/kv/a?token=%0Ax", &[], Some("d"), ("/v1/kv/a", Some("invalid")));
    }

    #[test]
    fn a_redirect_keeps_the_token_only_within_the_api() {
        let mut response = axum::response::Response::new(Body::empty());
        *response.status_mut() = StatusCode::MOVED_PERMANENTLY;
        response.headers_mut().insert(LOCATION, HeaderValue::from_static("/v1/kv/?raw"));
        restore_in_redirect(&mut response, Some("token=q".to_owned()));
        assert_eq!(response.headers()[LOCATION], "/v1/kv/?raw&token=q");

        for location in ["//evil.test/v1/", "https://evil.test/v1/", "/ui/"] {
            response.headers_mut().insert(LOCATION, HeaderValue::from_static(location));
            restore_in_redirect(&mut response, Some("token=q".to_owned()));
            assert_eq!(response.headers()[LOCATION], location);
        }
    }
}
