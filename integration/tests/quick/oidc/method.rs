//! Managing the method with the CLI and from a directory, which never show its client secret.

use serde_json::json;
use tribune_integration::agent::{Agent, contains};
use tribune_integration::oidc_provider::CLIENT_SECRET;

use super::{REDIRECT, granted, sign_in, start};
use crate::fixtures::directory::TestDirectory;

const METHOD_FILE: &str = "datacenters/dc1/auth-methods/company.json";

#[test]
fn the_client_secret_is_kept_but_never_shown() {
    let (node, provider) = start();
    let agent = Agent::at("server", node.http(), node.dns(), None);
    let updated = agent.run("acl auth-method update -name company -display-name Company").unwrap();
    contains(&updated, &[r#""OIDCClientSecret": "hidden""#, "8h0m0s", "global"]).unwrap();

    let directory = TestDirectory::empty();
    directory.run(&agent, "export", 0, &[]);
    contains(&directory.files()[METHOD_FILE], &["<hidden>"]).unwrap();
    directory.run(&agent, "apply", 0, &["No changes"]);
    directory.edit(METHOD_FILE, "Company", "Renamed");
    directory.run(&agent, "apply", 0, &["auth-method company"]);
    granted(&sign_in(node.http(), &provider, "company"));
    directory.edit(METHOD_FILE, "127.0.0.1", "localhost");
    directory.run(&agent, "apply", 1, &["give OIDCClientSecret again"]);

    let mut method = provider.method("second", &[REDIRECT]);
    method["Config"]["OIDCClientSecret"] = json!("<secret:CLIENT>");
    let file = method.to_string();
    let second = TestDirectory::with("second", &[("datacenters/dc1/auth-methods/second.json", &file)]);
    let secrets = TestDirectory::empty();
    secrets.write("CLIENT", CLIENT_SECRET);
    let apply = format!("apply -secrets-dir {}", secrets.path("").display());
    let applied = second.run(&agent, &apply, 0, &["auth-method second"]);
    second.run(&agent, &apply, 0, &["No changes"]);

    let exported = directory.files().into_values().collect();
    for shown in [updated, exported, applied, agent.run("history -kind acl").unwrap(), node.log()] {
        assert!(!shown.contains(CLIENT_SECRET), "{shown}");
    }
}

#[test]
fn a_provider_that_names_another_issuer_is_rejected_at_once() {
    let (node, provider) = start();
    let mut method = provider.method("second", &[REDIRECT]);
    let url = format!("{}/", method["Config"]["OIDCDiscoveryURL"].as_str().unwrap());
    method["Config"]["OIDCDiscoveryURL"] = json!(url);
    let refused = node.put("/v1/acl/auth-method", &method).unwrap_err().to_string();
    contains(&refused, &["error checking OIDCDiscoveryURL", "unexpected issuer"]).unwrap();
}
