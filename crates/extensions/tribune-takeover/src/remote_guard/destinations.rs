//! Finds the datacenters to which Consul forwards a request. Where that is not certain, it names one too many.

use http::Method;
use http::request::Parts;
use serde_json::Value;
use tribune_api::QueryParameters;
use tribune_api::query_parameters::routed_path;
use tribune_api::request_token::token_or_anonymous;
use tribune_api::routes::{ApiRoute, BodyClass, ResponseFilter};
use tribune_core::acl::{Resource, TokenSecret};

use crate::consul_api::ConsulApi;

/// The verbs of a transaction that change nothing.
const READ_VERBS: [&str; 6] = ["get", "get-or-empty", "get-tree", "check-index", "check-session", "check-not-exists"];

/// Whether Consul passes a write on to the primary datacenter.
#[derive(Debug, PartialEq)]
enum AclScope {
    Local,
    Global,
    /// It does unless the token that this path returns is local.
    OfToken(String),
}

impl ConsulApi {
    /// Returns the datacenters whose data a write may change, if they are not simply that of the agent. `primary` is
    /// `None` if writes that end there need no guard.
    pub(crate) async fn write_destinations(&self, head: &Parts, body: &[u8], primary: Option<&str>) -> Vec<String> {
        let mut destinations = named_destinations(head, body);
        let Some(primary) = primary else { return destinations };
        let is_global = match acl_scope(head, body) {
            AclScope::Local => false,
            AclScope::Global => true,
            AclScope::OfToken(path) => !self.is_local_token(&path, head).await,
        };
        if is_global && !destinations.iter().any(|name| name == primary) {
            destinations.push(primary.to_owned());
        }
        destinations
    }

    async fn is_local_token(&self, path: &str, head: &Parts) -> bool {
        let query = parse_query(head);
        let token = token_or_anonymous(&query, &head.headers);
        // Without a token, the write gets the default one of Consul's agent, and so must this read.
        let token = Some(&token).filter(|token| **token != TokenSecret::ANONYMOUS);
        let mut scope = QueryParameters::default();
        if let Some(datacenter) = named_datacenter(&query) {
            scope.push("dc", &datacenter);
        }
        let response = self.call(Method::GET, &format!("{path}?{scope}"), token, "").await;
        response.is_ok_and(|response| field(&parse_json(response.body()), "Local") == true)
    }
}

/// Returns the datacenter that a read of keys or sessions names.
pub(crate) fn key_read_destination(head: &Parts) -> Option<String> {
    let route = ApiRoute::of_parts(&head.extensions, &head.uri);
    match route.filter {
        ResponseFilter::KeyPrefix | ResponseFilter::ByResource(Resource::Session) => {
            named_datacenter(&parse_query(head))
        }
        _ => None,
    }
}

fn named_destinations(head: &Parts, body: &[u8]) -> Vec<String> {
    let route = ApiRoute::of_parts(&head.extensions, &head.uri);
    if !route.follows_dc() {
        return Vec::new();
    }
    let mut names = Vec::from_iter(named_datacenter(&parse_query(head)));
    if !names.is_empty() && route.body == BodyClass::Transaction && only_reads(&parse_json(body)) {
        return Vec::new();
    }
    if matches!(route.pattern, "/v1/catalog/register" | "/v1/catalog/deregister" | "/v1/coordinate/update") {
        let document = parse_json(body);
        let in_body = field(&document, "Datacenter").as_str().filter(|name| !name.is_empty());
        names.extend(in_body.map(str::to_lowercase));
        names.dedup();
    }
    names
}

fn acl_scope(head: &Parts, body: &[u8]) -> AclScope {
    match ApiRoute::of_parts(&head.extensions, &head.uri).pattern {
        "/v1/acl/token" if field(&parse_json(body), "Local") == true => AclScope::Local,
        "/v1/acl/token/{*id}" => AclScope::OfToken(routed_path(head.uri.path()).trim_end_matches("/clone").to_owned()),
        "/v1/acl/logout" => AclScope::OfToken("/v1/acl/token/self".to_owned()),
        "/v1/acl/bootstrap"
        | "/v1/acl/token"
        | "/v1/acl/policy"
        | "/v1/acl/policy/{*id}"
        | "/v1/acl/role"
        | "/v1/acl/role/{*id}" => AclScope::Global,
        _ => AclScope::Local,
    }
}

