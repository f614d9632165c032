//! Tests of the core through its public interface: transcripts and property tests.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod filter_text;
mod laws;
mod transcripts;
