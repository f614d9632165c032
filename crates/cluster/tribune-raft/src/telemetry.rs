//! Replica metrics, under Consul's names. Handles are cached, because every write and Raft call records metrics. Times
//! are in milliseconds.

pub(crate) mod applying;
pub(crate) mod elections;
pub(crate) mod log_writes;
pub(crate) mod raft_calls;
pub(crate) mod writes;