fn only_reads(transaction: &Value) -> bool {
    let Some(operations) = transaction.as_array() else { return false };
    let mut parts = operations.iter().filter_map(Value::as_object).flat_map(|operation| operation.values());
    parts.all(|part| part.is_null() || field(part, "Verb").as_str().is_some_and(|verb| READ_VERBS.contains(&verb)))
}

/// Ignores `?peer`, which does not make Consul forward a request.
fn named_datacenter(query: &QueryParameters) -> Option<String> {
    query.get_non_empty("dc").or_else(|| query.get_non_empty("datacenter")).map(str::to_lowercase)
}

fn parse_query(head: &Parts) -> QueryParameters {
    QueryParameters::parse(head.uri.query().unwrap_or_default()).unwrap_or_default()
}

/// Reads the first value, and ignores what follows it, as Consul does.
fn parse_json(body: &[u8]) -> Value {
    serde_json::Deserializer::from_slice(body).into_iter().next().and_then(Result::ok).unwrap_or_default()
}

/// Ignores the case of the name, as Consul does.
fn field<'a>(object: &'a Value, name: &str) -> &'a Value {
    let mut fields = object.as_object().into_iter().flatten();
    fields.find(|(key, _)| key.eq_ignore_ascii_case(name)).map_or(&Value::Null, |(_, value)| value)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn head(target: &str) -> Parts {
        http::Request::put(target).body(()).unwrap().into_parts().0
    }

    #[test]
    fn a_datacenter_is_named_in_the_query_or_in_the_body() {
        for (target, body, expected) in [
            ("/v1/kv/a", r#"{"Datacenter": "dc2"}"#, ""),
            ("/v1/kv/a?dc=DC2", "", "dc2"),
            ("/v1/session/renew/a?datacenter=dc2", "", "dc2"),
            ("/v1/event/fire/a?dc=dc2", "", "dc2"),
            ("/v1/agent/check/pass/a?dc=dc2", "", ""),
            ("/v1/catalog/register", r#"{"datacenter": "dc2"} and more"#, "dc2"),
            ("/v1/catalog/deregister?dc=dc2", r#"{"Datacenter": "dc3"}"#, "dc2 dc3"),
            ("/v1/txn?dc=dc2", r#"[{"KV": {"Verb": "get"}, "Node": null}]"#, ""),
            ("/v1/txn?dc=dc2", r#"[{"KV": {"Verb": "get"}}, {"KV": {"Verb": "set"}}]"#, "dc2"),
        ] {
            assert_eq!(named_destinations(&head(target), body.as_bytes()).join(" "), expected, "{target} {body}");
        }
    }

    #[test]
    fn only_global_acl_objects_go_to_the_primary() {
        for (target, body, expected) in [
            ("/v1/acl/policy/a", "", AclScope::Global),
            ("/v1/acl/role", "", AclScope::Global),
            ("/v1/acl/token", "{}", AclScope::Global),
            ("/v1/acl/token", r#"{"local": true}"#, AclScope::Local),
            ("/v1/acl/token/a/clone", "", AclScope::OfToken("/v1/acl/token/a".to_owned())),
            ("/v1/acl/logout", "", AclScope::OfToken("/v1/acl/token/self".to_owned())),
            ("/v1/acl/login", "", AclScope::Local),
            ("/v1/kv/a", "", AclScope::Local),
        ] {
            assert_eq!(acl_scope(&head(target), body.as_bytes()), expected, "{target} {body}");
        }
    }

    #[test]
    fn only_reads_of_keys_and_sessions_can_show_a_wrong_lock() {
        for (target, is_key_read) in
            [("/v1/kv/a?dc=b", true), ("/v1/session/info/a?dc=b", true), ("/v1/health/service/a?dc=b", false)]
        {
            assert_eq!(key_read_destination(&head(target)).is_some(), is_key_read, "{target}");
        }
    }
}
