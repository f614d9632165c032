//! The fields in which two versions of a node, an instance or a check's definition differ.
//!
//! Each record is taken apart without `..`, so that a new field needs a decision. Only a field that differs is
//! formatted. Everything here is visible to whoever may read the record in the catalog.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use smol_str::{SmolStr, ToSmolStr as _, format_smolstr};

use crate::check::is_maintenance_check;
use crate::duration::GoDuration;
use crate::locality::Locality;
use crate::model::{Check, CheckDefinition, MeshRole, NamedPort, Node, ServiceAddress, ServiceInstance, SmallMap};
use crate::state::LIVENESS_CHECK;

/// Maximum length of a field's value in a change, in bytes: twice that of a metadata value.
const FIELD_VALUE_BYTES_MAX: usize = 1 << 10;

/// A field with its old and its new value. An empty value means that the field was not set.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FieldChange {
    /// The name of the field, such as `weights` or `meta version`.
    pub field: SmolStr,
    /// The previous value.
    pub from: SmolStr,
    /// The new value.
    pub to: SmolStr,
}

impl FieldChange {
    /// Compares two versions of a node.
    pub(crate) fn between_nodes(old: &Node, new: &Node) -> Vec<Self> {
        let Node { name, id, address, tagged_addresses, meta, locality } = new;
        let mut fields = ChangedFields::default();
        fields.compare_texts("name", old.name.as_str(), name.as_str());
        fields.compare_texts("id", &old.id, id);
        fields.compare_texts("address", &old.address, address);
        fields.compare_maps("address", &old.tagged_addresses, tagged_addresses, ToString::to_string);
        fields.compare_maps("meta", &old.meta, meta, ToString::to_string);
        fields.compare("locality", &old.locality, locality, show_locality);
        fields.0
    }

    /// Compares two versions of an instance.
    pub(crate) fn between_instances(old: &ServiceInstance, new: &ServiceInstance) -> Vec<Self> {
        let ServiceInstance {
            id,
            name,
            tags,
            address,
            tagged_addresses,
            meta,
            port,
            socket_path,
            weights,
            enable_tag_override,
            connect_native,
            named_ports,
            mesh,
            locality,
        } = new;
        let mut fields = ChangedFields::default();
        fields.compare_texts("id", old.id.as_str(), id.as_str());
        fields.compare_texts("service", old.name.as_str(), name.as_str());
        fields.compare_texts("address", &old.address, address);
        fields.compare_texts("port", &old.port, port);
        fields.compare_texts("weight", &old.weights.passing, &weights.passing);
        fields.compare_texts("warning weight", &old.weights.warning, &weights.warning);
        fields.compare("tags", &*old.tags, &**tags, |tags| tags.join(","));
        fields.compare_maps("meta", &old.meta, meta, ToString::to_string);
        fields.compare_maps("address", &old.tagged_addresses, tagged_addresses, show_address);
        fields.compare("ports", &*old.named_ports, &**named_ports, show_ports);
        fields.compare_texts("socket", &old.socket_path, socket_path);
        fields.compare_texts("tag override", &old.enable_tag_override, enable_tag_override);
        fields.compare_texts("connect native", &old.connect_native, connect_native);
        fields.compare("mesh", &old.mesh, mesh, show_mesh_role);
        fields.compare("locality", &old.locality, locality, show_locality);
        fields.0
    }

    /// Compares the definitions of two versions of a check, but not their results.
    pub(crate) fn between_checks(old: &Check, new: &Check) -> Vec<Self> {
        let Check { id, name, status, notes, output: _, service_id: _, kind, definition, interval, timeout } = new;
        let mut fields = ChangedFields::default();
        fields.compare_texts("name", &old.name, name);
        fields.compare_texts("type", &old.kind, kind);
        fields.compare_texts("interval", &old.interval, interval);
        fields.compare_texts("timeout", &old.timeout, timeout);
        if old.notes != *notes {
            // The notes of these checks explain their status.
            let is_result =
                id.as_str() == LIVENESS_CHECK || (is_maintenance_check(id.as_str()) && old.status != *status);
            if !is_result {
                fields.add("notes", &old.notes, notes);
            }
        }
        if old.definition != *definition {
            fields.compare_probes(old, new);
        }

        for change in &mut fields.0 {
            change.field = format_smolstr!("check {id} {}", change.field);
        }
        fields.0
    }
}

