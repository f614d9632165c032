//! Property tests over random logs, keys, filters and DNS questions.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

#[path = "../filter_text/mod.rs"]
mod filter_text;
mod replay;

mod dns;
mod filter;
mod follower;
mod kv;
mod node;
mod state;
