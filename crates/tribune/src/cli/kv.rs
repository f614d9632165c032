//! `tribune kv`: reads, writes and deletes keys, exports and imports them as JSON, and restores and replicates them.

mod delete;
mod export;
mod get;
mod import;
mod put;
mod replication;
mod restore;

use anyhow::anyhow;

use super::output::CommandResult;

/// Reads, writes and deletes keys.
#[derive(Debug, clap::Subcommand)]
pub(super) enum KvCommand {
    Delete(delete::KvDeleteArguments),
    Export(export::KvExportArguments),
    Get(get::KvGetArguments),
    Import(import::KvImportArguments),
    Put(put::KvPutArguments),
    #[command(subcommand)]
    Replication(replication::KvReplicationCommand),
    Restore(restore::KvRestoreArguments),
}

pub(super) fn run(command: &KvCommand) -> CommandResult {
    match command {
        KvCommand::Delete(arguments) => delete::run(arguments),
        KvCommand::Export(arguments) => export::run(arguments),
        KvCommand::Get(arguments) => get::run(arguments),
        KvCommand::Import(arguments) => import::run(arguments),
        KvCommand::Put(arguments) => put::run(arguments),
        KvCommand::Replication(command) => replication::run(command),
        KvCommand::Restore(arguments) => restore::run(arguments),
    }
}

/// Strips a leading slash, which users often type but which is not part of the key.
fn strip_leading_slash(key: &str) -> &str {
    key.strip_prefix('/').unwrap_or(key)
}

/// Validates that `-cas` and `-modify-index` are used together, and returns the index.
fn check_cas_index(cas: bool, modify_index: u64) -> anyhow::Result<Option<u64>> {
    match (cas, modify_index) {
        (true, 0) => Err(anyhow!("Must specify -modify-index with -cas!")),
        (true, index) => Ok(Some(index)),
        (false, 0) => Ok(None),
        (false, _) => Err(anyhow!("Cannot specify -modify-index without -cas!")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modify_index_and_cas_require_each_other() {
        assert_eq!(check_cas_index(true, 3).unwrap(), Some(3));
        assert_eq!(check_cas_index(false, 0).unwrap(), None);
        assert!(check_cas_index(true, 0).is_err() && check_cas_index(false, 3).is_err());
        assert_eq!(strip_leading_slash("/a/b"), "a/b");
    }
}
