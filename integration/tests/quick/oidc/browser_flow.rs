//! The sign-in in a browser, and everything that must end it without a token.

use serde_json::{Value, json};
use tribune_integration::eventually;
use tribune_integration::oidc_provider::{CLIENT_ID, ProviderBehavior};

use super::{
    AUTH_URL, CALLBACK, REDIRECT, assert_refused, auth_url, define, granted, log_out, post, read_self, request_url,
    sign_in, start, visit,
};
use crate::LIMIT;
use crate::fixtures::jwt::{KEY, PROOF};

#[test]
fn a_group_at_the_provider_gets_a_global_token_that_expires() {
    let (node, provider) = start();
    let body =
        json!({"AuthMethod": "company", "RedirectURI": "http://localhost:4000/oidc/callback", "Meta": {"a": "b"}});
    let url = granted(&post(node.http(), AUTH_URL, &body));
    let mut callback = visit(&provider, "company", url["AuthURL"].as_str().unwrap());
    callback["ClientNonce"] = Value::Null;
    let token = granted(&post(node.http(), CALLBACK, &callback));
    assert_eq!(token["Description"], r#"token created via OIDC login: {"a":"b"}"#);
    assert_eq!(token["ServiceIdentities"][0]["ServiceName"], "web");
    assert!(token["Local"] == false && token["ExpirationTime"].is_string(), "{token}");
    granted(&read_self(node.http(), &token));

    provider.change(|it| it.id_claims = json!({"groups": null}));
    granted(&sign_in(node.http(), &provider, "company"));
    provider.change(|it| it.user_info = json!({"sub": "subject-2"}));
    assert_refused(&sign_in(node.http(), &provider, "company"), 403, "another subject");
    provider.change(|it| it.user_info = json!({"groups": ["sales"]}));
    let unbound = sign_in(node.http(), &provider, "company");
    assert_refused(&unbound, 403, "no binding rule of auth method company grants anything to user1@example.com");
    assert_refused(&unbound, 403, r#"list.groups = ["sales"]"#);
}

#[test]
fn a_state_works_once_and_only_for_its_client_method_and_code() {
    let (node, provider) = start();
    let at = node.http();
    define(&node, &provider.method("other", &[REDIRECT]));
    for redirect in ["https://example.com/oidc/callback", "http://localhost:8550/other"] {
        assert_refused(&request_url(at, "company", redirect), 400, "AllowedRedirectURIs");
    }
    assert_refused(&request_url(at, "missing", REDIRECT), 400, "no auth method of type oidc");

    let url = auth_url(at, "company");
    let callback = visit(&provider, "company", &url);
    let stolen = visit(&provider, "company", &auth_url(at, "company"));
    for (field, value, reason) in [
        ("State", json!("made.up"), "the state is not"),
        ("ClientNonce", json!("another"), "the state is not"),
        ("ClientNonce", json!(""), "the state is not"),
        ("AuthMethod", json!("other"), "the state is not"),
        ("Code", stolen["Code"].clone(), "invalid_grant"),
    ] {
        let mut wrong = callback.clone();
        wrong[field] = value;
        assert_refused(&post(at, CALLBACK, &wrong), 403, reason);
    }

    let token = granted(&post(at, CALLBACK, &callback));
    assert_refused(&post(at, CALLBACK, &callback), 403, "already been used");
    let mut replayed_code = visit(&provider, "company", &auth_url(at, "company"));
    replayed_code["Code"] = callback["Code"].clone();
    assert_refused(&post(at, CALLBACK, &replayed_code), 403, "invalid_grant");
    log_out(at, &token);
    assert_refused(&post(at, CALLBACK, &visit(&provider, "company", &url)), 403, "already been used");
}

#[test]
fn an_id_token_that_is_wrong_in_any_way_is_refused() {
    let (node, provider) = start();
    let with_claims = |id_claims| ProviderBehavior { id_claims, ..ProviderBehavior::default() };
    let with_header = |id_header| ProviderBehavior { id_header, ..ProviderBehavior::default() };
    for (behavior, reason) in [
        (with_claims(json!({"nonce": "another"})), "nonce mismatch"),
        (with_claims(json!({"nonce": null})), "missing nonce"),
        (with_claims(json!({"aud": "another"})), "Invalid audiences"),
        (with_claims(json!({"aud": [CLIENT_ID, "another"], "azp": "another"})), "(azp)"),
        (with_claims(json!({"iss": "https://example.com"})), "Invalid issuer"),
        (with_claims(json!({"iat": 1000, "exp": 2000})), "token is expired"),
        (with_header(json!({"alg": "HS256"})), "Disallowed signature algorithm"),
        (with_header(json!({"alg": "RS256"})), "Disallowed signature algorithm"),
        (with_header(json!({"alg": "none"})), "No signature"),
        (with_header(json!({"kid": "unknown"})), "No matching key"),
        (ProviderBehavior { hides_key: true, ..ProviderBehavior::default() }, "Signature verification failed"),
    ] {
        provider.change(|it| *it = behavior);
        assert_refused(&sign_in(node.http(), &provider, "company"), 403, reason);
    }
    assert!(!node.get("/v1/acl/tokens").unwrap().text().contains("company"));

    let bare = post(node.http(), "/v1/acl/login", &json!({"AuthMethod": "company", "BearerToken": PROOF}));
    assert_refused(&bare, 400, "takes no bearer token");
}

#[test]
fn a_rotated_key_works_at_once_and_a_guessed_code_causes_no_fetch() {
    let (node, provider) = start();
    for key_id in ["second", "third", "third"] {
        provider.rotate_key(key_id).unwrap();
        granted(&sign_in(node.http(), &provider, "company"));
    }

    let fetches = provider.key_fetches();
    let genuine = visit(&provider, "company", &auth_url(node.http(), "company"));
    for _ in 0..10 {
        let mut guess = visit(&provider, "company", &auth_url(node.http(), "company"));
        guess["Code"] = json!("guess");
        assert_refused(&post(node.http(), CALLBACK, &guess), 403, "invalid_grant");
    }
    granted(&post(node.http(), CALLBACK, &genuine));
    assert_eq!(provider.key_fetches(), fetches);
}

#[test]
fn an_outage_of_the_provider_stops_only_new_sign_ins() {
    let (node, provider) = start();
    let config = json!({"JWTValidationPubKeys": [KEY.replace(r"\n", "\n")], "BoundAudiences": ["tribune"]});
    node.put("/v1/acl/auth-method", &json!({"Name": "j", "Type": "jwt", "Config": config})).unwrap();
    node.put("/v1/acl/binding-rule", &json!({"AuthMethod": "j", "BindType": "service", "BindName": "web"})).unwrap();
    let token = granted(&sign_in(node.http(), &provider, "company"));
    let callback = visit(&provider, "company", &auth_url(node.http(), "company"));

    provider.change(|it| it.is_down = true);
    let refused = post(node.http(), CALLBACK, &callback);
    assert_refused(&refused, 500, "the provider of auth method company is unavailable");
    assert!(!refused.text().contains("127.0.0.1"), "{}", refused.text());
    eventually("the log has the cause", LIMIT, || Ok(node.log().contains("/token responded with 503"))).unwrap();
    granted(&read_self(node.http(), &token));
    granted(&post(node.http(), "/v1/acl/login", &json!({"AuthMethod": "j", "BearerToken": PROOF})));
    log_out(node.http(), &token);

    provider.change(|it| it.is_down = false);
    granted(&post(node.http(), CALLBACK, &callback));
}
