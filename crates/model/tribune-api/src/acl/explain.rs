//! Bodies that explain an ACL decision and preview the effect of a policy change.

use serde::Serialize;
use tribune_core::acl::{AclId, DefaultPolicy, Permission};
use tribune_core::state::{AccessExplanation, ChangedAccess, GrantSource, GrantedRules, RightsChange, RuleRemedy};

use super::authorize::AuthorizationRequest;
use super::{AclExplanation, AclLink, AclRuleChange, AclRuleSource};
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

impl AclExplanation {
    /// Builds the response. `default` applies if no rule matches.
    pub fn new(explained: &AccessExplanation<'_>, default: DefaultPolicy) -> Self {
        let (replace, add) = match &explained.remedy {
            RuleRemedy::Add(rule) => (None, rule),
            RuleRemedy::Replace(old, new) => (Some(old.to_string()), new),
        };
        Self {
            allowed: explained.is_allowed,
            rule: explained.rule.as_ref().map(ToString::to_string).unwrap_or_default(),
            default_policy: default.as_str().to_owned(),
            granted_by: explained.sources.iter().map(AclRuleSource::new).collect(),
            change: AclRuleChange { replace, add: add.to_string() },
        }
    }
}

impl AclRuleSource {
    pub(super) fn new(granted: &GrantedRules<'_>) -> Self {
        let (policy, templated_policy, name) = match granted.source {
            GrantSource::Policy(policy) => (Some(AclLink::new(&policy.id, &policy.name)), None, ""),
            GrantSource::Template(template, name) => (None, Some(template.as_str().to_owned()), name),
        };
        Self {
            role: granted.role.map(|role| AclLink::new(&role.id, &role.name)),
            policy,
            templated_policy,
            name: name.to_owned(),
        }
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
    if resource.has_names() {
        format!("{resource}:{} on \"{name}{rest}\"", access.as_str())
    } else {
        format!("{resource}:{}", access.as_str())
    }
}
