//! Decides whose budget a connection counts against. The budgets themselves are kept by `connection_limiter`.

use std::hash::{BuildHasher, RandomState};
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Arc, LazyLock};

use tribune_core::DatacenterName;
use tribune_core::fair_share::ShareHolder;

use crate::limits::{AcceptorLimits, MEMORY_PER_CLIENT_BYTES_MAX};
use crate::tls::identity::{PeerIdentity, PeerRole};

/// Maximum connections of an enrolled client host. It needs a few, and twice as many while it renews its certificate.
const HOST_CONNECTIONS_MAX: usize = 16;
/// Maximum connections of another datacenter, including the tunnels in both directions: several for each server.
const DATACENTER_CONNECTIONS_MAX: usize = 64;

/// Who calls a port.
#[derive(Clone)]
pub enum CallerPolicy {
    /// Clients, which need no certificate. Each address has a budget.
    Clients,
    /// The nodes of one datacenter. Each enrolled host has a budget, and other nodes have that of their address.
    Nodes {
        /// The datacenter whose certificates count.
        datacenter: DatacenterName,
        /// Whether a caller without such a certificate may only request one.
        requires_certificate: bool,
    },
    /// The servers of other datacenters. Each datacenter has a budget, whatever hosts its own CA makes up.
    Datacenters {
        /// Returns whether a datacenter gets only the memory of one host. Asked for each new connection.
        is_restricted: Arc<dyn Fn(&DatacenterName) -> bool + Send + Sync>,
    },
}

/// What one caller may hold on all of its connections together.
pub(crate) struct CallerBudget {
    pub(crate) holder: ShareHolder,
    /// The number of connections beyond which the caller loses an older one, which may be left from before a crash.
    /// `None` applies the limit for an address, which rejects the new one.
    pub(crate) connections_max: Option<usize>,
    pub(crate) memory_bytes_max: usize,
    /// Set for a server of this datacenter, which no other caller can deprive of connections or memory.
    pub(crate) is_protected: bool,
}

impl CallerPolicy {
    /// Returns the budget of a caller, or `None` if it lacks the certificate that the port requires.
    pub(crate) fn budget(
        &self,
        address: IpAddr,
        identity: Option<&PeerIdentity>,
        limits: &AcceptorLimits,
    ) -> Option<CallerBudget> {
        let mut budget = CallerBudget::of_address(address, limits.memory_per_client_bytes_max);
        match self {
            Self::Clients => {}
            Self::Nodes { datacenter, requires_certificate } => {
                let Some(peer) = identity.filter(|peer| peer.datacenter == *datacenter) else {
                    return if *requires_certificate { None } else { Some(budget) };
                };
                budget.holder = match &peer.host {
                    Some(host) => named_holder(host.as_str()),
                    None => ShareHolder::delegated(address, peer.role as u64),
                };
                if peer.role == PeerRole::Server {
                    budget.memory_bytes_max = limits.memory_bytes_max;
                    budget.is_protected = true;
                } else if peer.host.is_some() {
                    budget.connections_max = Some(HOST_CONNECTIONS_MAX);
                }
            }
            Self::Datacenters { is_restricted } => {
                let datacenter = &identity?.datacenter;
                budget.holder = named_holder(datacenter.as_str());
                budget.connections_max = Some(DATACENTER_CONNECTIONS_MAX);
                if is_restricted(datacenter) {
                    budget.memory_bytes_max = budget.memory_bytes_max.min(MEMORY_PER_CLIENT_BYTES_MAX);
                }
            }
        }
        Some(budget)
    }
}

impl CallerBudget {
    /// Returns the budget of all callers at `address` that have proven nothing.
    pub(crate) fn of_address(address: IpAddr, memory_bytes_max: usize) -> Self {
        Self { holder: ShareHolder::anonymous(address), connections_max: None, memory_bytes_max, is_protected: false }
    }
}

/// Returns the holder for a name at any address. The hash is keyed, so nobody can choose a name that collides.
fn named_holder(name: &str) -> ShareHolder {
    static HASHER: LazyLock<RandomState> = LazyLock::new(RandomState::new);
    ShareHolder::delegated(Ipv6Addr::UNSPECIFIED.into(), HASHER.hash_one(name))
}
