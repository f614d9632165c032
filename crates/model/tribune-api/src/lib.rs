//! Consul's wire format: JSON bodies, query parameters, headers, error texts, and conversions to and from the core
//! types. The crate is pure: it performs no I/O and never blocks. Its only decisions are those of [`diagnosis`].
//!
//! Types that serialize a response borrow from the core's views and have names ending in Json (`NodeJson`).
//! Deserialized types own their fields, and their names end in Body (`NodeBody`) where the core has a type with the
//! plain name.
//!
//! The reference version is Consul 1.21.4. Field names and order, `null` and omitted fields, and error texts follow it,
//! and `testdata` contains its responses for comparison. The deliberate differences are:
//!
//! - Fields of later versions are decoded where they have a meaning here, and serialized only when set (`Ports`).
//! - An instance always has a `Port`. The reference omits 0 in health and node responses.
//! - Checks have the same form in all lists. The reference uses a different one in `/v1/agent/health/…`.
//! - A key given in two capitalizations, a number too large for its field and invalid UTF-8 are rejected. The reference
//!   picks one key, truncates the number and replaces the invalid bytes.
//! - Namespaces and partitions are accepted if they name the default.
//! - The service mesh fields of services are stored and returned, although there is no mesh.

pub mod error;
pub mod headers;
pub mod in_process;
pub mod manual;
pub mod origin;
pub mod query_parameters;
pub mod read_scope;
pub mod request_token;
pub mod routes;
pub mod timestamp;

pub mod decode;
pub mod delta;
pub mod json;
pub mod record_size;

pub mod hcl;

pub mod acl;
pub mod agent;
pub mod backup_secret;
pub mod ca;
pub mod caller_record;
pub mod callers;
pub mod catalog;
pub mod clients;
pub mod config_entry;
pub mod conversion_report;
pub mod coordinate;
pub mod event;
pub mod federation;
pub mod health;
pub mod history;
pub mod invitation;
pub mod kv;
pub mod kv_import;
pub mod kv_replication;
mod locality;
pub mod maintenance;
pub mod mesh;
pub mod node_lease;
pub mod operator;
pub mod peering;
pub mod prepared_query;
pub mod servers;
pub mod session;
pub mod state_size;
pub mod summary;
pub mod takeover;
pub mod traffic;
pub mod txn;

pub mod address_translation;
pub mod diagnosis;
pub mod duration_text;
pub mod failure_cause;
pub mod line_diff;
pub mod render;

pub mod filter_fields;

mod command_refusal;
pub mod convert;

pub use address_translation::AddressTranslation;
pub use error::ApiError;
pub use json::Layout;
pub use origin::{EntrySettings, OriginAgent, WriterAddress};
pub use query_parameters::{QueryParameters, ReadOptions};
pub use routes::ApiRoute;
pub use tribune_core::duration::{self, GoDuration};

#[cfg(test)]
#[path = "../../tribune-core/src/fuzzer.rs"]
mod fuzzer;
