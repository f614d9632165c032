//! A token's rules for a service that exists in several datacenters.

use serde_json::json;
use tribune_integration::{Federation, FederationSettings, Member, Request, eventually};

use crate::LIMIT;
use crate::fixtures::entry_tokens::{configuration, send};

#[test]
#[ignore = "slow; run .ci/run"]
fn a_service_is_denied_only_if_its_rules_hide_it_in_every_datacenter_that_is_read() {
    let members = vec![Member::new("dc1", 1, 0), Member::new("dc2", 1, 0)];
    let settings = FederationSettings { configuration: configuration(), ..FederationSettings::linked(members) };
    let federation = Federation::start_with(settings).unwrap();
    let primary = federation.dc(0).node(0);
    let secondary = federation.dc(1).node(0);
    let instance = json!({"Node": "n1", "Address": "10.0.0.1", "Service": {"Service": "web"}});
    primary.put("/v1/catalog/register", &instance).unwrap();
    let rules = r#"service "web" { policy = "read" } node_prefix "" { policy = "read" }"#;
    primary.put("/v1/acl/policy", &json!({"Name": "web", "Rules": rules, "Datacenters": ["dc1"]})).unwrap();
    let token = primary.put("/v1/acl/token", &json!({"Policies": [{"Name": "web"}]})).unwrap().json().unwrap();
    let token = token["SecretID"].as_str().unwrap();

    let expect = |target: &str, status: u16, text: &str| {
        eventually(&format!("{target} has {text}"), LIMIT, || {
            let response = send(secondary.http(), Request::new("GET", &format!("/v1/health/service/{target}")), token);
            Ok(response.status == status && response.text().contains(text))
        })
        .unwrap();
    };
    expect("web?dc=_all", 200, "n1");
    expect("web", 403, "'service:read' on \"web\"");
    expect("db?dc=_all", 403, "'service:read' on \"db\"");
    expect("db?dc=dc1", 403, "'service:read' on \"db\"");

    // A service that is not exported must look like one that does not exist.
    primary.put("/v1/tribune/restrictions/dc2", &json!({})).unwrap();
    for mode in ["", "&stale", "&cached"] {
        expect(&format!("web?dc=dc1{mode}"), 200, "[]");
        expect(&format!("db?dc=dc1{mode}"), 403, "'service:read' on \"db\"");
    }
}
