//! How nodes prove who they are: CAs, certificates, enrolled hosts and gossip keys. Each folder has both sides of its
//! subject, that of the servers and that of the client agents.
//!
//! The trust mode is [`NodeTrust`](crate::config::settings::NodeTrust):
//!
//! | Mode | Chosen by | CA | The node's certificate | The gossip key changes |
//! |---|---|---|---|---|
//! | `Plaintext` | no `ca_file` | none | none | by `tribune keyring` |
//! | `EnrolledServer` | `init`, `join` | built in | signed by itself | after each expulsion |
//! | `EnrolledClient` | `join` | built in | issued for its host's key | after each expulsion |
//! | `External` | `ca_file` | the operator's | the operator's, or issued by `auto_encrypt` | by `tribune keyring` |
//!
//! Only an enrolled datacenter has the built-in CA, which can be rotated and is part of its backups. What `init`,
//! `join` and `reset` do to a host's files is in `setup/`, and backups are in `backup/`.

pub(crate) mod ca;
pub(crate) mod certificates;
pub(crate) mod credential_client;
pub(crate) mod gossip_keys;
pub(crate) mod hosts;
pub(crate) mod known_servers;
pub(crate) mod security;
pub(crate) mod server_proof;
pub(crate) mod verified_servers;

#[cfg(test)]
pub(crate) mod fixtures;
