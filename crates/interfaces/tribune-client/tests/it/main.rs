//! Client tests against loopback servers that act as unreachable, slow or misbehaving agents.

#![allow(clippy::unwrap_used, reason = "a test harness fails by panicking")]

mod fake_agent;
mod fallback;
mod locks;
mod responses;
mod retries;
mod secure;
mod watches;
