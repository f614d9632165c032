//! `tribune init`, `invite`, `join` and `expel` with real processes.
//!
//! The tests that wait for certificates to expire or that rebuild datacenters are in `wan_acceptance`.

mod datacenters;
mod endpoint;
mod host_keys;
mod hosts;
mod interceptor;
mod interruptions;
mod next_steps;
mod refusals;
mod repetition;
mod request_ids;
mod signing_keys;
pub(crate) mod tls_client;
