//! Warns when a command has written the name of a datacenter that does not exist.
//!
//! The write stands, because the datacenter may join later. `tribune status` repeats the warning until then.

use std::collections::BTreeSet;

use serde::Serialize;
use serde_json::Value;
use tribune_api::federation::describe_unknown_datacenter;
use tribune_client::catalog;
use tribune_core::federation::matches_pattern;

use super::connection::ConnectionArguments;
use super::directory::object::OPAQUE_FIELDS;

/// The fields of the API's objects whose values are names of datacenters.
const NAME_FIELDS: [&str; 5] = ["Datacenter", "Datacenters", "From", "Peer", "To"];

/// Warns about each unknown datacenter that an object of the API names.
pub(super) fn warn_about_names_in(connection: &ConnectionArguments, object: &impl Serialize) {
    let object = serde_json::to_value(object).unwrap_or_default();
    warn_about_names(connection, datacenter_names_in(&object));
}

/// Warns about each name or pattern that matches no datacenter.
pub(super) fn warn_about_names<'a>(connection: &ConnectionArguments, names: impl IntoIterator<Item = &'a str>) {
    let names: Vec<&str> = names.into_iter().filter(|name| !name.is_empty()).collect();
    if names.is_empty() {
        return;
    }
    let known = match connection.query("cannot check the names of datacenters", catalog::datacenters()) {
        Ok(known) => known,
        Err(error) => {
            eprintln!("warning: {error}");
            return;
        }
    };
    for name in names {
        if !known.iter().any(|datacenter| matches_pattern(name, datacenter)) {
            let sentence = describe_unknown_datacenter(name, known.iter().map(String::as_str));
            eprintln!("warning: {sentence} The name has no effect until such a datacenter joins.");
        }
    }
}

/// Returns the names and patterns of datacenters anywhere in an object, whose fields may be in any case.
pub(super) fn datacenter_names_in(object: &Value) -> BTreeSet<&str> {
    let mut names = BTreeSet::new();
    for element in object.as_array().into_iter().flatten() {
        names.extend(datacenter_names_in(element));
    }
    for (field, value) in object.as_object().into_iter().flatten() {
        let is_field = |name: &&str| name.eq_ignore_ascii_case(&field.replace('_', ""));
        if NAME_FIELDS.iter().any(is_field) {
            names.extend(value.as_str());
            names.extend(value.as_array().into_iter().flatten().filter_map(Value::as_str));
        } else if !OPAQUE_FIELDS.iter().any(is_field) {
            names.extend(datacenter_names_in(value));
        }
    }
    names
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn names_are_found_at_any_depth_but_not_in_metadata() {
        let object = json!({
            "Datacenters": ["a", "b"],
            "members": [{"peer": "c"}],
            "NodeIdentities": [{"NodeName": "n", "Datacenter": "d"}],
            "Meta": {"datacenter": "no"},
        });
        assert_eq!(datacenter_names_in(&object), ["a", "b", "c", "d"].into());
    }
}
