//! Takes expelled servers out of Raft. The rotation of the CA, which locks them out, is in `ca/rotation.rs`.

use tracing::info;
use tribune_core::NodeName;
use tribune_raft::{ClusterAdminError, LeaderTerm};

use crate::local_server::LocalServer;

impl LocalServer {
    /// Checks that the datacenter can do without a server, and takes the leadership from it.
    pub(crate) async fn prepare_expulsion(&self, node: &NodeName) -> Result<(), String> {
        let servers = self.replica.cluster().servers;
        let Some(member) = servers.iter().find(|member| member.server.name.folded() == node.folded()) else {
            return Ok(());
        };
        if servers.len() == 1 {
            return Err(format!("{node} is the only server: add another one first, with `tribune invite -server`"));
        }
        let prepared = self.replica.admin().prepare_removal(&member.server.id).await;
        prepared.map_err(|error| format!("{node} was not expelled, because the other servers need it: {error}"))
    }

    /// Removes the expelled servers from the Raft configuration.
    pub(crate) async fn remove_expelled_servers(&self, term: &LeaderTerm) -> Result<(), ClusterAdminError> {
        let mut expelled = self.replica.cluster().servers;
        expelled.retain(|member| self.replica.state().acl().is_expelled_server(member.server.name.as_str()));
        let admin = term.admin();
        for member in expelled {
            admin.prepare_removal(&member.server.id).await?;
            match admin.remove_server(&member.server.id).await {
                // The autopilot may have been faster.
                Ok(()) | Err(ClusterAdminError::NoSuchServer(_)) => {}
                Err(error) => return Err(error),
            }
            info!(server = %member.server.name, "removed an expelled server from the Raft configuration");
        }
        Ok(())
    }
}
