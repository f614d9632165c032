//! Request and response bodies for policies, and their validation.

use serde::{Serialize, Serializer};
use smol_str::SmolStr;
use tribune_core::acl::{AclId, AclKey, AclObject, AclPolicy, GLOBAL_MANAGEMENT, GLOBAL_READ_ONLY};
use tribune_core::state::AclTable;
use tribune_core::{Index, Versioned};

use super::rules::{InvalidRules, parse_rules};
use super::{NAME_CHARS, content_hash, decode_acl_body};
use crate::error::ApiError;

/// Maximum length of a policy name.
const POLICY_NAME_CHARS_MAX: usize = 128;

/// Maximum size of a policy's rules, in bytes: about 25,000 rules.
pub const POLICY_RULES_BYTES_MAX: usize = 1 << 20;

/// Name prefix reserved for built-in policies.
const BUILTIN_PREFIX: &str = "builtin/";

/// Request body that creates or updates a policy.
#[derive(Debug, Clone, Default)]
pub struct PolicyBody {
    id: String,
    name: String,
    description: String,
    /// The rules as HCL or JSON text.
    pub rules: String,
    datacenters: Vec<String>,
}

/// JSON representation of a policy.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct PolicyJson<'a> {
    #[serde(rename = "ID")]
    id: &'a str,
    name: &'a str,
    description: &'a str,
    rules: &'a str,
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    datacenters: &'a [SmolStr],
    hash: String,
    create_index: u64,
    modify_index: u64,
}

/// A policy in a list, without its rules.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct PolicyListEntryJson<'a> {
    #[serde(rename = "ID")]
    id: &'a str,
    name: &'a str,
    description: &'a str,
    datacenters: Option<&'a [SmolStr]>,
    hash: String,
    create_index: u64,
    modify_index: u64,
}

/// A stored or synthetic policy in an expanded token.
#[derive(Debug)]
pub(super) struct ExpandedPolicyJson {
    policy: AclPolicy,
    created: Index,
    modified: Index,
}

impl PolicyBody {
    /// Decodes a request body. Fails with status 413 if the rules exceed [`POLICY_RULES_BYTES_MAX`].
    pub fn decode(body: &[u8]) -> Result<Self, ApiError> {
        let policy = decode_acl_body("Policy", body, |fields| {
            Ok(Self {
                id: fields.take_text(&["ID"])?,
                name: fields.take_text(&["Name"])?,
                description: fields.take_text(&["Description"])?,
                rules: fields.take_text(&["Rules"])?,
                datacenters: fields.take_texts(&["Datacenters"])?,
            })
        })?;
        let bytes = policy.rules.len();
        if bytes > POLICY_RULES_BYTES_MAX {
            let text = format!(
                "Policy rules are too large ({bytes} > {POLICY_RULES_BYTES_MAX} bytes): use prefix rules, or split \
                 them into several policies"
            );
            return Err(ApiError::new(413, text));
        }
        Ok(policy)
    }

    /// Rejects a new policy that specifies an ID.
    pub fn require_no_id(&self) -> Result<(), ApiError> {
        let refusal = || ApiError::bad_request("Cannot specify the ID when creating a new policy");
        if self.id.is_empty() { Ok(()) } else { Err(refusal()) }
    }

    /// Rejects an update whose ID differs from the one in the path.
    pub fn require_id(&self, of_path: &str) -> Result<(), ApiError> {
        let refusal = || ApiError::bad_request("Policy ID in URL and payload do not match");
        if self.id.is_empty() || self.id.eq_ignore_ascii_case(of_path) { Ok(()) } else { Err(refusal()) }
    }

    /// Validates the body and builds a new policy.
    pub fn into_new(self, id: AclId, acl: &AclTable) -> Result<AclPolicy, ApiError> {
        check_name(&self.name)?;
        if acl.policy_named(&self.name).is_some() {
            return Err(invalid(&format!("A Policy with Name {:?} already exists", self.name)));
        }
        self.into_policy(id)
    }

    /// Returns the updated policy for the ID in the path.
    pub fn into_changed(self, id: &str, acl: &AclTable) -> Result<AclPolicy, ApiError> {
        let id_text = id;
        let id = AclId::new(id).map_err(|_| ApiError::server_error("Policy ID invalid UUID"))?;
        let missing = || ApiError::server_error(format!("cannot find policy {id_text}"));
        let old = acl.policy(&id).ok_or_else(missing)?;
        if self.name != old.name {
            check_name(&self.name)?;
        }

        if is_builtin(&id) {
            let refuse = |subject: &str| {
                let text = format!("Changing the {subject} the builtin {} policy is not permitted", old.name);
                Err(ApiError::server_error(text))
            };
            if self.rules != old.text {
                return refuse("Rules for");
            }
            if !self.datacenters.is_empty() {
                return refuse("Datacenters of");
            }
        }

        if acl.policy_named(&self.name).is_some_and(|holder| holder.id != id) {
            return Err(invalid(&format!("A policy with name {:?} already exists", self.name)));
        }
        self.into_policy(id)
    }