#[derive(Default)]
struct ChangedFields(Vec<FieldChange>);

impl ChangedFields {
    fn add(&mut self, field: &str, from: &str, to: &str) {
        let change = FieldChange { field: shorten(field), from: shorten(from), to: shorten(to) };
        self.0.push(change);
    }

    fn compare<T: PartialEq + ?Sized>(&mut self, field: &str, old: &T, new: &T, show: impl Fn(&T) -> String) {
        if old != new {
            self.add(field, &show(old), &show(new));
        }
    }

    fn compare_texts<T: PartialEq + Display + ?Sized>(&mut self, field: &str, old: &T, new: &T) {
        if old != new {
            self.add(field, &old.to_smolstr(), &new.to_smolstr());
        }
    }

    fn compare_maps<V: PartialEq>(
        &mut self,
        field: &str,
        old: &SmallMap<V>,
        new: &SmallMap<V>,
        show: fn(&V) -> String,
    ) {
        if old == new {
            return;
        }
        let removed = old.iter().filter(|(key, _)| new.get(key).is_none());
        for (key, _) in removed.chain(new.iter()) {
            if old.get(key) != new.get(key) {
                let [from, to] = [old, new].map(|map| map.get(key).map(show).unwrap_or_default());
                self.add(&format_smolstr!("{field} {key}"), &from, &to);
            }
        }
    }

    /// Compares the probe settings. Of the parts that only a writer of the node may see, it says only that they differ.
    fn compare_probes(&mut self, old: &Check, new: &Check) {
        let [from, to] = [old, new].map(public_probe_settings);
        for field in from.keys().chain(to.keys()).collect::<BTreeSet<_>>() {
            let [from, to] = [&from, &to].map(|settings| settings.get(field).map(show_setting).unwrap_or_default());
            // The check itself repeats the interval and the timeout.
            if !self.0.iter().any(|known| known.field == *field) {
                self.compare_texts(field, &from, &to);
            }
        }

        let [from, to] = [old, new].map(|check| check.definition.as_deref().cloned().unwrap_or_default());
        for (field, differs) in [
            ("http", from.http != to.http),
            ("header", from.header != to.header),
            ("body", from.body != to.body),
            ("script_args", from.script_args != to.script_args),
        ] {
            if differs {
                self.add(field, "(hidden)", "(hidden)");
            }
        }
    }
}

fn shorten(text: &str) -> SmolStr {
    if text.len() <= FIELD_VALUE_BYTES_MAX {
        return text.into();
    }
    format_smolstr!("{}…", &text[..text.floor_char_boundary(FIELD_VALUE_BYTES_MAX)])
}

fn public_probe_settings(check: &Check) -> BTreeMap<String, Value> {
    let definition: CheckDefinition = check.without_secrets().definition.as_deref().cloned().unwrap_or_default();
    // A struct of strings and numbers is always an object.
    serde_json::to_value(definition).and_then(serde_json::from_value).unwrap_or_default()
}

fn show_setting(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        Value::Object(_) => GoDuration::text_of(Duration::deserialize(value).ok()).into(),
        Value::Bool(_) | Value::Number(_) | Value::Array(_) => value.to_string(),
    }
}

fn show_address(ServiceAddress { address, port }: &ServiceAddress) -> String {
    format!("{address}:{port}")
}

fn show_ports(ports: &[NamedPort]) -> String {
    let show = |NamedPort { name, port, is_default }: &NamedPort| {
        format!("{name}={port}{}", if *is_default { " (default)" } else { "" })
    };
    ports.iter().map(show).collect::<Vec<_>>().join(",")
}

fn show_mesh_role(role: &Option<Arc<MeshRole>>) -> String {
    let Some(MeshRole { kind, destination, proxy, is_sidecar }) = role.as_deref() else { return String::new() };
    format!("{kind} {destination} {}{proxy}", if *is_sidecar { "(sidecar) " } else { "" })
}

fn show_locality(locality: &Option<Arc<Locality>>) -> String {
    let Some(Locality { region, zone }) = locality.as_deref() else { return String::new() };
    format!("{region}/{zone}")
}
