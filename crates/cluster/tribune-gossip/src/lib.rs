//! Gossip membership: the LAN pool of a datacenter's members (UDP and TCP, encrypted with a keyring).
//!
//! A [`GossipPool`] is a cheap handle returned by [`start_lan_pool`]. It lists the
//! [`GossipMember`]s, joins, leaves, fires [`UserEvent`]s and rotates keys. Behind it, one event loop drives foca, an
//! implementation of SWIM, and adds the features of memberlist and Serf: full-state push-pull over a stream on join and
//! periodically, tags, encryption, a final stream probe before a member is declared failed, Lifeguard awareness, a
//! sweep of all members when several fail, network coordinates, and persistence of known members across restarts.
//!
//! foca is private to this crate. Messages are sent over a [`GossipTransport`].

mod allowed_networks;
mod blocking;
mod broadcast;
mod catalog_sync;
mod config;
mod consul;
mod crypto;
mod duplicates;
mod echo;
mod engine;
mod error;
mod event;
mod key_history;
mod keyring;
mod lan;
mod lifeguard;
mod member;
mod member_list;
mod member_snapshot;
mod member_view;
mod packet_sender;
mod pool;
mod rotation;
mod state_file;
mod stream_client;
mod timer_queue;
mod transport;
mod version;
mod wire;

#[cfg(test)]
mod attacks;
#[cfg(test)]
mod fleet;

pub use allowed_networks::AllowedNetworks;
pub use config::{Config, GossipTiming, RECONNECT_TIMEOUT};
pub use consul::{ConsulAgentFound, is_consul_agent};
pub use crypto::EncryptionStage;
pub use duplicates::DuplicateAgents;
pub use echo::{echo_response, request_echo};
pub use error::Error;
pub use event::{UserEvent, UserEventError};
pub use key_history::KeyHistory;
pub use keyring::{KeyError, Keyring, KeyringFileError, generate_key};
pub use member::{CLUSTER_TAG, GossipMember, MemberStatus, ROLE_TAG, SERVER_ROLE, Suspicions};
pub use member_snapshot::MemberSnapshot;
pub use pool::{GossipPool, GossipTasks, JoinOutcome, start_lan_pool, start_pool_with_transport};
pub use rotation::{KeyringError, KeyringGuard, KeyringReport, KeyringServers};
pub use transport::{GossipTransport, PACKET_BYTES_MAX};

#[cfg(test)]
#[path = "../../../model/tribune-core/src/fuzzer.rs"]
mod fuzzer;
