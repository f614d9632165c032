//! Converts a command that the state machine rejected into Consul's error response.

use tribune_core::{CommandRefusal, KvRefusal};

use crate::error::ApiError;

impl From<CommandRefusal> for ApiError {
    /// Maps a command that the state rejected. Consul raises these errors on its servers, hence 500.
    fn from(refusal: CommandRefusal) -> Self {
        Self::server_error(match refusal {
            // Clients retry a 500, which cannot help here.
            CommandRefusal::Kv { key, why: why @ KvRefusal::Replicated { .. } } => {
                return Self::bad_request(crate::txn::refused_key_text(key.as_str(), &why));
            }
            CommandRefusal::KvReplication(refusal) => return Self::bad_request(refusal.to_string()),
            CommandRefusal::Kv { key, why } => crate::txn::refused_key_text(key.as_str(), &why),
            CommandRefusal::Session(refusal) => crate::convert::refused_session(&refusal),
            CommandRefusal::Transaction(errors) => return crate::txn::refused_transaction(&errors),
            CommandRefusal::NodeNameTaken { name, holder, holder_address, id } => format!(
                "failed inserting node: Error while renaming Node ID: \"{id}\": Node name {name} is reserved by \
                 node {holder} with name {name} ({holder_address})"
            ),
            CommandRefusal::Query(refusal) => refusal.to_string(),
            CommandRefusal::Acl(refusal) => return crate::acl::refused_change(&refusal),
            CommandRefusal::Config(refusal) => return Self::bad_request(refusal.to_string()),
            CommandRefusal::AutopilotMoved => "the autopilot configuration has changed since it was read".to_owned(),
            CommandRefusal::MissingInstance { node, instance } => format!(
                "failed inserting check: Missing service registration on node \"{node}\": it has no service \
                 instance \"{instance}\""
            ),
        })
    }
}
