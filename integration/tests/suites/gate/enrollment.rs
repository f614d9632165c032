//! `tribune init`, `invite`, `join` and `expel` with real processes.
//!
//! The tests that wait for certificates to expire or that rebuild datacenters are in the suite `federation`.

mod datacenters;
mod endpoint;
mod host_keys;
mod hosts;
mod interceptor;
mod interruptions;
mod refusals;
mod request_ids;
mod signing_keys;
