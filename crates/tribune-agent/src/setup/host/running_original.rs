//! Looks for running servers of the datacenter in a backup, before a restore replaces it. Two clusters with one CA and
//! one identity would split the hosts and the other datacenters between them.
//!
//! The restored server would displace the original wherever it reaches a host or another datacenter, so it is not
//! enough that this host cannot reach the original. The other datacenters are asked too.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::bail;
use bytes::Bytes;
use futures::future::join_all;
use http::StatusCode;
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};
use tribune_core::DatacenterName;
use tribune_core::federation::DatacenterEntry;
use tribune_core::state::AclTable;
use tribune_net::ca::{CertificateHolder, CertificateRequest};
use tribune_net::{AgentKey, NodeClient, NodeEndpoint, NodeTransport as _, RequestKind, TlsCredentials};
use tribune_rpc::NodeCall;
use tribune_rpc::forward::request::ForwardedRequest;

use crate::backup::backup_file::BackupManifest;

/// How long a server of the backup has to accept a connection before it counts as lost.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long another datacenter has to relay a ping. It gives up on silent servers by itself before that.
const RELAY_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of servers of other datacenters that are asked. One that has a link is enough.
const WITNESSES_MAX: usize = 64;
/// The lifetime of the certificate for these calls, which allows for a wrong clock on this host.
const CERTIFICATE_TTL: Duration = Duration::from_secs(24 * 3600);

/// Fails if a server of the saved datacenter is running. `directory` and `acl` are those of the backup.
pub(super) async fn require_lost_servers(
    manifest: &BackupManifest,
    directory: &[DatacenterEntry],
    acl: &AclTable,
) -> anyhow::Result<()> {
    let datacenter = &manifest.datacenter;
    let own = directory.iter().find(|entry| entry.name == *datacenter);
    let mut addresses: Vec<SocketAddr> = manifest.servers.iter().filter_map(|address| address.parse().ok()).collect();
    // Between sites, usually only the WAN port is open.
    addresses.extend(own.map(DatacenterEntry::addresses).unwrap_or_default());

    let probes = addresses.into_iter().map(|address| async move {
        matches!(timeout(PROBE_TIMEOUT, TcpStream::connect(address)).await, Ok(Ok(_))).then_some(address)
    });
    let (evidence, exception) = if let Some(address) = join_all(probes).await.into_iter().flatten().next() {
        (format!("at {address}"), "If something else has that address now")
    } else if let Some(witness) = find_witness(manifest, directory, acl).await? {
        (format!("to datacenter {witness}"), "To lock that server out and lose its newer data")
    } else {
        return Ok(());
    };
    bail!(
        "a server of {datacenter} still responds {evidence}, so nothing was changed. To test the backup, add \
         -rehearse. If that server was replaced or expelled earlier, stop it. Any other has newer data than the backup: \
         to repair {datacenter}, add hosts with `tribune join`, after `tribune operator raft recover` if its other \
         servers are lost. {exception}, add -force"
    )
}

/// Returns another datacenter that reaches the saved one, even if that accepts no connections or has new addresses.
async fn find_witness(
    manifest: &BackupManifest,
    directory: &[DatacenterEntry],
    acl: &AclTable,
) -> anyhow::Result<Option<DatacenterName>> {
    let own = &manifest.datacenter;
    let saved = directory.iter().find(|entry| entry.name == *own);
    let mut witnesses = Vec::new();
    for entry in directory.iter().filter(|entry| entry.name != *own) {
        let endpoint = |address| NodeEndpoint { address, datacenter: entry.name.clone() };
        witnesses.extend(entry.addresses().into_iter().map(endpoint));
    }
    // A spoke has links only to its hubs, and any other datacenter is most likely to have one to the primary.
    witnesses.sort_by_key(|NodeEndpoint { datacenter, .. }| {
        (saved.is_some_and(|saved| !saved.links_with(datacenter)), *datacenter != manifest.primary_datacenter)
    });
    witnesses.truncate(WITNESSES_MAX);

    // The ping is addressed to its own sender. Only a running server of that name can report this loop, and unlike a
    // link call, a ping claims nothing.
    let ping = ForwardedRequest::node_call(NodeCall::Ping, Bytes::new(), RequestKind::Read);
    let ping = &ping.with_datacenter(own).via(own).into_request()?;
    let client = &server_client(manifest, acl)?;
    let deadline = Instant::now() + RELAY_TIMEOUT;
    let calls = witnesses.into_iter().map(|witness| async move {
        let response = client.send(&witness, ping.clone(), deadline).await.ok()?;
        (response.status() == StatusCode::LOOP_DETECTED).then_some(witness.datacenter)
    });
    Ok(join_all(calls).await.into_iter().flatten().next())
}

/// Returns a client that other datacenters take for a server of the saved one.
fn server_client(manifest: &BackupManifest, acl: &AclTable) -> anyhow::Result<NodeClient> {
    let BackupManifest { datacenter, domain, ca, .. } = manifest;
    let tls = TlsCredentials::trusting(&ca.history()?.trusted_roots(), domain)?;
    let others = acl.admissions().filter(|it| it.datacenter != *datacenter && !it.authorities.is_empty());
    tls.set_federation_trust(others.map(|it| (it.datacenter.clone(), it.authorities.clone())).collect(), None);

    let key = AgentKey::generate()?;
    let request = CertificateRequest::new(CertificateHolder::Server, datacenter.clone(), domain);
    let certificate = ca.issue_for_node(&key.public_key(), &request, CERTIFICATE_TTL)?;
    tls.install_certificate(&key, ca.chain_of(certificate))?;
    Ok(NodeClient::tls(tls, true))
}
