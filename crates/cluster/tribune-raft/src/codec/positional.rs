//! Positional encoding of nodes, instances and checks, as field lists without names. Logs and snapshots contain
//! millions of them, and the names accounted for half of their size.
//!
//! Decoding needs no special code: serde accepts a list for any struct, so every version reads both forms. However, a
//! list longer than its struct is rejected, whereas an unknown name is skipped, so these lists must never change. Add a
//! new field at the end of its struct with a default, and write values that use it with field names.

use serde::{Serialize, Serializer};
use tribune_core::state::SnapshotRecord;
use tribune_core::{Check, Command, Node, Registration, ServiceInstance, ServiceWeights, Versioned};

/// Serializes without field names where possible. Deserializes as a `T`.
pub(crate) struct Positional<'a, T>(pub(crate) &'a T);

/// The command and record variants that contain positional lists, under their original names.
#[derive(Serialize)]
enum Variant<'a> {
    Register(Positional<'a, Registration>),
    Node(Positional<'a, Versioned<Node>>),
    Instance(Positional<'a, Versioned<ServiceInstance>>),
    Check(Positional<'a, Versioned<Check>>),
}

impl Serialize for Positional<'_, Command> {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        match self.0 {
            Command::Register(registration) => Variant::Register(Positional(registration)).serialize(out),
            other => other.serialize(out),
        }
    }
}

impl Serialize for Positional<'_, SnapshotRecord> {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        match self.0 {
            SnapshotRecord::Node(node) => Variant::Node(Positional(node)).serialize(out),
            SnapshotRecord::Instance(instance) => Variant::Instance(Positional(instance)).serialize(out),
            SnapshotRecord::Check(check) => Variant::Check(Positional(check)).serialize(out),
            other => other.serialize(out),
        }
    }
}

impl<'a, T> Serialize for Positional<'a, Versioned<T>>
where
    Positional<'a, T>: Serialize,
{
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        let Versioned { value, created, modified } = self.0;
        (Positional(value), created, modified).serialize(out)
    }
}

impl Serialize for Positional<'_, Registration> {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        let Registration { node, skip_node_update, service, checks } = self.0;
        (Positional(node), skip_node_update, service.as_ref().map(Positional), Positional(checks)).serialize(out)
    }
}

impl Serialize for Positional<'_, Node> {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        let Node { name, id, address, tagged_addresses, meta, locality } = self.0;
        if locality.is_some() {
            return self.0.serialize(out);
        }
        (name, id, address, tagged_addresses, meta).serialize(out)
    }
}

impl Serialize for Positional<'_, ServiceInstance> {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        let ServiceInstance {
            id,
            name,
            tags,
            address,
            tagged_addresses,
            meta,
            port,
            socket_path,
            weights: ServiceWeights { passing, warning },
            enable_tag_override: tag_override,
            connect_native: native,
            named_ports,
            mesh,
            locality,
        } = self.0;

        if !named_ports.is_empty() || mesh.is_some() || locality.is_some() {
            return self.0.serialize(out);
        }
        let weights = (passing, warning);
        (id, name, tags, address, tagged_addresses, meta, port, socket_path, weights, tag_override, native)
            .serialize(out)
    }
}

impl Serialize for Positional<'_, Check> {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        let Check { id, name, status, notes, output, service_id, kind, definition, interval, timeout } = self.0;
        (id, name, status, notes, output, service_id, kind, definition, interval, timeout).serialize(out)
    }
}

impl Serialize for Positional<'_, Vec<Check>> {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        out.collect_seq(self.0.iter().map(Positional))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::{Value, json};
    use tribune_core::locality::Locality;
    use tribune_core::{CheckDefinition, Index, MeshRole, NamedPort, State};

    use super::*;
    use crate::codec::{decode, encode};

    /// No two fields of a kind are equal, so that none can be taken for another.
    fn registration() -> Registration {
        let named = json!({
            "node": {"name": "n", "id": "i", "address": "a", "tagged_addresses": [["wan", "w"]], "meta": [["k", "v"]]},
            "skip_node_update": true,
            "service": {
                "id": "web-1", "name": "web", "tags": ["t"], "address": "b", "tagged_addresses": [], "meta": [["l", "u"]],
                "port": 80, "socket_path": "/s", "weights": {"passing": 3, "warning": 2}, "enable_tag_override": true,
                "connect_native": false,
            },
            "checks": [{
                "id": "c", "name": "C", "status": "Warning", "notes": "N", "output": "O", "service_id": "web-1",
                "kind": "http", "definition": null, "interval": "9s", "timeout": "1s",
            }],
        });
        serde_json::from_value(named).unwrap()
    }

    /// Logs and snapshots hold this, so it must not change.
    #[test]
    fn positional_encoding_is_stable() {
        let node = json!(["n", "i", "a", [["wan", "w"]], [["k", "v"]]]);
        let instance = json!(["web-1", "web", ["t"], "b", [], [["l", "u"]], 80, "/s", [3, 2], true, false]);
        let check = json!(["c", "C", "Warning", "N", "O", "web-1", "http", null, "9s", "1s"]);
        let written = encode(&Positional(&Command::from(registration()))).unwrap();
        assert_eq!(decode::<Value>(&written).unwrap(), json!({"Register": [node, true, instance, [check]]}));

        let stored = Versioned { value: registration().node, created: Index(4), modified: Index(7) };
        let record = SnapshotRecord::Node(stored.into());
        let written = encode(&Positional(&record)).unwrap();
        assert_eq!(decode::<Value>(&written).unwrap(), json!({"Node": [node, 4, 7]}));
        assert_eq!(decode(&written), Ok(record));
    }

    #[test]
    fn commands_and_records_round_trip_with_extra_fields() {
        let changes: [fn(&mut ServiceInstance, &mut Check); 5] = [
            |_, _| (),
            |service, _| service.locality = Locality::from_parts("", "z").map(Arc::new),
            |service, _| service.mesh = Some(Arc::new(MeshRole { is_sidecar: true, ..MeshRole::default() })),
            |service, _| service.named_ports = [NamedPort { name: "http".into(), port: 80, is_default: true }].into(),
            |_, check| check.definition = Some(Arc::new(CheckDefinition { tcp: "h:1".into(), ..Default::default() })),
        ];

        for change in changes {
            let mut registration = registration();
            change(registration.service.as_mut().unwrap(), &mut registration.checks[0]);
            registration.node.locality = registration.service.as_ref().unwrap().locality.clone();
            let command = Command::from(registration);
            let mut state = State::default();
            state.apply(Index(1), &command);
            assert_eq!(state.record_count(), 2);
            assert_eq!(decode(&encode(&Positional(&command)).unwrap()), Ok(command));
            for record in state.records() {
                assert_eq!(decode(&encode(&Positional(&record)).unwrap()), Ok(record));
            }
        }
    }
}
