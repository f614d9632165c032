//! How many connections each kind of port may hold: parts of the files that this process may have open. What is left is
//! for the log, the DNS server, gossip, probes and connections to other nodes.

use nix::sys::resource::{Resource, getrlimit};
use tribune_net::AcceptorLimits;

/// Of sixteen files, so many are for clients of the HTTP API, over all its ports together: thousands of them may wait
/// for changes.
pub(crate) const CLIENT_SIXTEENTHS: usize = 10;
/// The same for nodes of this datacenter.
pub(crate) const NODE_SIXTEENTHS: usize = 2;
/// The same for servers of other datacenters.
pub(crate) const WAN_SIXTEENTHS: usize = 1;

/// The limits, with no more connections than so many of sixteen files that may be open.
pub(crate) fn share_open_files(limits: &AcceptorLimits, sixteenths: usize) -> AcceptorLimits {
    let soft = getrlimit(Resource::RLIMIT_NOFILE).map_or(u64::MAX, |(soft, _)| soft);
    let share = usize::try_from(soft).unwrap_or(usize::MAX) / 16 * sixteenths;
    AcceptorLimits { connections_max: limits.connections_max.min(share), ..limits.clone() }
}
