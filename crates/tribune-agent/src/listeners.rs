//! A node's sockets, their connection limits, and the front ends that receive client requests.

mod access_rules;
pub(crate) mod connection_limits;
pub(crate) mod encrypted_dns;
pub(crate) mod failed_lookups;
pub(crate) mod http_backend;
pub(crate) mod http_frontend;
pub(crate) mod listener_context;
pub(crate) mod probes;
pub(crate) mod rate_limits;
pub(crate) mod request_admission;
pub(crate) mod request_drain;
pub(crate) mod sockets;
pub(crate) mod token_check;
pub(crate) mod unix_socket;
pub(crate) mod web_ui;
