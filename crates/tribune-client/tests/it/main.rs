//! The client against real servers on loopback: agents that are away, slow, broken or lying.

#![allow(clippy::unwrap_used, reason = "a test harness fails by panicking")]

mod fake_agent;
mod fallback;
mod locks;
mod responses;
mod retries;
mod secure;
mod watches;
