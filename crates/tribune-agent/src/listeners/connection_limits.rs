//! Connection limits for each kind of port, as shares of the open-file limit. The remainder is reserved for the log,
//! the DNS server, health checks, outgoing connections, and the callers on the ports between nodes that have not shown
//! a certificate.

use nix::sys::resource::{Resource, getrlimit};
use tribune_net::AcceptorLimits;

/// Sixteenths of the open-file limit for HTTP API clients, across all ports. Thousands of them may hold blocking
/// queries.
pub(crate) const CLIENT_SIXTEENTHS: usize = 10;
/// Sixteenths for nodes of this datacenter.
pub(crate) const NODE_SIXTEENTHS: usize = 2;
/// Sixteenths for servers of other datacenters.
pub(crate) const WAN_SIXTEENTHS: usize = 1;
/// Sixteenths for the gossip pool's probes.
pub(crate) const GOSSIP_SIXTEENTHS: usize = 1;

/// Returns `sixteenths`/16 of the open-file limit.
pub(crate) fn open_files_share(sixteenths: usize) -> usize {
    let soft = getrlimit(Resource::RLIMIT_NOFILE).map_or(u64::MAX, |(soft, _)| soft);
    usize::try_from(soft).unwrap_or(usize::MAX) / 16 * sixteenths
}

/// Returns `limits` with the connection count capped at `sixteenths`/16 of the open-file limit.
pub(crate) fn share_open_files(limits: &AcceptorLimits, sixteenths: usize) -> AcceptorLimits {
    let share = open_files_share(sixteenths);
    AcceptorLimits { connections_max: limits.connections_max.min(share), ..limits.clone() }
}
