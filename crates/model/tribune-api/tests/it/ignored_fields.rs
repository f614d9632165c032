//! Finds the fields that a request accepts without effect, and compares them with the table in the documentation.
//!
//! Every name in this crate's sources is set to values of every type in each object of `request-objects.json`. A field
//! is ignored if a value is accepted and leaves the converted request unchanged.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::fs;
use std::path::Path;

use serde_json::{Value, json};
use tribune_api::acl::{AuthMethodBody, BindingRuleBody, PolicyBody, RoleBody, TokenBody};
use tribune_api::agent::{AgentCheckDefinition, ServiceDefinition};
use tribune_api::catalog::{DeregistrationBody, RegistrationBody};
use tribune_api::config_entry::ConfigEntryDocument;
use tribune_api::convert::{ServiceSpec, decode_transaction};
use tribune_api::invitation::InvitationRequest;
use tribune_api::operator::decode_autopilot_configuration;
use tribune_api::prepared_query::decode_prepared_query;
use tribune_api::session::SessionCreateRequest;
use tribune_core::{CheckSpec, Command, DatacenterName};

#[test]
fn only_the_documented_fields_are_ignored() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let page = fs::read_to_string(root.join("../../../docs/reference/consul-compatibility.md")).unwrap();
    let (_, rest) = page.split_once("\n### Ignored fields\n").unwrap();
    let section = rest.split("\n#").next().unwrap();
    let objects: Vec<Value> =
        serde_json::from_slice(&fs::read(root.join("testdata/request-objects.json")).unwrap()).unwrap();
    let names = names_in_sources(&root.join("src"));
    for object in &objects {
        let start = format!("| {} | ", object["name"].as_str().unwrap());
        let cell = section.lines().find_map(|line| line.strip_prefix(&start)?.split('|').next()).unwrap_or_default();
        let documented: BTreeSet<&str> = cell.split('`').skip(1).step_by(2).collect();

        // An object that tolerates unknown fields comes with the list of Consul's.
        let mut ignored: BTreeSet<&str> = match object["fields"].as_str() {
            Some(listed) => listed.split(' ').collect(),
            None => names.iter().map(String::as_str).collect(),
        };
        let unchanged = convert(object, &object["body"]).expect(&start);
        ignored.retain(|field| is_ignored(object, field, &unchanged));
        assert_eq!(ignored, documented, "{start}");
    }
}

fn is_ignored(object: &Value, field: &str, unchanged: &str) -> bool {
    let pointer = object["pointer"].as_str().unwrap();
    let with = |value: Value| {
        let mut body = object["body"].clone();
        body.pointer_mut(pointer).unwrap()[field] = value;
        convert(object, &body)
    };
    // Only a known field accepts `null`.
    with(Value::Null).is_some()
        && [json!("x"), json!(7), json!(true), json!(["x"]), json!({"Name": "x"}), json!({"Verb": "x"})]
            .into_iter()
            .any(|value| with(value).as_deref() == Some(unchanged))
}

/// Returns everything that a handler gets from a body, or `None` if the body is rejected.
fn convert(object: &Value, body: &Value) -> Option<String> {
    let text = body.to_string();
    let body = text.as_bytes();
    match object["decoder"].as_str().unwrap() {
        "service" => describe(ServiceSpec::try_from(ServiceDefinition::from_body(body).ok()?)),
        "check" => describe(CheckSpec::try_from(AgentCheckDefinition::from_body(body).ok()?)),
        "register" => {
            let body = RegistrationBody::from_body(body).ok()?;
            describe(Command::try_from(body.clone()).map(|command| (body.datacenter, command)))
        }
        "deregister" => {
            let body = DeregistrationBody::from_body(body).ok()?;
            describe(Command::try_from(body.clone()).map(|command| (body.datacenter, command)))
        }
        "txn" => describe(decode_transaction(body, usize::MAX).ok()?),
        "session" => describe(SessionCreateRequest::from_body(body)),
        "query" => describe(decode_prepared_query(body)),
        "config" => describe(ConfigEntryDocument::from_body(body).ok()?.into_entry()),
        "autopilot" => describe(decode_autopilot_configuration(body)),
        "token" => describe(TokenBody::decode(body)),
        "policy" => describe(PolicyBody::decode(body)),
        "role" => describe(RoleBody::decode(body)),
        "auth-method" => describe(AuthMethodBody::decode(body)),
        "binding-rule" => describe(BindingRuleBody::decode(body)),
        "invitation" => describe(InvitationRequest::decode(body, &DatacenterName::new("dc1").unwrap())),
        other => panic!("unknown decoder {other}"),
    }
}

fn describe<T: Debug, E>(result: Result<T, E>) -> Option<String> {
    result.ok().map(|value| format!("{value:?}"))
}

/// Returns the quoted, capitalized words in the sources at `path`, without those in tests.
fn names_in_sources(path: &Path) -> BTreeSet<String> {
    if path.is_dir() {
        return fs::read_dir(path).unwrap().flat_map(|entry| names_in_sources(&entry.unwrap().path())).collect();
    }
    let text = fs::read_to_string(path).unwrap();
    let code = text.split("mod tests {").next().unwrap();
    let words = code.split('"').filter(|word| word.bytes().all(|byte| byte.is_ascii_alphanumeric()));
    words.filter(|word| word.starts_with(char::is_uppercase)).map(str::to_owned).collect()
}
