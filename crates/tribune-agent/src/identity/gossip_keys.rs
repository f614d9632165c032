//! The gossip keys: the leader's rotation after an expulsion, the copy that each enrolled host keeps, and the calls
//! with which members confirm `tribune keyring`.

mod keyring_follower;
pub(crate) mod keyring_servers;
pub(crate) mod rotation;
mod server_finder;
pub(crate) mod sync;
