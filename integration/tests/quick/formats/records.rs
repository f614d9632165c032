//! Reads stored data that no endpoint shows in full, from the records of a snapshot archive.

use anyhow::Result;
use serde_json::{Value, json};
use tribune_core::kv_replication::KvReplicationRecord;
use tribune_core::state::SnapshotRecord;
use tribune_integration::agent::Agent;

/// All kinds in the result of [`summarize`].
pub(super) const ALL_KINDS: [&str; 6] = ["Alert", "Copy", "Grant", "Origin", "Session", "Staged"];

/// The kinds that a restore leaves unchanged. It keeps the alerts of the running datacenter, and rewinds each copy.
pub(super) const RESTORED_KINDS: [&str; 4] = ["Grant", "Origin", "Session", "Staged"];

/// Returns the summary of the state that a server has now.
pub(super) fn read(agent: &Agent) -> Result<Value> {
    summarize(&agent.get("/v1/snapshot")?.body)
}

/// Returns an object with the list of the records of each kind.
pub(super) fn summarize(archive: &[u8]) -> Result<Value> {
    let mut summary = Value::from_iter(ALL_KINDS.map(|kind| (kind, json!([]))));
    for record in tribune_snapshot::read_archive(archive)?.records {
        let (kind, description) = match record {
            SnapshotRecord::Alert(key, alert) => ("Alert", json!({"key": key, "alert": alert})),
            SnapshotRecord::Session(session) => ("Session", json!(session.value)),
            SnapshotRecord::KvReplication(record) => describe_replication(*record),
            _ => continue,
        };
        summary[kind].as_array_mut().unwrap().push(description);
    }
    Ok(summary)
}

fn describe_replication(record: KvReplicationRecord) -> (&'static str, Value) {
    match record {
        KvReplicationRecord::Origin(origin) => ("Origin", json!(origin)),
        KvReplicationRecord::Grant(grant) => ("Grant", json!(grant)),
        KvReplicationRecord::Copy(copy) => ("Copy", json!(copy)),
        KvReplicationRecord::Staged(key, change) => {
            // Only values that fill a page are ever staged, so they are too large to list.
            let change = change.map(|copied| json!({"bytes": copied.value.as_bytes().len(), "flags": copied.flags}));
            ("Staged", json!({"key": key, "change": change}))
        }
    }
}
