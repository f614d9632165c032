//! Bodies that explain an ACL decision and preview the effect of a policy change.

use serde::Serialize;
use tribune_core::acl::{AclId, DefaultPolicy, Permission};
use tribune_core::state::{AccessExplanation, ChangedAccess, GrantSource, GrantedRules, RightsChange, RuleRemedy};

use super::authorize::AuthorizationRequest;
use super::grants::AclLinkJson;
use crate::decode::{DecodeError, ObjectDecoder, parse_body};
use crate::error::ApiError;

/// A request to explain an ACL decision.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExplainRequest {
    /// The token to evaluate; defaults to the caller's.
    pub accessor: Option<AclId>,
    /// The permission to explain.
    pub permission: Permission,
}

/// JSON representation of an explanation.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct ExplanationJson<'a> {
    allowed: bool,
    /// Empty if the default policy decided.
    rule: String,
    default_policy: &'static str,
    granted_by: Vec<RuleSourceJson<'a>>,
    change: RemedyJson,
}

/// The role, policy or template through which a token has a rule.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct RuleSourceJson<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    role: Option<AclLinkJson<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    policy: Option<AclLinkJson<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    templated_policy: Option<&'static str>,
    #[serde(skip_serializing_if = "str::is_empty")]
    name: &'a str,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct RemedyJson {
    #[serde(skip_serializing_if = "Option::is_none")]
    replace: Option<String>,
    add: String,
}

/// The permissions that one token would gain and lose through a policy change.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct RightsChangeJson<'a> {
    #[serde(rename = "AccessorID")]
    accessor: &'a str,
    description: &'a str,
    gained: Vec<String>,
    lost: Vec<String>,
}

impl ExplainRequest {
    /// Decodes a request body.
    pub fn decode(body: &[u8]) -> Result<Self, ApiError> {
        let decode = || -> Result<_, DecodeError> {
            let mut fields = ObjectDecoder::new(parse_body(body)?)?;
            let accessor = fields.take_text(&["AccessorID", "Accessor"])?;
            let permission = AuthorizationRequest::take_texts(&mut fields)?;
            fields.finish((accessor, permission))
        };
        let (accessor, (resource, segment, access)) =
            decode().map_err(|error| ApiError::bad_request(format!("Failed to decode request body: {error}")))?;
        let permission = AuthorizationRequest::parse(&resource, segment, access)?;
        let below =
            || ApiError::bad_request("write-prefix cannot be explained: request write access to a single name instead");
        Ok(Self {
            accessor: if accessor.is_empty() { None } else { Some(super::parse_acl_id(&accessor)?) },
            permission: permission.to_permission().ok_or_else(below)?,
        })
    }
}

impl<'a> ExplanationJson<'a> {
    /// Builds the response. `default` applies if no rule matches.
    pub fn new(explained: &'a AccessExplanation<'a>, default: DefaultPolicy) -> Self {
        let (replace, add) = match &explained.remedy {
            RuleRemedy::Add(rule) => (None, rule),
            RuleRemedy::Replace(old, new) => (Some(old.to_string()), new),
        };
        Self {
            allowed: explained.is_allowed,
            rule: explained.rule.as_ref().map(ToString::to_string).unwrap_or_default(),
            default_policy: if default == DefaultPolicy::Deny { "deny" } else { "allow" },
            granted_by: explained.sources.iter().map(RuleSourceJson::new).collect(),
            change: RemedyJson { replace, add: add.to_string() },
        }
    }
}

impl<'a> RuleSourceJson<'a> {
    fn new(granted: &GrantedRules<'a>) -> Self {
        let (policy, templated_policy, name) = match granted.source {
            GrantSource::Policy(policy) => (Some(AclLinkJson::new(&policy.id, &policy.name)), None, ""),
            GrantSource::Template(template, name) => (None, Some(template.as_str()), name),
        };
        Self { role: granted.role.map(|role| AclLinkJson::new(&role.id, &role.name)), policy, templated_policy, name }
    }
}

impl<'a> From<&RightsChange<'a>> for RightsChangeJson<'a> {
    fn from(change: &RightsChange<'a>) -> Self {
        let texts = |list: &[ChangedAccess]| list.iter().map(changed_text).collect();
        Self {
            accessor: change.token.accessor.as_str(),
            description: &change.token.description,
            gained: texts(&change.gained),
            lost: texts(&change.lost),
        }
    }
}

/// Formats a changed permission, such as `key:write on "a/…"`.
fn changed_text(changed: &ChangedAccess) -> String {
    let Permission { resource, name, access } = &changed.permission;
    let rest = if changed.is_prefix { "…" } else { "" };
    match resource.has_names() {
        true => format!("{resource}:{} on \"{name}{rest}\"", access.as_str()),
        false => format!("{resource}:{}", access.as_str()),
    }
}
