//! The flags of the keys that hold Nacos configurations, and the rule that keeps them.
//!
//! A write replaces a key's flags, and most tools send 0. For a configuration, that would discard its type and its
//! attributes, so such a write inherits the flags instead. This happens before the command is proposed, so that servers
//! of all versions apply it alike. Of two concurrent writes, the later one sets the flags that it has seen.

use crate::authority::Authority;
use crate::command::Command;
use crate::kv::{KvChange, KvKey, KvPut};
use crate::state::State;
use crate::txn::TxnOp;

/// The first part of a configuration's key, `nacos/NAMESPACE/GROUP/DATA_ID`.
pub const KEY_ROOT: &str = "nacos";
/// The bits that hold the type.
pub const TYPE_MASK: u64 = 7;
/// Set if a second key has further attributes.
pub const HAS_ATTRIBUTES: u64 = 1 << 8;
/// Set if the data key in the attributes belongs to this content.
pub const IS_ENCRYPTED: u64 = 1 << 9;

/// Returns the flags, or 0 if another application has set them and they mean something else.
pub fn own_flags(flags: u64) -> u64 {
    if flags & !(TYPE_MASK | HAS_ATTRIBUTES | IS_ENCRYPTED) == 0 { flags } else { 0 }
}

/// Returns the writes of a command that replace a configuration and have no flags.
pub fn writes_without_flags(command: &mut Command) -> Vec<&mut KvPut> {
    let mut changes = Vec::new();
    if let Command::Kv(change) = command {
        changes.push(&mut **change);
    } else if let Command::Transaction(transaction) = command {
        for operation in &mut transaction.0 {
            if let TxnOp::Kv(change) = operation {
                changes.push(change);
            }
        }
    }

    // The stored flags no longer apply to a key that the same transaction has deleted, or has given other flags.
    let mut replaced: Vec<&KvChange> = Vec::new();
    let mut writes = Vec::new();
    for change in changes {
        let inherits = matches!(&*change, KvChange::Put(put) if put.flags == 0 && is_configuration(&put.key));
        if !inherits {
            replaced.push(change);
        } else if let KvChange::Put(put) = change
            && !replaced.iter().any(|earlier| affects(earlier, &put.key))
        {
            writes.push(put);
        }
    }
    writes
}

/// Gives a write the flags that its key has in `state`.
pub fn inherit_flags(put: &mut KvPut, state: &State) {
    let Some(stored) = state.view(&Authority::Unrestricted).kv_entry(&put.key) else { return };
    put.flags = own_flags(stored.value.flags);
    // Clients would try to decrypt the new content with the data key of the old one.
    if put.value != stored.value.value {
        put.flags &= !IS_ENCRYPTED;
    }
}

fn is_configuration(key: &KvKey) -> bool {
    let mut parts = key.as_str().split('/');
    parts.next() == Some(KEY_ROOT) && parts.count() == 3
}

fn affects(change: &KvChange, key: &KvKey) -> bool {
    match change {
        KvChange::Put(put) => put.key == *key,
        KvChange::Delete { key: deleted, .. } => deleted == key,
        KvChange::DeleteTree(prefix) => key.as_str().starts_with(prefix.as_str()),
    }
}
