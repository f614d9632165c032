//! Where an HTTP request carries its token. Authorization, forwarding and proxying share these rules, so that they
//! agree on who the caller is.

use http::header::AUTHORIZATION;
use http::{HeaderMap, HeaderName, HeaderValue};
use tribune_core::acl::TokenSecret;

use crate::query_parameters::{QueryParameters, may_name};

/// The query parameter that holds a token.
pub const TOKEN_PARAMETER: &str = "token";

/// The query flag that keeps a request's token in this datacenter, even if the request needs it in the other one.
pub const WITHHOLD_TOKEN_PARAMETER: &str = "withhold-token";

/// A lookup by a string would parse the name each time.
const TOKEN: HeaderName = HeaderName::from_static(crate::headers::TOKEN);

/// Replaces a malformed token. It is rejected as unknown, whereas a missing token would select the default one.
const INVALID_TOKEN: &str = "invalid";

/// Returns the first non-empty token of `?token`, `X-Consul-Token` and an `Authorization` bearer.
pub fn find_token<'a>(query: &'a QueryParameters, headers: &'a HeaderMap) -> Option<&'a str> {
    let header = headers.get(TOKEN).filter(|value| !value.is_empty());
    let header = header.map(|value| value.to_str().unwrap_or(INVALID_TOKEN));
    query.get_non_empty(TOKEN_PARAMETER).or(header).or_else(|| bearer_token(headers))
}

/// Returns the result of [`find_token`], or the anonymous token if there is none.
pub fn token_or_anonymous(query: &QueryParameters, headers: &HeaderMap) -> TokenSecret {
    find_token(query, headers).map_or(TokenSecret::ANONYMOUS, TokenSecret::new)
}

/// The same for a request that has passed its port's check of [`find_host_tokens`], and so may have a host's token.
pub fn vouched_token_or_anonymous(query: &QueryParameters, headers: &HeaderMap) -> TokenSecret {
    find_token(query, headers).map_or(TokenSecret::ANONYMOUS, TokenSecret::vouched)
}

/// Returns the secrets of hosts and their operators in a request. It includes those that another token precedes, because
/// a later hop may remove that one.
pub fn find_host_tokens(query: Option<&str>, headers: &HeaderMap) -> Vec<TokenSecret> {
    let query = query.filter(|query| may_name(query, TOKEN_PARAMETER));
    let query = query.and_then(|query| QueryParameters::parse(query).ok()).unwrap_or_default();
    let header = headers.get(TOKEN).and_then(|value| value.to_str().ok());
    let tokens = [query.get_non_empty(TOKEN_PARAMETER), header, bearer_token(headers)].into_iter().flatten();
    tokens.filter(|token| TokenSecret::has_host_form(token)).map(TokenSecret::vouched).collect()
}

/// Returns the token in the `Authorization` header, unless that has another scheme.
pub fn bearer_token(headers: &HeaderMap) -> Option<&str> {
    let (scheme, token) = headers.get(AUTHORIZATION)?.to_str().ok()?.trim().split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| token.trim())
}

/// Encodes a token as a sensitive header value. One that a header cannot hold becomes an unknown token.
pub fn token_header_value(token: &str) -> HeaderValue {
    let mut value = HeaderValue::from_str(token).unwrap_or(HeaderValue::from_static(INVALID_TOKEN));
    value.set_sensitive(true);
    value
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(query: &str, header: &str, authorization: &str, expected: Option<&str>) {
        let mut headers = HeaderMap::new();
        headers.insert(TOKEN, token_header_value(header));
        headers.insert(AUTHORIZATION, HeaderValue::from_str(authorization).unwrap());
        assert_eq!(find_token(&QueryParameters::parse(query).unwrap(), &headers), expected);
    }

    #[test]
    fn parameter_precedes_header_and_bearer() {
        check("token=q&token=r", "h", "Bearer b", Some("q"));
        check("token=", "h", "Bearer b", Some("h"));
        check("", "", "bearer  b ", Some("b"));
        check("", "", "Bearer ", None);
        check("", "", "Basic b", None);
    }

    #[test]
    fn malformed_token_header_does_not_fall_back() {
        check("", "é", "", Some(INVALID_TOKEN));
        check("", "é", "Bearer b", Some(INVALID_TOKEN));
        check("", "a\nb", "Bearer b", Some(INVALID_TOKEN));
    }
}
