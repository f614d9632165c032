//! Tests of the wire format: Consul's recorded responses, and request parsing.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod golden;
mod ignored_fields;
mod requests;
