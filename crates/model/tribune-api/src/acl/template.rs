//! Templated policies (built-in policies parameterized by a name) and the rendering of generated rules as HCL.

use std::fmt::Write as _;

use serde::Serialize;
use serde_json::Value;
use sha2::{Digest, Sha256};
use smol_str::SmolStr;
use tribune_core::acl::{AclId, AclPolicy, PolicyTemplate, Resource, Rule, TemplatedPolicy};

use super::PolicyTemplateBody;
use crate::decode::{DecodeError, ObjectDecoder, parse_body};
use crate::error::ApiError;

/// Placeholder for the name in a template.
const NAME_PLACEHOLDER: &str = "{{.Name}}";

/// JSON schema of the variables of a template that takes a name.
const NAME_SCHEMA: &str =
    r#"{"type":"object","properties":{"name":{"type":"string","minLength":1}},"required":["name"]}"#;

/// A templated policy in a request body.
#[derive(Debug, Clone)]
pub(super) struct TemplatedPolicyBody {
    id: String,
    template: String,
    name: String,
    datacenters: Vec<String>,
}

/// JSON representation of a templated policy on a token or role.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct TemplatedPolicyJson<'a> {
    #[serde(rename = "TemplateID")]
    template_id: &'static str,
    template_name: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    template_variables: Option<VariablesJson<'a>>,
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    datacenters: &'a [SmolStr],
}

#[derive(Debug, Serialize)]
struct VariablesJson<'a> {
    name: &'a str,
}

impl TemplatedPolicyBody {
    pub(super) fn decode(value: Value) -> Result<Self, DecodeError> {
        let mut fields = ObjectDecoder::new(value)?;
        let policy = Self {
            id: fields.take_text(&["TemplateID"])?,
            template: fields.take_text(&["TemplateName"])?,
            name: fields.take_nested(&["TemplateVariables"], decode_variables)?.unwrap_or_default(),
            datacenters: fields.take_texts(&["Datacenters"])?,
        };
        fields.finish(policy)
    }

    pub(super) fn resolve(&self) -> Result<TemplatedPolicy, ApiError> {
        let by_id = || PolicyTemplate::ALL.into_iter().find(|template| template_id(*template) == self.id);
        let template = if self.template.is_empty() { by_id() } else { PolicyTemplate::parse(&self.template) };
        let template = template.ok_or_else(|| unknown_template(&self.template))?;
        let datacenters = self.datacenters.iter().map(SmolStr::from).collect();
        Ok(TemplatedPolicy { template, name: check_name(template, &self.name)?, datacenters })
    }
}

impl<'a> TemplatedPolicyJson<'a> {
    pub(super) fn new(policy: &'a TemplatedPolicy) -> Self {
        let name = Some(policy.name.as_str()).filter(|name| !name.is_empty());
        Self {
            template_id: template_id(policy.template),
            template_name: policy.template.as_str(),
            template_variables: name.map(|name| VariablesJson { name }),
            datacenters: &policy.datacenters,
        }
    }
}

impl From<PolicyTemplate> for PolicyTemplateBody {
    fn from(template: PolicyTemplate) -> Self {
        Self {
            template_name: template.as_str().to_owned(),
            schema: if template.needs_name() { NAME_SCHEMA } else { "" }.to_owned(),
            template: write_rules(&template.rules(NAME_PLACEHOLDER)),
            description: match template {
                PolicyTemplate::Service => {
                    "Allows a service to register itself and its proxy and to discover other services"
                }
                PolicyTemplate::Node => "Grants the permissions that a node's agent requires",
                PolicyTemplate::Dns => "Grants the permissions required to answer DNS queries",
                PolicyTemplate::NomadServer => "Grants the permissions that a Nomad server requires",
                PolicyTemplate::NomadClient => "Grants the permissions that a Nomad client requires",
                PolicyTemplate::ApiGateway => "Grants the permissions that an API gateway requires",
                PolicyTemplate::Metrics => "Allows scraping the metrics port of every agent, and nothing else",
            }
            .to_owned(),
        }
    }
}

