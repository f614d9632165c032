//! How nodes prove who they are: CAs, certificates, enrolled hosts and gossip keys. Each folder has both sides of its
//! subject, that of the servers and that of the client agents.
//!
//! | Trust mode | Configured by | A server's certificate | A client agent's certificate | New gossip key |
//! |---|---|---|---|---|
//! | Plaintext | no `ca_file` | none | none | `tribune keyring` |
//! | Enrolled | `tribune init` and `join` | signed by itself | issued for its host's record | after each expulsion |
//! | External | `ca_file` and `cert_file` | the operator's | the operator's | `tribune keyring` |
//! | External, `auto_encrypt` | also `allow_tls` or `tls` | the operator's | issued by a server | `tribune keyring` |
//!
//! Only an enrolled datacenter has the built-in CA, which can be rotated and is part of its backups. What `init`, `join`
//! and `reset` do to a host's files is in `setup/`, and backups are in `backup/`.

pub(crate) mod ca;
pub(crate) mod certificates;
pub(crate) mod credential_client;
pub(crate) mod gossip_keys;
pub(crate) mod hosts;
pub(crate) mod security;
pub(crate) mod server_proof;
pub(crate) mod verified_servers;
