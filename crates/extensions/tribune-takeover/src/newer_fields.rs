//! Writes to a Consul that may be too old for some fields of a registration. It rejects the whole request then, and a
//! service without its locality is better than no service.

use bytes::Bytes;
use http::{Method, Response};
use serde_json::Value;
use tribune_core::acl::TokenSecret;

use crate::consul_api::{ConsulApi, ConsulFailure};

/// The fields that are not needed to reach a service, each with the JSON pointers of the objects that can have it.
const NEWER_FIELDS: [(&str, &[&str]); 6] = [
    ("Locality", &["", "/Service"]),
    ("Interval", &["/Check"]),
    ("Timeout", &["/Check"]),
    ("SessionName", &["/Check/Definition"]),
    ("AccessLogs", &["/Proxy", "/Service/Proxy"]),
    ("EnvoyExtensions", &["/Proxy", "/Service/Proxy"]),
];

impl ConsulApi {
    /// Sends a `PUT`, and repeats it without each of the [`NEWER_FIELDS`] that Consul does not know.
    pub(crate) async fn put_known_fields(
        &self,
        target: &str,
        token: Option<&TokenSecret>,
        mut body: Value,
    ) -> Result<Response<Bytes>, ConsulFailure> {
        loop {
            let result = self.call(Method::PUT, target, token, body.to_string()).await;
            if !result.as_ref().is_err_and(|failure| remove_unknown_field(&mut body, &failure.text)) {
                return result;
            }
        }
    }
}

/// Removes the field that `error` names, if it is dispensable. Returns whether the body has changed.
fn remove_unknown_field(body: &mut Value, error: &str) -> bool {
    let named = NEWER_FIELDS.into_iter().find(|(name, _)| error.contains(&format!("unknown field {name:?}")));
    let Some((name, owners)) = named else { return false };
    let mut has_changed = false;
    for owner in owners {
        let fields = body.pointer_mut(owner).and_then(Value::as_object_mut);
        has_changed |= fields.is_some_and(|fields| fields.remove(name).is_some());
    }
    has_changed
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_dispensable_fields_are_removed_and_only_once() {
        let mut body = json!({
            "Locality": {"Zone": "a"},
            "Service": {"Locality": {"Zone": "b"}, "Meta": {"Locality": "c"}, "SocketPath": "/s"},
            "Check": {"Interval": "5s", "Definition": {"Interval": "5s"}},
        });
        for (name, expected) in [("Locality", true), ("Locality", false), ("Interval", true), ("SocketPath", false)] {
            let error = format!("Request decode failed: json: unknown field \"{name}\"");
            assert_eq!(remove_unknown_field(&mut body, &error), expected, "{name}");
        }

        let service = json!({"Meta": {"Locality": "c"}, "SocketPath": "/s"});
        assert_eq!(body, json!({"Service": service, "Check": {"Definition": {"Interval": "5s"}}}));
    }
}
