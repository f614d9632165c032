//! Chooses and checks the address that a host advertises when it is set up.

use std::net::IpAddr;

use anyhow::ensure;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tribune_api::invitation::InvitationCode;
use tribune_core::acl::InvitedRole;

use crate::host_port::resolve_host;
use crate::identity::hosts::port_check::{PORT_TIMEOUT, is_own_address, own_addresses};

/// Rejects a foreign address. This is for commands in which no server can try it.
pub(super) fn require_own_address(address: IpAddr) -> anyhow::Result<()> {
    ensure!(
        is_own_address(address),
        "{address} is not an address of this host, which has {:?}: correct -advertise. If NAT forwards that address to \
         this host, add -no-verify",
        own_addresses()
    );
    Ok(())
}

/// Returns the address from which this host reaches a server of an invitation, if that is one to advertise.
pub(super) async fn address_toward(code: &InvitationCode) -> Option<IpAddr> {
    let mut attempts = FuturesUnordered::new();
    for name in &code.addresses {
        for server in resolve_host(name, 0).await.unwrap_or_default() {
            attempts.push(timeout(PORT_TIMEOUT, TcpStream::connect(server)));
        }
    }
    while let Some(attempt) = attempts.next().await {
        let Ok(Ok(stream)) = attempt else { continue };
        let address = stream.local_addr().ok()?.ip();
        // A site may reach its primary over the internet, where its own hosts should not look for it.
        let is_site = matches!(code.role, InvitedRole::Datacenter { .. });
        let is_private = matches!(address, IpAddr::V4(ip) if ip.is_private());
        return (is_private || !is_site).then_some(address);
    }
    None
}

/// Returns a generated configuration with another `advertise_addr`.
pub(super) fn with_address(generated: &str, address: &str) -> String {
    let kept: Vec<_> = generated.lines().filter(|line| !line.starts_with("advertise_addr ")).collect();
    format!("{}\n\nadvertise_addr = {address:?}\n", kept.join("\n").trim_end())
}
