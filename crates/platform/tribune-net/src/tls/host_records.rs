//! The interface through which a listener learns whether the client host in a certificate is still enrolled.

use futures::future::BoxFuture;
use tribune_core::acl::AclId;

/// The enrolled hosts of a datacenter, as far as one server knows them.
pub trait HostRecords: Send + Sync + 'static {
    /// Returns whether the host is already known to have no record. Its handshake is then refused.
    fn is_gone(&self, host: &AclId) -> bool;

    /// Returns whether the host has a record, and stays pending while that is unknown. Its connection waits meanwhile.
    fn is_enrolled<'a>(&'a self, host: &'a AclId) -> BoxFuture<'a, bool>;

    /// Resolves when the record of an enrolled host has been deleted. Its connection is then aborted.
    fn wait_until_gone<'a>(&'a self, host: &'a AclId) -> BoxFuture<'a, ()>;
}
