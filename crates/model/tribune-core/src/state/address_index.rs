//! An index of nodes and instances by address, for reverse lookups.
//!
//! Without it such a lookup scans the whole catalog, and a few of them per second are enough to overload a server. An
//! instance at the address of its node is found by its node and takes no room here.

use std::net::IpAddr;

use super::tables::{NodeRow, PersistentMap};
use crate::ids::FoldedName;
use crate::model::{Node, ServiceInstance};

/// Host names are not indexed.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct AddressIndex {
    nodes: imbl::OrdSet<(IpAddr, FoldedName)>,
    /// By address, service and node: how many instances of the service the node has there.
    instances: PersistentMap<(IpAddr, FoldedName, FoldedName), u32>,
}

impl AddressIndex {
    /// Updates the index for a changed node. The node's address determines which instances have their own address.
    pub(super) fn replace_node(&mut self, old: Option<&NodeRow>, new: &Node) {
        if let Some(old) = old {
            let node = &old.node.value;
            if node.address == new.address {
                return;
            }
            self.remove_node(node);
            for instance in old.instances.values() {
                self.remove_instance(node, &instance.service.value);
                self.put_instance(new, &instance.service.value);
            }
        }
        self.put_node(new);
    }

    pub(super) fn put_node(&mut self, node: &Node) {
        if let Ok(ip) = node.address.parse() {
            self.nodes.insert((ip, node.name.folded()));
        }
    }

    pub(super) fn remove_node(&mut self, node: &Node) {
        if let Ok(ip) = node.address.parse() {
            self.nodes.remove(&(ip, node.name.folded()));
        }
    }

    pub(super) fn put_instance(&mut self, node: &Node, service: &ServiceInstance) {
        if let Some(ip) = own_address(node, service) {
            *self.instances.entry((ip, service.name.folded(), node.name.folded())).or_default() += 1;
        }
    }

    pub(super) fn remove_instance(&mut self, node: &Node, service: &ServiceInstance) {
        let Some(ip) = own_address(node, service) else { return };
        let key = (ip, service.name.folded(), node.name.folded());
        match self.instances.get_mut(&key) {
            Some(count) if *count > 1 => *count -= 1,
            _ => {
                self.instances.remove(&key);
            }
        }
    }

    /// The nodes with this address, by folded name.
    pub(super) fn nodes_at(&self, ip: IpAddr) -> impl Iterator<Item = &FoldedName> {
        let from = (ip, FoldedName::new(""));
        self.nodes.range(from..).take_while(move |(at, _)| *at == ip).map(|(_, node)| node)
    }

    /// The services with instances at this address whose node has another one, each with a node that has such an
    /// instance, by folded names.
    pub(super) fn services_at(&self, ip: IpAddr) -> impl Iterator<Item = (&FoldedName, &FoldedName)> {
        let from = (ip, FoldedName::new(""), FoldedName::new(""));
        let found = self.instances.range(from..).take_while(move |((at, _, _), _)| *at == ip);
        found.map(|((_, service, node), _)| (service, node))
    }
}

/// The address of an instance, unless its node has the same.
fn own_address(node: &Node, service: &ServiceInstance) -> Option<IpAddr> {
    let is_own = !service.address.is_empty() && service.address != node.address;
    is_own.then(|| service.address.parse().ok()).flatten()
}