    fn into_policy(self, id: AclId) -> Result<AclPolicy, ApiError> {
        let rules = parse_rules(&self.rules)?;
        let datacenters = self.datacenters.iter().map(SmolStr::from).collect();
        Ok(AclPolicy {
            id,
            name: self.name.into(),
            description: self.description,
            text: self.rules,
            rules,
            datacenters,
        })
    }
}

impl From<InvalidRules> for ApiError {
    fn from(error: InvalidRules) -> Self {
        Self::server_error(error.to_string())
    }
}

/// Rejects the deletion of a built-in policy.
pub fn refuse_policy_delete(policy: &AclPolicy) -> Result<(), ApiError> {
    if !is_builtin(&policy.id) {
        return Ok(());
    }
    let text = format!("Delete operation not permitted on the builtin {} policy", policy.name);
    Err(ApiError::server_error(text))
}

fn is_builtin(id: &AclId) -> bool {
    [GLOBAL_MANAGEMENT, GLOBAL_READ_ONLY].contains(id)
}

fn check_name(name: &str) -> Result<(), ApiError> {
    if name.is_empty() {
        return Err(invalid("no Name is set"));
    }
    let is_word =
        |part: &str| !part.is_empty() && part.chars().all(|c| c.is_ascii_alphanumeric() || c == '-' || c == '_');
    let is_valid = match name.split_once('/') {
        Some((prefix, rest)) => is_word(prefix) && is_word(rest) && !name.starts_with(BUILTIN_PREFIX),
        None => is_word(name),
    };
    if is_valid && name.len() <= POLICY_NAME_CHARS_MAX {
        return Ok(());
    }
    Err(invalid(&format!("invalid Name. {NAME_CHARS}")))
}

fn invalid(reason: &str) -> ApiError {
    ApiError::server_error(format!("Invalid Policy: {reason}"))
}

impl<'a> PolicyJson<'a> {
    /// Returns `None` if the object is not a policy.
    pub fn from_stored(stored: &'a Versioned<AclObject>) -> Option<Self> {
        match &stored.value {
            AclObject::Policy(policy) => Some(Self::new(policy, stored.created, stored.modified)),
            _ => None,
        }
    }

    /// Represents a synthetic policy, which is not stored.
    pub fn from_synthetic(policy: &'a AclPolicy) -> Self {
        Self::new(policy, Index(0), Index(0))
    }

    fn new(policy: &'a AclPolicy, created: Index, modified: Index) -> Self {
        Self {
            id: policy.id.as_str(),
            name: &policy.name,
            description: &policy.description,
            rules: &policy.text,
            datacenters: &policy.datacenters,
            hash: hash_of(policy),
            create_index: created.0,
            modify_index: modified.0,
        }
    }
}

impl ExpandedPolicyJson {
    pub(super) fn from_stored(policy: &AclPolicy, acl: &AclTable) -> Self {
        let stored = acl.object(&AclKey::Policy(policy.id.clone()));
        let (created, modified) = stored.map(|stored| (stored.created, stored.modified)).unwrap_or_default();
        Self { policy: policy.clone(), created, modified }
    }

    pub(super) fn from_synthetic(policy: AclPolicy) -> Self {
        Self { policy, created: Index(0), modified: Index(0) }
    }

    pub(super) fn id(&self) -> &AclId {
        &self.policy.id
    }
}

impl Serialize for ExpandedPolicyJson {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        PolicyJson::new(&self.policy, self.created, self.modified).serialize(serializer)
    }
}

impl<'a> PolicyListEntryJson<'a> {
    /// Returns `None` if the object is not a policy.
    pub fn from_stored(stored: &'a Versioned<AclObject>) -> Option<Self> {
        let AclObject::Policy(policy) = &stored.value else { return None };
        Some(Self {
            id: policy.id.as_str(),
            name: &policy.name,
            description: &policy.description,
            datacenters: Some(policy.datacenters.as_slice()).filter(|datacenters| !datacenters.is_empty()),
            hash: hash_of(policy),
            create_index: stored.created.0,
            modify_index: stored.modified.0,
        })
    }

    /// Returns the name, which is the sort key of lists.
    pub fn name(&self) -> &'a str {
        self.name
    }
}

fn hash_of(policy: &AclPolicy) -> String {
    content_hash(&(&policy.name, &policy.description, &policy.text, &policy.datacenters))
}
