//! How Consul *spells* it: JSON bodies, query parameters, headers, error texts, and the conversions to and from the
//! core's types. Pure: nothing here reads, writes, waits or decides.
//!
//! Types that write an answer borrow from the core's views; their names end in Json (`NodeJson`). Types that are read
//! own their fields; where the core has a type of the same plain name, theirs ends in Body (`NodeBody`).
//!
//! The reference is Consul 1.8.7: field names, their order, what is `null`, what is left out and the texts of
//! errors are its own, and `testdata` holds its answers to compare with. Where we differ, it is on purpose:
//!
//! - Catalog registrations that lack something are answered with 400, as later versions do; the reference says
//!   500, which makes clients try again.
//! - Fields of later versions are read where they mean something here, and written only when they are set
//!   (`SocketPath`) or in bodies that no old client compares (`/v1/agent/self`).
//! - Checks look the same in all lists; the reference shows them in `/v1/agent/health/…` in a form of its own.
//! - A field under two letter cases of its key is refused, a number too large for its field as well, and a text
//!   that is not UTF-8. The reference takes one of them, cuts it, or replaces it.
//! - Namespaces and partitions are accepted when they name the only ones there are.
//! - What services say of a service mesh is kept and shown, though there is none.
//! - In filters, a key that a map does not have matches no regular expression, and texts can be asked whether
//!   they are empty, as in later versions.

pub mod error;
pub mod headers;
pub mod origin;
pub mod query_parameters;
pub mod timestamp;

pub mod decode;
pub mod json;
pub mod record_size;

pub mod hcl;

pub mod acl;
pub mod agent;
pub mod catalog;
pub mod clients;
pub mod coordinate;
pub mod event;
pub mod health;
pub mod history;
pub mod kv;
pub mod mesh;
pub mod operator;
pub mod prepared_query;
pub mod session;
pub mod snapshot;
pub mod summary;
pub mod txn;

pub mod address_translation;
pub mod render;

pub mod filter_fields;

pub mod convert;

pub use address_translation::AddressTranslation;
pub use error::ApiError;
pub use json::Layout;
pub use origin::{EntrySettings, OriginAgent};
pub use query_parameters::{QueryParameters, ReadOptions};
pub use tribune_core::duration::{self, GoDuration};
