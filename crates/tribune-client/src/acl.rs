//! Access control: `/v1/acl/…`.
//!
//! Tokens, policies, roles, auth methods and binding rules are [`AclEntry`]s: all are read, listed, written and removed
//! in the same way. What only one kind can do stands with it.

mod admission;
mod auth_method;
mod binding_rule;
mod explanation;
mod grants;
mod login;
mod policy;
mod refusals;
mod role;
mod templated_policy;
mod token;

use http::Method;
use serde::Serialize;
use serde::de::DeserializeOwned;

pub use admission::{AdmissionBody, admissions};
pub use auth_method::AuthMethodEntry;
pub use binding_rule::{BindingRuleEntry, binding_rules_of};
pub use explanation::{AclExplanation, AclQuestion, AclRuleChange, AclRuleSource};
pub use grants::{
    AclLink, GrantsEntry, NodeIdentityBody, ServiceIdentityBody, TemplatedPolicyEntry, TemplatedPolicyVariables,
};
pub use login::LoginRequest;
pub use policy::PolicyEntry;
pub use refusals::{RefusalBody, RefusalsBody, refusals};
pub use role::RoleEntry;
pub use templated_policy::{PolicyTemplateBody, templated_policies, templated_policy};
pub use token::{ExpandedTokenEntry, TokenEntry, expanded_token, own_token};

use crate::api_query::ApiQuery;
use crate::client::Client;
use crate::error::Error;
use crate::request::ApiRequest;

/// An object of access control, as clients read and write it, and in the order in which Consul's Go client shows it.
pub trait AclEntry: Serialize + DeserializeOwned {
    /// What stands before the key of one object in a path.
    const PATH: &'static str;
    /// The path of the list of all.
    const LIST_PATH: &'static str;

    /// What the object is found by and what never changes: its id, a token's accessor, an auth method's name.
    fn key(&self) -> &str;
}

/// The object with this key.
pub fn read<T: AclEntry>(key: &str) -> ApiQuery<T> {
    ApiQuery::new(ApiRequest::get(&["acl", T::PATH, key]))
}

/// The policy or role of this name.
pub fn read_by_name<T: AclEntry>(name: &str) -> ApiQuery<T> {
    ApiQuery::new(ApiRequest::get(&["acl", T::PATH, "name", name]))
}

/// All objects of a kind. What is long or secret may be left out of a list.
pub fn list<T: AclEntry>() -> ApiQuery<Vec<T>> {
    ApiQuery::new(ApiRequest::get(&["acl", T::LIST_PATH]))
}

impl Client {
    /// Writes a new object and returns what became of it: with its id, and links with their names.
    pub async fn create_acl_object<T: AclEntry>(&self, object: &T, datacenter: Option<&str>) -> Result<T, Error> {
        let request = ApiRequest::put(&["acl", T::PATH]).with_json(object)?;
        self.send_change_and_decode(&request.in_datacenter(datacenter)).await
    }

    /// Writes over the object that has the same key. What is not in `object` is gone afterwards.
    pub async fn update_acl_object<T: AclEntry>(&self, object: &T, datacenter: Option<&str>) -> Result<T, Error> {
        let request = ApiRequest::put(&["acl", T::PATH, object.key()]).with_json(object)?;
        self.send_change_and_decode(&request.in_datacenter(datacenter)).await
    }

    /// Removes an object. That it is not there is no error.
    pub async fn delete_acl_object<T: AclEntry>(&self, key: &str, datacenter: Option<&str>) -> Result<(), Error> {
        let request = ApiRequest::new(Method::DELETE, &["acl", T::PATH, key]);
        self.send_change(&request.in_datacenter(datacenter)).await
    }
}
