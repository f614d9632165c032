//! The DNS server: a hickory-server request handler around the resolution logic in `tribune_core::dns`.
//!
//! UDP uses one thread per socket, and TCP one task per connection. Local answers never block: their records are built
//! from the newest cached state and kept until that state changes. Only lookups on recursors, other datacenters and, on
//! client agents, the servers have to wait, and they run off the reader threads.
//!
//! For TLS and HTTPS, the caller accepts, limits and decrypts the connections and passes the queries to the same
//! handler.
//!
//! hickory parses every query and encodes every record, once for all queries that a cached answer serves. Responses of
//! other servers are relayed as they are.
//!
//! Metrics: `dns.queries` (by transport), `dns.domain_query` (milliseconds per query, averaged over a batch),
//! `dns.ptr_query` (milliseconds per reverse lookup), `dns.truncated` (answers with dropped records),
//! `dns.rate_limited`, `dns.refused`, `dns.recursion`, `dns.recursion_failed`, `dns.recursion_suppressed` (queries not
//! forwarded because they have just failed or appear to loop), `dns.queries_unanswered` (prepared queries that no
//! server could execute), and revoked permits: `dns.overloaded` (queries), `dns.tcp_refused` (connections).

mod config;
mod source;

mod sockets;

mod convert;
mod query;

mod handler;
mod handler_pool;
mod resolver;
mod unusable_log;

mod encoded_records;
mod prepared_answer;
mod response;
mod response_buffer;

mod cache;

mod rate_limit;

mod permits;

mod recursors;

mod proxy;

mod query_metrics;
mod udp;

mod tcp;

mod https;

mod server;

mod preview;

pub use config::{Config, DnsRateLimit, LiveDnsConfig, RecursorStrategy, private_networks};
pub use preview::DnsPreview;
pub use rate_limit::LimitedDnsClient;
pub use server::DnsServer;
pub use sockets::DnsSockets;
pub use source::{DnsSources, NoOtherDatacenters, ServiceQueryObserver};

#[cfg(test)]
#[path = "../../../model/tribune-core/src/fuzzer.rs"]
mod fuzzer;
