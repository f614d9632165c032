//! Frees a name for `tribune reset`. The command calls the servers with the host's key, so the agent need not run.
//!
//! A copy of a host's disk has the same key, and may even have the same address, so the caller may not be the only one
//! with that key. A client host therefore only becomes absent, and the original can return. A server's record is
//! deleted, because it gives access to the key of the CA, unless there is a sign of another agent.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::Context as _;
use axum::extract::Request;
use futures::future::join_all;
use http::StatusCode;
use tokio::time::timeout;
use tracing::{debug, info};
use tribune_core::acl::{EnrolledHost, HostChange, TokenSecret};
use tribune_core::{Authority, CallError, ChangeAuthor};
use tribune_gossip::MemberStatus;
use tribune_net::{ClientAddress, NodeEndpoint, TlsCredentials};
use tribune_rpc::NodeCall;

use super::host_caller::{find_host, presented_key};
use crate::config::settings::Settings;
use crate::data_dir::host_file::HostKeyFile;
use crate::identity::ca::root_survey::uncertified_client;
use crate::identity::ca::trusted_roots::TrustedRoots;
use crate::identity::credential_client::{call_as_host, request_with_token};
use crate::identity::known_servers::KnownServers;
use crate::identity::security::specific_address;
use crate::local_server::LocalServer;
use crate::rpc_message::{RpcRefusal, encode_message};

/// How long a server waits for an agent at the caller's address. A closed port fails at once.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Asks the servers to free this host's name. Succeeds also if they have no record of it.
pub(crate) async fn retire_own_host(settings: &Settings) -> anyhow::Result<()> {
    let data_dir = settings.data_dir.as_deref().context("this host has no data_dir")?;
    let host = HostKeyFile::read(data_dir)?.context("this host has no key")?;
    let tls = TlsCredentials::load(settings.tls.files.as_ref().context("this host has no ca_file")?, &host.domain)?;
    TrustedRoots::load(Some(data_dir), vec![tls.clone()])?;
    let source = specific_address(settings.network.rpc.ip());
    let client = &uncertified_client(tls, source).with_host_key(&host.key).ignoring_clock();

    let known = KnownServers::load(settings);
    let request = request_with_token(NodeCall::Retire, &TokenSecret::ANONYMOUS, Vec::new())?;
    let send = |address| {
        call_as_host(client, NodeEndpoint { address, datacenter: settings.datacenter.clone() }, request.clone())
    };
    // Each server has its own list of clones, from which it removes this host.
    let servers: BTreeSet<SocketAddr> = known.addresses().into_iter().chain(known.guesses()).collect();
    let mut failure = CallError::NotSent("no server is known".to_owned());
    for response in join_all(servers.into_iter().map(send)).await {
        match response {
            Ok(_) | Err(CallError::Denied(_)) => return Ok(()),
            // A refusal explains more than the silence of another address.
            Err(_) if matches!(failure, CallError::Refused(_)) => {}
            Err(error) => failure = error,
        }
    }
    Err(failure.into())
}

impl LocalServer {
    /// Responds to [`NodeCall::Retire`].
    pub(crate) async fn retire_caller(&self, request: Request) -> Result<Vec<u8>, RpcRefusal> {
        // A server that listens on `::` sees an IPv4 caller at a mapped address.
        let source = request.extensions().get::<ClientAddress>().map(|client| client.0.to_canonical());
        let host = find_host(&self.replica, &presented_key(&request)?).await?;
        let verdict = self.check_retirement(&host, source).await;
        // The caller erases its key whatever the response is.
        if let Some(source) = source {
            self.pool.forget_duplicate(host.node.as_str(), source);
        }
        if let Err(reason) = verdict {
            debug!(node = %host.node, ?source, %reason, "keeping the name of a host that is being reset");
            return Err((StatusCode::CONFLICT, reason));
        }

        let author = ChangeAuthor { accessor: Some(host.id.clone()), address: source, ..ChangeAuthor::default() };
        let change = if host.is_server { HostChange::Retire(host.id) } else { HostChange::Reap(vec![host.id]) };
        let retired = self.replica.propose_by(Some(author), &Authority::Unrestricted, change.into()).await;
        retired.map_err(|error| (StatusCode::SERVICE_UNAVAILABLE, error.to_string()))?;
        info!(node = %host.node, "freed the name of a host that is being reset");
        encode_message(&())
    }

    /// Fails if the name may belong to another machine than the one at `source`.
    async fn check_retirement(&self, host: &EnrolledHost, source: Option<IpAddr>) -> Result<(), String> {
        let node = &host.node;
        if self.replica.cluster().servers.iter().any(|member| member.server.name.folded() == node.folded()) {
            return Err(format!("{node} is still in the Raft configuration"));
        }
        if host.is_server && self.pool.duplicates().iter().any(|agents| agents.name == node.as_str()) {
            return Err(format!("{node} has run at two addresses"));
        }

        let member = self.pool.members().get(node.as_str()).cloned();
        if let Some(member) = member.filter(|member| member.status == MemberStatus::Alive) {
            let running = format!("{node} still seems to run at {}", member.address.ip());
            if Some(member.address.ip()) != source {
                return Err(running);
            }
            // The caller's agent has stopped, perhaps too recently for gossip, so any response is another one's.
            let response = timeout(PROBE_TIMEOUT, self.pool.request_catalog_sync(&member)).await;
            return if matches!(response, Ok(Ok(()))) { Err(running) } else { Ok(()) };
        }

        // Such a host has given up its name already. Behind NAT, it calls from another address than it has registered.
        if !host.is_server && host.absent_since.is_some() {
            return Ok(());
        }
        let state = self.replica.state();
        let registered: Option<IpAddr> = state.registered_address(&node.folded()).and_then(|text| text.parse().ok());
        match registered {
            Some(address) if Some(address) != source => Err(format!("{node} was last seen at {address}")),
            _ => Ok(()),
        }
    }
}
