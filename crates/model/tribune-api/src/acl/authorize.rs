//! Request and response bodies for batched authorization checks.

use serde::Serialize;
use tribune_core::Authority;
use tribune_core::acl::{Access, Permission, Resource};

use crate::decode::{DecodeError, DecodeReason, ObjectDecoder, parse_body};
use crate::error::ApiError;

/// Maximum number of checks per request.
const AUTHORIZATIONS_MAX: usize = 64;

/// The access level required to delete all keys under a prefix.
const WRITE_BELOW: &str = "write-prefix";

/// A single authorization check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AuthorizationRequest {
    resource: Resource,
    segment: String,
    /// The access level as spelled in the request.
    access_text: String,
    /// `None` stands for `write-prefix`.
    access: Option<Access>,
}

/// An authorization check and its result.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct AuthorizedJson<'a> {
    resource: &'static str,
    #[serde(skip_serializing_if = "str::is_empty")]
    segment: &'a str,
    access: &'a str,
    allow: bool,
}

/// Decodes the authorization checks in a request body.
pub fn decode_authorizations(body: &[u8]) -> Result<Vec<AuthorizationRequest>, ApiError> {
    let read = || -> Result<Vec<(String, String, String)>, DecodeError> {
        // The decoder reads lists only from object fields.
        let list = serde_json::Map::from_iter([("list".to_owned(), parse_body(body)?)]);
        ObjectDecoder::new(list.into())?.take_list(&["list"], |value| {
            let mut fields = ObjectDecoder::new(value)?;
            let texts = AuthorizationRequest::take_texts(&mut fields)?;
            fields.finish(texts)
        })
    };

    let requested = read().map_err(|error| match error.reason {
        DecodeReason::WrongType { found, .. } if error.path == "list" => {
            ApiError::bad_request(format!("Failed to decode request body: json: cannot unmarshal {found} into a list"))
        }
        _ => ApiError::bad_request(format!("Failed to decode request body: {error}")),
    })?;
    if requested.len() > AUTHORIZATIONS_MAX {
        let text = format!("Refusing to process more than {AUTHORIZATIONS_MAX} authorizations at once");
        return Err(ApiError::bad_request(text));
    }

    requested
        .into_iter()
        .map(|(resource, segment, access)| AuthorizationRequest::parse(&resource, segment, access))
        .collect()
}

impl AuthorizationRequest {
    /// Takes the raw resource, segment and access fields.
    pub(super) fn take_texts(fields: &mut ObjectDecoder) -> Result<(String, String, String), DecodeError> {
        fields.refuse_enterprise()?;
        Ok((fields.take_text(&["Resource"])?, fields.take_text(&["Segment"])?, fields.take_text(&["Access"])?))
    }

    /// Returns the requested permission, or `None` for `write-prefix`.
    pub(super) fn to_permission(&self) -> Option<Permission> {
        Some(Permission::new(self.resource, self.name(), self.access?))
    }

    /// Parses a check from its raw fields.
    pub(super) fn parse(resource: &str, segment: String, access_text: String) -> Result<Self, ApiError> {
        let invalid = || ApiError::bad_request(format!("Invalid ACL resource requested: {resource:?}"));
        let resource = Resource::parse(resource).ok_or_else(invalid)?;
        let access = match access_text.to_ascii_lowercase().as_str() {
            "read" => Some(Access::Read),
            "write" => Some(Access::Write),
            "list" if resource == Resource::Key => Some(Access::List),
            WRITE_BELOW if resource == Resource::Key => None,
            _ => {
                let text = format!("Invalid access level for {resource} resource: {access_text}");
                return Err(ApiError::bad_request(text));
            }
        };
        Ok(Self { resource, segment, access_text, access })
    }

    /// Returns the name to authorize against. The segment is ignored for resources without names.
    fn name(&self) -> &str {
        if self.resource.has_names() { &self.segment } else { "" }
    }

    fn is_allowed_to(&self, caller: &Authority) -> bool {
        match self.access {
            Some(access) => caller.allows(self.resource, self.name(), access),
            None => caller.may_write_below(&self.segment),
        }
    }
}

impl<'a> AuthorizedJson<'a> {
    /// Evaluates the check for `caller`.
    pub fn new(requested: &'a AuthorizationRequest, caller: &Authority) -> Self {
        Self {
            resource: requested.resource.as_str(),
            segment: &requested.segment,
            access: &requested.access_text,
            allow: requested.is_allowed_to(caller),
        }
    }
}
