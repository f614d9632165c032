//! Allocation of a unique address and free ports for each node.

use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::sync::{Mutex, PoisonError};

use anyhow::{Result, bail};
use serde_json::{Value, json};

use crate::reservation::ReservedNumbers;

/// Ports below the ephemeral range, so that no outgoing connection takes one between allocation and use.
const PORTS: std::ops::Range<u32> = 10_240..32_768;
/// Loopback addresses for hosts start at 127.64.0.0, away from those that developers and other tests use.
const LOOPBACK_ADDRESSES: std::ops::Range<u32> = 0x7f40_0000..0x7f80_0000;

/// An address and the command that runs a program there.
#[derive(Debug, Clone)]
pub struct Host {
    /// The address that all of the node's listeners bind to.
    pub address: Ipv4Addr,
    /// A command prefix that runs a program on this host. Empty for the local machine.
    pub wrapper: Vec<String>,
}

/// The ports of one agent, which stay the same across restarts.
#[derive(Debug, Clone, Copy)]
pub struct Ports {
    /// HTTP API.
    pub http: u16,
    /// DNS, UDP and TCP.
    pub dns: u16,
    /// Requests between agents of one datacenter.
    pub server: u16,
    /// LAN gossip.
    pub serf_lan: u16,
    /// Traffic between datacenters. Closed unless the node is federated.
    pub serf_wan: u16,
}

impl Host {
    /// Returns 127.0.0.1, which is shared with all other processes.
    pub fn local() -> Self {
        Self { address: Ipv4Addr::LOCALHOST, wrapper: Vec::new() }
    }

    /// Returns a loopback address that no other host of any running test has. Only Linux has such addresses.
    pub fn loopback() -> Self {
        static RESERVED: Mutex<ReservedNumbers<'_>> = Mutex::new(ReservedNumbers::new("addresses", LOOPBACK_ADDRESSES));
        let mut reserved = RESERVED.lock().unwrap_or_else(PoisonError::into_inner);
        let address = loop {
            let address = reserved.take().expect("failed to reserve a loopback address");
            // Avoid 0 and 255 in the last byte, which look like network and broadcast addresses.
            if (1..=254).contains(&(address & 0xff)) {
                break address;
            }
        };
        Self { address: Ipv4Addr::from(address), wrapper: Vec::new() }
    }
}

impl Ports {
    /// Chooses free ports on `host`. A host in its own network namespace gets the default ports.
    pub fn choose(host: &Host) -> Result<Self> {
        if !host.wrapper.is_empty() {
            return Ok(Self { http: 8500, dns: 8600, server: 8300, serf_lan: 8301, serf_wan: 8302 });
        }
        let port = || free_port_on(host.address);
        Ok(Self { http: port()?, dns: port()?, server: port()?, serf_lan: port()?, serf_wan: port()? })
    }

    /// Returns the value of the `ports` configuration key. The WAN port stays closed unless `federated`.
    pub fn configuration(&self, federated: bool) -> Value {
        let wan = if federated { i32::from(self.serf_wan) } else { -1 };
        json!({
            "http": self.http, "dns": self.dns, "server": self.server, "serf_lan": self.serf_lan,
            "serf_wan": wan, "https": -1, "grpc": -1,
        })
    }
}

/// Returns a currently free port on 127.0.0.1, for programs that cannot bind port 0 and report the result.
pub fn free_port() -> Result<u16> {
    free_port_on(Ipv4Addr::LOCALHOST)
}

/// Returns a currently free port that no other call in any running test has returned.
pub(crate) fn free_port_on(address: Ipv4Addr) -> Result<u16> {
    static RESERVED: Mutex<ReservedNumbers<'_>> = Mutex::new(ReservedNumbers::new("ports", PORTS));
    let mut reserved = RESERVED.lock().unwrap_or_else(PoisonError::into_inner);
    for _ in PORTS {
        let port = u16::try_from(reserved.take()?)?;
        if TcpListener::bind((address, port)).is_ok() && UdpSocket::bind((address, port)).is_ok() {
            return Ok(port);
        }
    }
    bail!("every port of {address} from {} to {} is taken", PORTS.start, PORTS.end - 1)
}
