//! Reports the records of Consul's service mesh and cluster peering. None of them is imported, so one that cannot be
//! decoded is reported without its name instead of failing the import.

use serde_json::Value;
use tribune_api::conversion_report::ConversionOutcome::Skipped;
use tribune_api::conversion_report::{ConversionReport, NO_MESH, NO_PEERING, PEERINGS, UNUSED};

use super::msgpack;
use super::value::ConsulValue;

/// The kinds of records that Consul's servers write even if nobody uses the mesh.
pub(super) const CA_RECORDS: &str = "Connect CA records";
pub(super) const VIRTUAL_IPS: &str = "Virtual IPs";

/// The kind of the intentions. An application can ask for their verdict without a proxy, so they are always a loss.
pub(super) const INTENTIONS: &str = "Intentions";

const CONFIG_ENTRIES: &str = "Configuration entries";

pub(super) fn note_config_entry(report: &mut ConversionReport, record: &ConsulValue<'_>) {
    let (kind, entry) = read_config_entry(record).unwrap_or_default();
    let name = text_of(&entry["Name"]);
    match text_of(&kind) {
        "exported-services" => {
            for service in items_of(&entry["Services"]) {
                for consumer in items_of(&service["Consumers"]) {
                    let consumer = ["Peer", "SamenessGroup"].map(|field| text_of(&consumer[field])).concat();
                    let export = format!("{} to {consumer}", text_of(&service["Name"]));
                    report.note("Exported services", Skipped, NO_PEERING, &export);
                }
            }
        }
        "sameness-group" => report.note("Sameness groups", Skipped, NO_PEERING, name),
        "service-intentions" => report.note(INTENTIONS, Skipped, NO_MESH, name),
        "" => report.note(CONFIG_ENTRIES, Skipped, "their kind is unknown", ""),
        kind => report.note(CONFIG_ENTRIES, Skipped, NO_MESH, format!("{kind} {name}").trim_end()),
    }
}

pub(super) fn note_peering(report: &mut ConversionReport, record: &ConsulValue<'_>) {
    report.note(PEERINGS, Skipped, NO_PEERING, read_peer_name(record).unwrap_or_default());
}

/// Keeps records from counting as losses if no instance is part of the mesh, or if there is no peer.
pub(super) fn mark_unused(report: &mut ConversionReport, has_mesh: bool) {
    let has_peers = report.has_peerings();
    report.rows.retain(|row| has_mesh || ![CA_RECORDS, VIRTUAL_IPS].contains(&row.kind.as_str()));
    for row in &mut report.rows {
        let is_used = match row.reason.as_str() {
            NO_MESH => has_mesh || row.kind == INTENTIONS,
            NO_PEERING => has_peers,
            _ => true,
        };
        if !is_used {
            row.reason = UNUSED.to_owned();
        }
    }
}

/// Returns the kind and the fields of an entry. Its record is a string of two encoded values.
fn read_config_entry(record: &ConsulValue<'_>) -> Option<(Value, Value)> {
    let ConsulValue::Bytes(bytes) = record else { return None };
    let (kind, length) = msgpack::decode(bytes).ok()?;
    let (request, _) = msgpack::decode(&bytes[length..]).ok()?;
    let entry = request.fields("the request").ok()?.get("Entry").to_json();
    Some((kind.to_json(), entry))
}

/// Returns the name in a peering: a Protocol Buffers message that starts with two short strings, the ID and the name.
fn read_peer_name<'a>(record: &'a ConsulValue<'_>) -> Option<&'a str> {
    let ConsulValue::Bytes(bytes) = record else { return None };
    let [0x0a, id_length, rest @ ..] = &bytes[..] else { return None };
    let [0x12, length, rest @ ..] = rest.get(usize::from(*id_length)..)? else { return None };
    std::str::from_utf8(rest.get(..usize::from(*length))?).ok()
}

fn text_of(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn items_of(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}
