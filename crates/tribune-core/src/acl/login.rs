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
