//! ACL endpoints: `/v1/acl/…`.
//!
//! Tokens, policies, roles, auth methods and binding rules implement [`AclEntry`] and share the same read, list, write
//! and delete operations. Operations specific to one kind are in its module.

mod auth_method;
mod binding_rule;
mod explanation;
mod login;
mod policy;
mod refusals;
mod role;
mod sign_in;
mod templated_policy;
mod token;
mod usage;

use http::Method;
use serde::Serialize;
use serde::de::DeserializeOwned;
pub use tribune_api::acl::{
    AclExplainRequest, AclExplanation, AclLink, AclRuleChange, AclRuleSource, AuthMethodEntry, BindingRuleEntry,
    ExpandedTokenEntry, GrantsEntry, NodeIdentityBody, PolicyEntry, PolicyTemplateBody, RoleEntry, ServiceIdentityBody,
    TemplatedPolicyEntry, TemplatedPolicyVariables, TokenEntry,
};
pub use tribune_api::acl::{
    AuthUrlRequest, DevicePoll, DevicePollRequest, DeviceSignIn, DeviceSignInRequest, OidcCallbackRequest,
    SignInMethod, SignInMethods,
};
pub use tribune_api::acl::{BindingHolderBody, HolderBody, HoldersBody};

pub use binding_rule::binding_rules_of;
pub use explanation::AccessCheck;
pub use login::LoginRequest;
pub use refusals::{RefusalBody, RefusalsBody, refusals};
pub use templated_policy::{templated_policies, templated_policy};
pub use token::{expanded_token, own_token};
pub use usage::{
    CredentialBody, CredentialsBody, LastUse, OriginBody, PersonBody, TokenDependent, TokenUsageBody, credentials,
    token_usage,
};

use crate::api_query::ApiQuery;
use crate::client::Client;
use crate::error::Error;
use crate::request::ApiRequest;

/// An ACL object as clients read and write it.
pub trait AclEntry: Serialize + DeserializeOwned {
    /// Path segment that precedes the key of a single object.
    const PATH: &'static str;
    /// Path segment of the list endpoint.
    const LIST_PATH: &'static str;

    /// Returns the object's immutable key: its ID, a token's accessor ID, or an auth method's name.
    fn key(&self) -> &str;
}

/// Reads an object by key.
pub fn read<T: AclEntry>(key: &str) -> ApiQuery<T> {
    ApiQuery::new(ApiRequest::get(&["acl", T::PATH, key]))
}

/// Reads a policy or role by name.
pub fn read_by_name<T: AclEntry>(name: &str) -> ApiQuery<T> {
    ApiQuery::new(ApiRequest::get(&["acl", T::PATH, "name", name]))
}

/// Lists all objects of a kind. Long or secret fields may be omitted.
pub fn list<T: AclEntry>() -> ApiQuery<Vec<T>> {
    ApiQuery::new(ApiRequest::get(&["acl", T::LIST_PATH]))
}

impl Client {
    /// Creates an object and returns it as stored, with its ID and the names of its links filled in.
    pub async fn create_acl_object<T: AclEntry>(&self, object: &T, datacenter: Option<&str>) -> Result<T, Error> {
        let request = ApiRequest::put(&["acl", T::PATH]).with_json(object)?;
        self.send_change_and_decode(&request.in_datacenter(datacenter)).await
    }

    /// Replaces the object that has the same key. Fields missing from `object` are cleared.
    pub async fn update_acl_object<T: AclEntry>(&self, object: &T, datacenter: Option<&str>) -> Result<T, Error> {
        let request = ApiRequest::put(&["acl", T::PATH, object.key()]).with_json(object)?;
        self.send_change_and_decode(&request.in_datacenter(datacenter)).await
    }

    /// Deletes an object. Succeeds if it does not exist.
    pub async fn delete_acl_object<T: AclEntry>(&self, key: &str, datacenter: Option<&str>) -> Result<(), Error> {
        let request = ApiRequest::new(Method::DELETE, &["acl", T::PATH, key]);
        self.send_change(&request.in_datacenter(datacenter)).await
    }
}
