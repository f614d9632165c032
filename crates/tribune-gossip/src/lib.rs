//! Who is *there*: the pool of a datacenter's members (UDP and TCP, encrypted by a keyring) and the pool of all
//! servers of the federation (inside mutual TLS).
//!
//! A [`GossipPool`] is started by [`start_lan_pool`] or [`start_wan_pool`] and is a cheap handle: it shows the [`GossipMember`]s,
//! joins, leaves, fires [`UserEvent`]s and rotates keys. Behind it one loop drives the membership protocol (foca, an
//! implementation of SWIM) and adds what memberlist and Serf have beyond it: push-pull of the full state over a stream,
//! on joining and at intervals, tags, encryption, a final probe over a stream before a member is declared failed, the
//! awareness of Lifeguard, a sweep of all members when several fail, and the known members kept over restarts.
//!
//! Nothing outside this crate names foca. The bytes go over a [`GossipTransport`].

mod allowed_networks;
mod blocking;
mod broadcast;
mod config;
mod consul;
mod crypto;
mod engine;
mod error;
mod event;
mod keyring;
mod lan;
mod lifeguard;
mod member;
mod member_list;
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

pub use allowed_networks::AllowedNetworks;
pub use config::{Config, GossipTiming, RECONNECT_TIMEOUT};
pub use consul::{ConsulAgentFound, is_consul_agent};
pub use error::Error;
pub use event::{UserEvent, UserEventError};
pub use keyring::{KeyError, Keyring, KeyringFileError, generate_key};
pub use member::{CLUSTER_TAG, GossipMember, MemberStatus, Suspicions};
pub use pool::{GossipPool, GossipTasks, JoinOutcome, start_lan_pool, start_wan_pool};
pub use rotation::{KeyringError, KeyringReport, KeyringServers};
pub use transport::{EXCHANGE_BYTES_MAX, GossipTransport, MemberAddress, PACKET_BYTES_MAX};
