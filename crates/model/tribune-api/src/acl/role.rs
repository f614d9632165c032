//! Request and response bodies for roles, and their validation.

use serde::Serialize;
use tribune_core::Versioned;
use tribune_core::acl::{AclId, AclObject, AclRole};
use tribune_core::state::AclTable;

use super::grants::{GrantOwner, GrantsBody, IdentitiesJson};
use super::{AclLink, NAME_CHARS, content_hash, decode_acl_body};
use crate::error::ApiError;

/// Maximum length of a role name.
const ROLE_NAME_CHARS_MAX: usize = 256;

/// Request body that creates or updates a role.
#[derive(Debug, Clone, Default)]
pub struct RoleBody {
    id: String,
    name: String,
    description: String,
    grants: GrantsBody,
}

/// JSON representation of a role.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct RoleJson<'a> {
    #[serde(rename = "ID")]
    id: &'a str,
    name: &'a str,
    description: &'a str,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    policies: Vec<AclLink>,
    #[serde(flatten)]
    identities: IdentitiesJson<'a>,
    hash: String,
    create_index: u64,
    modify_index: u64,
}

impl RoleBody {
    /// Decodes a request body.
    pub fn decode(body: &[u8]) -> Result<Self, ApiError> {
        decode_acl_body("Role", body, |fields| {
            Ok(Self {
                id: fields.take_text(&["ID"])?,
                name: fields.take_text(&["Name"])?,
                description: fields.take_text(&["Description"])?,
                grants: GrantsBody::take(fields)?,
            })
        })
    }

    /// Rejects a body whose ID differs from the one in the path. A new role has no ID yet.
    pub fn require_id(&self, of_path: &str) -> Result<(), ApiError> {
        let refusal = || ApiError::bad_request("Role ID in URL and payload do not match");
        if self.id.is_empty() || self.id.eq_ignore_ascii_case(of_path) { Ok(()) } else { Err(refusal()) }
    }

    /// Validates the body and builds a new role.
    pub fn into_new(self, id: AclId, acl: &AclTable) -> Result<AclRole, ApiError> {
        self.into_role(id, acl)
    }

    /// Returns the updated role for the ID in the path.
    pub fn into_changed(self, id: &str, acl: &AclTable) -> Result<AclRole, ApiError> {
        let id_text = id;
        let id = AclId::new(id).map_err(|_| ApiError::server_error("Role ID invalid UUID"))?;
        if acl.role(&id).is_none() {
            return Err(ApiError::server_error(format!("cannot find role {id_text}")));
        }
        self.into_role(id, acl)
    }

    fn into_role(self, id: AclId, acl: &AclTable) -> Result<AclRole, ApiError> {
        let is_name_char = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
        if self.name.is_empty() {
            return Err(invalid("no Name is set"));
        }
        if self.name.len() > ROLE_NAME_CHARS_MAX || !self.name.chars().all(is_name_char) {
            return Err(invalid(&format!("invalid Name. {NAME_CHARS}")));
        }
        if acl.role_named(&self.name).is_some_and(|holder| holder.id != id) {
            return Err(invalid(&format!("A Role with Name {:?} already exists", self.name)));
        }
        let grants = self.grants.resolve(acl, GrantOwner::Role)?;
        Ok(AclRole { id, name: self.name.into(), description: self.description, grants })
    }
}

fn invalid(reason: &str) -> ApiError {
    ApiError::server_error(format!("Invalid Role: {reason}"))
}

impl<'a> RoleJson<'a> {
    /// Returns `None` if the object is not a role.
    pub fn from_stored(stored: &'a Versioned<AclObject>, acl: &'a AclTable) -> Option<Self> {
        let AclObject::Role(role) = &stored.value else { return None };
        Some(Self {
            id: role.id.as_str(),
            name: &role.name,
            description: &role.description,
            policies: AclLink::to_policies(&role.grants.policies, acl),
            identities: IdentitiesJson::new(&role.grants),
            hash: content_hash(&(&role.name, &role.description, &role.grants)),
            create_index: stored.created.0,
            modify_index: stored.modified.0,
        })
    }

    /// Returns whether the role is linked to this policy.
    pub fn has_policy(&self, id: &str) -> bool {
        self.policies.iter().any(|policy| policy.id == id)
    }

    /// Returns the name, which is the sort key of lists.
    pub fn name(&self) -> &'a str {
        self.name
    }
}
