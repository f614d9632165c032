//! Keys and sessions in Consul's records.

use smol_str::SmolStr;
use tribune_core::duration::GoDuration;
use tribune_core::{CheckId, KvEntry, KvKey, LOCK_DELAY_MAX, NodeName, Session, SessionBehavior, SessionId};

use super::RecordError;
use super::value::{ConsulValue, RecordFields, record};

pub(super) fn read_key(fields: RecordFields<'_>) -> Result<KvEntry, RecordError> {
    let name = std::str::from_utf8(fields.bytes("Key")?).map_err(|_| RecordError::rejected("not valid UTF-8"))?;
    Ok(KvEntry {
        key: KvKey::new(name).map_err(RecordError::rejected)?,
        value: fields.bytes("Value")?.into(),
        flags: fields.number("Flags")?,
        lock_index: fields.number("LockIndex")?,
        session: SessionId::new(&fields.text("Session")?).ok(),
    })
}

pub(super) fn write_key(entry: &KvEntry) -> ConsulValue<'_> {
    record! {
        "Key": entry.key.as_str(),
        "Value": ConsulValue::Bytes(entry.value.as_bytes().into()),
        "Flags": entry.flags,
        "LockIndex": entry.lock_index,
        "Session": entry.session.as_ref().map(SessionId::as_str),
    }
}

pub(super) fn read_session(fields: RecordFields<'_>) -> Result<Session, RecordError> {
    let check_ids = |ids: Vec<SmolStr>| {
        ids.into_iter().map(CheckId::new).collect::<Result<Box<[_]>, _>>().map_err(RecordError::rejected)
    };
    let mut node_checks: Vec<SmolStr> = fields.strings("NodeChecks")?;
    for legacy in fields.strings("Checks")? {
        if !node_checks.contains(&legacy) {
            node_checks.push(legacy);
        }
    }

    let service_checks: Vec<SmolStr> = fields.each("ServiceChecks", |check| check.string("ID"))?;
    let ttl = fields.parsed("TTL", |text| if text.is_empty() { Ok(GoDuration(0)) } else { text.parse() })?;
    Ok(Session {
        id: fields.parsed("ID", SessionId::new)?,
        name: fields.string("Name")?,
        node: fields.parsed("Node", |name| NodeName::new(name))?,
        lock_delay: fields.duration("LockDelay")?.min(LOCK_DELAY_MAX),
        behavior: if fields.text("Behavior")? == "delete" { SessionBehavior::Delete } else { SessionBehavior::Release },
        ttl: ttl.to_positive_duration(),
        ttl_text: fields.string("TTL")?,
        node_checks: Some(check_ids(node_checks)?),
        service_checks: Some(check_ids(service_checks)?).filter(|ids| !ids.is_empty()),
        is_remote: false,
    })
}

pub(super) fn write_session(session: &Session) -> ConsulValue<'_> {
    let service_checks = session.service_checks.iter().flatten().map(|id| record! {"ID": id.as_str()});
    record! {
        "ID": session.id.as_str(),
        "Name": &session.name,
        "Node": session.node.as_str(),
        "LockDelay": session.lock_delay,
        "Behavior": if session.behavior == SessionBehavior::Delete { "delete" } else { "release" },
        "TTL": &session.ttl_text,
        "NodeChecks": ConsulValue::from_list(session.node_checks.iter().flatten().map(CheckId::as_str)),
        "ServiceChecks": ConsulValue::from_list(service_checks),
    }
}
