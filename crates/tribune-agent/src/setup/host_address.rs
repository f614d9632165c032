//! Chooses and checks the address that a host advertises when it is set up.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::ensure;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};
use tracing::debug;
use tribune_api::invitation::InvitationCode;
use tribune_core::Timestamp;
use tribune_core::acl::{EnrollmentRefusal, InvitedRole};

use super::HostSetup;
use crate::config::settings::HostAddresses;
use crate::host_port::resolve_host;
use crate::identity::hosts::port_check::{PORT_TIMEOUT, is_own_address, own_addresses};
use crate::identity::hosts::redemption::RedemptionError;

/// Interval between attempts to reach the servers while this host waits for DHCP or a VPN.
const ROUTE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How long to wait for the detection of duplicate IPv6 addresses, which takes up to two seconds by default.
const DUPLICATE_DETECTION_WAIT: Duration = Duration::from_secs(10);

impl HostSetup {
    /// Returns the address to write: the user's, or else the one from which this host reaches the servers.
    pub(super) async fn choose_address(&self, code: &InvitationCode) -> anyhow::Result<Option<String>> {
        let network = self.current_settings()?.network;
        let is_configured = self.advertise.is_some() || !network.is_advertise_detected;
        if is_configured || !(self.verifies || self.is_unattended) {
            return Ok(self.advertise.clone());
        }
        let prefers_ipv6 = network.advertise.is_ipv6();
        let source = if self.is_unattended {
            Some(Box::pin(wait_for_route(code, prefers_ipv6, self.patience)).await?)
        } else {
            Box::pin(address_toward(code, prefers_ipv6)).await
        };
        let Some(source) = source else { return Ok(None) };

        // The interfaces may have changed meanwhile.
        let network = self.current_settings()?.network;
        // A site may reach its primary over the internet, where its own hosts should not look for it. With only IPv6,
        // it has no private address to prefer.
        let suits_site = match source {
            IpAddr::V4(ip) => ip.is_private(),
            IpAddr::V6(_) => network.awaited_address.is_some(),
        };
        if matches!(code.role, InvitedRole::Datacenter { .. }) && !suits_site {
            return Ok(None);
        }
        let version = if source.is_ipv4() { "ipv4" } else { "ipv6" };
        let key = self.sources.read().peek::<String>(&format!("advertise_addr_{version}"));
        let is_configured = key.is_some_and(|text| !text.is_empty());
        let named = if is_configured { network.tagged_addresses.get(&format!("lan_{version}")) } else { None };
        let address: IpAddr = named.and_then(|text| text.parse().ok()).unwrap_or(source);
        // The default is not written, so that it follows the host if its address changes. A loopback address may only
        // stand for the lack of a default.
        Ok((address != network.advertise || address.is_loopback()).then(|| address.to_string()))
    }
}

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

/// Repeats [`address_toward`] for `patience`. The default address may be on another network than a late VPN.
async fn wait_for_route(
    code: &InvitationCode,
    prefers_ipv6: bool,
    patience: Duration,
) -> Result<IpAddr, RedemptionError> {
    let deadline = Instant::now() + patience;
    loop {
        if let Some(address) = address_toward(code, prefers_ipv6).await {
            return Ok(address);
        }
        let now: Timestamp = tribune_clock::now().into();
        if now >= code.expires {
            return Err(RedemptionError::Refused(EnrollmentRefusal::Expired));
        }
        if Instant::now() >= deadline {
            return Err(RedemptionError::Unreachable {
                reason: format!("cannot connect to {}", code.addresses.join(", ")),
                advice: "Check this host's network and the firewalls, and start the agent again",
                may_have_arrived: false,
            });
        }
        sleep(ROUTE_POLL_INTERVAL).await;
    }
}

/// Returns the stable address from which this host reaches a server of an invitation.
async fn address_toward(code: &InvitationCode, prefers_ipv6: bool) -> Option<IpAddr> {
    let mut servers = Vec::new();
    for name in &code.addresses {
        servers.extend(resolve_host(name, 0).await.unwrap_or_default());
    }
    // A name may have addresses of both IP versions. If the faster one won, a host could lose its A records by chance.
    for is_ipv6 in [prefers_ipv6, !prefers_ipv6] {
        let mut attempts = FuturesUnordered::new();
        for server in &servers {
            if server.is_ipv6() == is_ipv6 {
                attempts.push(timeout(PORT_TIMEOUT, TcpStream::connect(*server)));
            }
        }
        while let Some(attempt) = attempts.next().await {
            let Ok(Ok(stream)) = attempt else { continue };
            return wait_for_stable_address(stream.local_addr().ok()?.ip()).await;
        }
    }
    None
}

/// An interface has no stable IPv6 address while any of them is checked for duplicates, as just after a boot.
async fn wait_for_stable_address(source: IpAddr) -> Option<IpAddr> {
    let deadline = Instant::now() + DUPLICATE_DETECTION_WAIT;
    loop {
        let address = HostAddresses::read().stable_address(source);
        if address.is_some() || Instant::now() >= deadline {
            return address;
        }
        debug!(%source, "waiting for a stable address in the network of this source address");
        sleep(ROUTE_POLL_INTERVAL).await;
    }
}
