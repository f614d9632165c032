//! Migration from a running Consul. A server that is not configured for it only obeys and reports the recorded state.
//!
//! ```text
//!   request ─▶ proxy ─▶ gate ─┬─▶ the Consul agent on this host
//!                        ▲    └─▶ Tribune's API
//!                   participant ── long poll: report ⇄ instruction ──▶ coordinator (the leader) ─▶ run, undo
//! ```
//!
//! The log records which registry is in charge. To switch, the leader commits a pause, waits until every agent has
//! drained its writes and holds new ones, copies the state, and commits the end of the pause. An agent that has
//! confirmed a pause holds requests until a leader tells it how the pause ended, so writes never go to both registries.
//!
//! Other sites read the idle Consul until `finish`. So each agent sends its registrations to the idle Consul agent on
//! its host (the *hand-back*), and the leader copies the rest. In a *survey*, all agents copy their registrations to
//! the other registry and report, without holding requests. Each warning is a `TakeoverRisk`, which only its own name
//! accepts.
//!
//! No write may reach the idle Consul of another datacenter (`remote_guard`), so all enrolled datacenters switch within
//! the time for which their agents hold such writes. The operator's command releases each job at its *barriers*.

mod consul_api;
mod data_dir;
mod datacenters;
mod marker;
mod names;
mod newer_fields;
mod old_events;
mod registrations;
mod remote_guard;

mod consul_reload;
mod gate;
mod idle_copy;
mod messages;
mod wan_gate;

mod operator;
mod participant;
mod proxy;

mod coordinator;

pub use consul_api::{ConsulApi, ConsulEndpoint};
pub use coordinator::{CoordinatorConfig, TakeoverCoordinator, TakeoverWan, announce_to_primary};
pub use data_dir::{encode_registrations, read_registrations};
pub use datacenters::{ConsulAclReader, ConsulAclUpdate, ConsulDatacenters, LinkReadiness, OwnConsul};
pub use idle_copy::IdleCopyGuard;
pub use messages::{SiteRequest, TakeoverMember, TakeoverRequest};
pub use operator::{OperatorCredential, is_forwarded_for_operator};
pub use participant::{OWN_SOURCES, ParticipantConfig, TakeoverHost, TakeoverParticipant};
pub use proxy::without_wait;
pub use wan_gate::WanGate;