/// Renders a template with the variables in `body`. The resulting policy is not stored.
pub fn preview_template(name: &str, body: &[u8]) -> Result<AclPolicy, ApiError> {
    let unknown = || ApiError::bad_request(format!("templated policy {name:?} does not exist"));
    let template = PolicyTemplate::parse(name).ok_or_else(unknown)?;
    // A template without variables needs no body.
    let variables = if body.is_empty() { Ok(String::new()) } else { parse_body(body).and_then(decode_variables) };
    let variables =
        variables.map_err(|error| ApiError::bad_request(format!("Templated policy decoding failed: {error}")))?;
    Ok(synthetic_policy(template, &check_name(template, &variables)?))
}

/// Builds the synthetic policy that an identity or templated policy stands for.
pub(super) fn synthetic_policy(template: PolicyTemplate, name: &str) -> AclPolicy {
    let rules = template.rules(name);
    let digest: [u8; 32] = Sha256::digest(format!("{}\n{name}", template.as_str())).into();
    let id = AclId::from_bytes(std::array::from_fn(|at| digest[at]));
    AclPolicy {
        name: format!("synthetic-policy-{id}").into(),
        id,
        description: format!("synthetic policy generated from templated policy: {}", template.as_str()),
        text: write_rules(&rules),
        rules,
        datacenters: Vec::new(),
    }
}

/// Renders rules as equivalent HCL, one block or assignment per rule.
pub(super) fn write_rules(rules: &[Rule]) -> String {
    let is_intention_of = |rule: &Rule, service: &Rule| {
        rule.resource == Resource::Intention && rule.name == service.name && rule.is_prefix == service.is_prefix
    };
    let mut text = String::new();
    for rule in rules.iter().filter(|rule| rule.resource != Resource::Intention) {
        let resource = rule.resource;
        let level = rule.level.as_str();
        let kind = if rule.is_prefix { "_prefix" } else { "" };

        // Writing to a `String` cannot fail.
        let _ = if resource.has_names() {
            write!(text, "{resource}{kind} {:?} {{\n  policy = {level:?}\n", rule.name)
        } else {
            writeln!(text, "{resource} = {level:?}")
        };
        if resource == Resource::Service
            && let Some(intention) = rules.iter().find(|other| is_intention_of(other, rule))
        {
            let _ = writeln!(text, "  intentions = {:?}", intention.level.as_str());
        }

        if resource.has_names() {
            text.push_str("}\n");
        }
    }
    text
}

fn decode_variables(value: Value) -> Result<String, DecodeError> {
    let mut fields = ObjectDecoder::new(value)?;
    let name = fields.take_text(&["Name"])?;
    fields.finish(name)
}

fn check_name(template: PolicyTemplate, name: &str) -> Result<SmolStr, ApiError> {
    let refuse = |reason: &str| {
        let text = format!("validation error for templated policy {:?}: {reason}", template.as_str());
        Err(ApiError::server_error(text))
    };
    match (template.needs_name(), name.is_empty()) {
        (true, true) => refuse("the variable Name is required"),
        (false, false) => refuse("the variable Name is not supported"),
        _ => Ok(name.into()),
    }
}

fn unknown_template(name: &str) -> ApiError {
    ApiError::server_error(format!("no such ACL templated policy with Name {name:?}"))
}

/// Returns the ID that Consul assigns to the template.
fn template_id(template: PolicyTemplate) -> &'static str {
    match template {
        PolicyTemplate::Service => "00000000-0000-0000-0000-000000000003",
        PolicyTemplate::Node => "00000000-0000-0000-0000-000000000004",
        PolicyTemplate::Dns => "00000000-0000-0000-0000-000000000005",
        PolicyTemplate::NomadServer => "00000000-0000-0000-0000-000000000006",
        PolicyTemplate::ApiGateway => "00000000-0000-0000-0000-000000000008",
        PolicyTemplate::NomadClient => "00000000-0000-0000-0000-000000000009",
        // Far from the IDs that Consul may assign next.
        PolicyTemplate::Metrics => "00000000-0000-0000-0000-000000001000",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::acl::parse_rules;

    #[test]
    fn template_text_parses_to_its_rules() {
        for template in PolicyTemplate::ALL {
            let policy = synthetic_policy(template, "web");
            assert_eq!(parse_rules(&policy.text).unwrap(), policy.rules, "{}", policy.text);
            assert_ne!(policy.id, synthetic_policy(template, "api").id);
        }
    }
}
