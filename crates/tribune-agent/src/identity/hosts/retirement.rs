//! Ends an enrollment for `tribune reset`. The command calls a server with the host's key, so the agent need not run.

use anyhow::Context as _;
use axum::extract::Request;
use http::StatusCode;
use tracing::info;
use tribune_core::Authority;
use tribune_core::acl::{HostChange, TokenSecret};
use tribune_gossip::MemberStatus;
use tribune_net::{ClientAddress, NodeEndpoint, TlsCredentials};
use tribune_rpc::NodeCall;

use super::host_caller::{find_host, presented_key};
use crate::config::settings::Settings;
use crate::data_dir::host_file::HostKeyFile;
use crate::identity::ca::root_survey::uncertified_client;
use crate::identity::ca::trusted_roots::TrustedRoots;
use crate::identity::credential_client::{call_as_host, first_success, request_with_token};
use crate::identity::known_servers::KnownServers;
use crate::local_server::LocalServer;
use crate::rpc_message::{RpcRefusal, encode_message};

/// Asks the servers to delete this host's record. Succeeds also if they have none.
pub(crate) async fn retire_own_host(settings: &Settings) -> anyhow::Result<()> {
    let data_dir = settings.data_dir.as_deref().context("this host has no data_dir")?;
    let host = HostKeyFile::read(data_dir)?.context("this host has no key")?;
    let tls = TlsCredentials::load(settings.tls.files.as_ref().context("this host has no ca_file")?, &host.domain)?;
    TrustedRoots::load(Some(data_dir), vec![tls.clone()])?;
    let client = &uncertified_client(tls, None).with_host_key(&host.key).ignoring_clock();

    let known = KnownServers::load(settings);
    let request = request_with_token(NodeCall::Retire, &TokenSecret::ANONYMOUS, Vec::new())?;
    let send = |address| {
        call_as_host(client, NodeEndpoint { address, datacenter: settings.datacenter.clone() }, request.clone())
    };
    match first_success([known.addresses(), known.guesses()].concat(), send).await {
        Err(error) if !error.is_denied() => Err(error.into()),
        _ => Ok(()),
    }
}

impl LocalServer {
    /// Responds to [`NodeCall::Retire`].
    pub(crate) async fn retire_caller(&self, request: Request) -> Result<Vec<u8>, RpcRefusal> {
        let source = request.extensions().get::<ClientAddress>().map(|client| client.0);
        let host = find_host(&self.replica, &presented_key(&request)?).await?;
        if self.replica.cluster().servers.iter().any(|member| member.server.name.folded() == host.node.folded()) {
            return Err((StatusCode::CONFLICT, format!("{} is still in the Raft configuration", host.node)));
        }
        // A virtual machine that was cloned from a host has its key, and is reset before it joins.
        let member = self.pool.members().get(host.node.as_str()).cloned();
        let running_at = member.filter(|member| member.status == MemberStatus::Alive).map(|member| member.address.ip());
        if let Some(address) = running_at.filter(|address| host.absent_since.is_none() && Some(*address) != source) {
            return Err((StatusCode::CONFLICT, format!("{} still seems to run at {address}", host.node)));
        }

        let retired = self.replica.propose(&Authority::Unrestricted, HostChange::Retire(host.id).into()).await;
        retired.map_err(|error| (StatusCode::SERVICE_UNAVAILABLE, error.to_string()))?;
        info!(node = %host.node, "ended the enrollment of a host that is being reset");
        encode_message(&())
    }
}
