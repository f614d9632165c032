//! The claims of a login and the grants derived from them.

use std::collections::BTreeMap;

use smol_str::SmolStr;

use super::grants::Grants;
use super::object::AclId;
use crate::filter::{FilterField, FilterFieldType, FilterValue, Filterable};

/// The claims of a verified credential, keyed by the auth method's mapped names.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LoginClaims {
    /// Single-valued claims.
    pub values: BTreeMap<SmolStr, String>,
    /// List-valued claims.
    pub lists: BTreeMap<SmolStr, Vec<SmolStr>>,
    /// The identity of a Kubernetes login.
    pub service_account: Option<ServiceAccountClaims>,
}

/// A Kubernetes service account.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ServiceAccountClaims {
    /// Its namespace.
    pub namespace: String,
    /// Its name, or the service name in its annotation.
    pub name: String,
    /// Its name, regardless of the annotation.
    pub object_name: String,
    /// Its UID.
    pub uid: String,
    /// The node of the pod to which the token is bound, or empty.
    pub node_name: String,
}

impl LoginClaims {
    /// Returns the value of a variable in a bind name, such as `value.user` or `serviceaccount.name`.
    pub fn variable(&self, name: &str) -> Option<&str> {
        match name.split_once('.')? {
            ("value", name) => self.values.get(name).map(String::as_str),
            ("serviceaccount", field) => self.service_account.as_ref()?.field(field),
            _ => None,
        }
    }
}

impl ServiceAccountClaims {
    /// Returns the field with this name.
    pub fn field(&self, name: &str) -> Option<&str> {
        match name {
            "namespace" => Some(&self.namespace),
            "name" => Some(&self.name),
            "object_name" => Some(&self.object_name),
            "uid" => Some(&self.uid),
            "node_name" => Some(&self.node_name),
            _ => None,
        }
    }
}

impl Filterable for ServiceAccountClaims {
    const FIELDS: &'static [FilterField] = &[FilterField {
        name: "serviceaccount",
        field_type: FilterFieldType::Object(&[
            FilterField { name: "namespace", field_type: FilterFieldType::Text },
            FilterField { name: "name", field_type: FilterFieldType::Text },
            FilterField { name: "object_name", field_type: FilterFieldType::Text },
            FilterField { name: "uid", field_type: FilterFieldType::Text },
            FilterField { name: "node_name", field_type: FilterFieldType::Text },
        ]),
    }];

    fn any_value(&self, path: &[SmolStr], probe: &mut dyn FnMut(FilterValue<'_>) -> bool) -> bool {
        probe(path.get(1).and_then(|name| self.field(name)).map_or(FilterValue::Missing, FilterValue::Text))
    }
}

/// The grants of a token created by a login.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LoginGrants {
    /// Role IDs.
    pub roles: Vec<AclId>,
    /// Direct grants, in addition to the roles.
    pub grants: Grants,
}

impl LoginGrants {
    /// Returns whether there are no roles and no grants.
    pub fn is_empty(&self) -> bool {
        self.roles.is_empty() && self.grants.is_empty()
    }
}

impl Filterable for LoginClaims {
    const FIELDS: &'static [FilterField] = &[
        FilterField { name: "value", field_type: FilterFieldType::Map },
        FilterField { name: "list", field_type: FilterFieldType::ListMap },
    ];

    fn any_value(&self, path: &[SmolStr], probe: &mut dyn FnMut(FilterValue<'_>) -> bool) -> bool {
        let Some((field, rest)) = path.split_first() else { return false };
        probe(match (field.as_str(), rest.first()) {
            ("value", None) => FilterValue::Keys(&self.values),
            ("value", Some(name)) => self.values.get(name).map_or(FilterValue::Missing, |text| FilterValue::Text(text)),
            ("list", None) => FilterValue::Keys(&self.lists),
            ("list", Some(name)) => self.lists.get(name).map_or(FilterValue::Missing, |list| FilterValue::List(list)),
            _ => FilterValue::Missing,
        })
    }
}
