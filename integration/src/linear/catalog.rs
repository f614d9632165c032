//! A linearizability model of one service's instances in the catalog.

use std::collections::BTreeMap;

use super::Model;

/// A service whose instances are registered, updated and deregistered.
#[derive(Debug)]
pub enum CatalogModel {}

/// A call on a service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CatalogCall {
    /// Registers or updates an instance.
    Register {
        /// The instance's number.
        instance: u32,
        /// A value unique to this registration.
        version: u32,
    },
    /// Deregisters an instance.
    Deregister(u32),
    /// Lists all instances with their versions.
    List(BTreeMap<u32, u32>),
}

impl Model for CatalogModel {
    type State = BTreeMap<u32, u32>;
    type Call = CatalogCall;

    fn initial() -> Self::State {
        BTreeMap::new()
    }

    fn apply(service: &Self::State, call: &CatalogCall) -> Option<Self::State> {
        let mut after = service.clone();
        match call {
            CatalogCall::Register { instance, version } => {
                after.insert(*instance, *version);
            }
            CatalogCall::Deregister(instance) => {
                after.remove(instance);
            }
            CatalogCall::List(found) => return (found == service).then_some(after),
        }
        Some(after)
    }
}
