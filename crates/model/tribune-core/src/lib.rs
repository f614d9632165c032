//! The registry's domain logic: names, the data model, commands, the replicated state machine, and all side-effect-free
//! decisions. It uses no I/O, clock, randomness, runtime or locks, so all servers that apply the same log have the same
//! state. Only [`Catalog`], the [`Watch`] over it and [`lookup`] are asynchronous.
//!
//! The modules are listed in reading order.

mod ids;
mod time;

pub mod duration;

mod backoff;
mod byte_size;
mod client_network;
mod empty_host;
mod invitation_text;
mod log_throttle;
mod maybe_known;
mod name_lookup;
mod printable;
mod secret;

pub mod instance_rank;
mod model;
pub mod traffic;
mod wan_address;
pub mod weight_scale;

mod kv;
pub mod kv_replication;
pub mod nacos_flags;
mod session;
mod txn;

mod agent_command;
pub mod alert;
mod command;
mod feature_level;
pub mod quota;
mod write_priority;

pub mod acl;
mod authority;
mod call_error;
mod change;
pub mod fair_share;

pub mod state;

pub mod check;

mod name_pattern;

pub mod filter;

pub mod reconcile;

pub mod membership;

pub mod ephemeral;

pub mod autopilot;

mod split_mix;

pub mod coordinate;
pub mod lease;
pub mod node_lease;

pub mod event;

pub mod prepared_query;

pub mod config_entry;
pub mod federation;

pub mod takeover;

pub mod lookup;

pub mod dns;
pub mod endpoints;
pub mod locality;

mod catalog;
mod update_pacer;
mod watch;

pub mod cache_rule;

pub use agent_command::{AgentCommand, AgentDeregistrationTarget};
pub use authority::{AccessObserver, Authority, TokenAuthority, TokenSource};
pub use backoff::Backoff;
pub use byte_size::{BYTE_UNITS, format_bytes};
pub use call_error::CallError;
pub use catalog::{
    AuthorizeError, Authorizer, Catalog, ForeignCatalogs, FoundRecords, NoAccessControl, ReadConsistency,
    SourceContact, SyncTarget,
};
pub use change::{
    AUDIT_AGENT, AuthoringPerson, CHANGE_VALUE_BYTES_MAX, Change, ChangeAuthor, ChangeKind, ChangedValue, FieldChange,
    KeyChange, KeySelection, RecordChange, SessionEnd, SettingKind,
};
pub use check::{CheckKind, CheckMachine, CheckSpec, InvalidCheck};
pub use client_network::client_network;
pub use command::{Command, CommandOutcome, CommandRefusal, Deregistration, DeregistrationTarget, Registration};
pub use empty_host::fill_empty_host;
pub use feature_level::{CommonFeatureLevel, FeatureLevel, NewerFeatureLevel};
pub use filter::{Filter, FilterError, parse_bool};
pub use ids::{
    CheckId, DatacenterName, FoldedName, Index, InstanceId, InvalidName, NAME_BYTES_MAX, NodeName, ServiceName,
};
pub use invitation_text::{INVITATION_PREFIX, contains_invitation, hide_invitations};
pub use kv::{
    InvalidKvKey, KV_KEY_BYTES_MAX, KvChange, KvEntry, KvKey, KvPut, KvPutMode, KvRefusal, KvValue, key_folder,
};
pub use log_throttle::LogThrottle;
pub use maybe_known::{MaybeKnown, skip_unknown_variants};
pub use model::{
    CONNECT_PROXY, Check, CheckDefinition, HealthStatus, MeshRole, NamedPort, Node, ServiceAddress, ServiceInstance,
    ServiceWeights, SmallMap, Versioned, shared_text,
};
pub use name_lookup::NAME_LOOKUP_TIMEOUT;
pub use name_pattern::NamePattern;
pub use printable::{escape_controls, is_terminal_control};
pub use secret::{MASK, SecretHeaders, SecretUrl};
pub use session::{
    InvalidSessionId, LOCK_DELAY_MAX, Session, SessionBehavior, SessionChange, SessionId, SessionRefusal,
};
pub use split_mix::SplitMix64;
pub use state::{State, Topic};
pub use time::{ClockReading, Timestamp};
pub use txn::{
    CatalogItem, CatalogOp, KvRead, NodeReference, TXN_RESULTS_BYTES_MAX, Transaction, TxnError, TxnOp, TxnRefusal,
    TxnResult,
};
pub use update_pacer::UpdatePacer;
pub use wan_address::WanAddressUse;
pub use watch::{UNKNOWN_INDEX_WAIT_MAX, Watch, WatchOutcome, WatchedTopics, reauthorize_after};
pub use write_priority::WritePriority;

#[cfg(test)]
mod fuzzer;
