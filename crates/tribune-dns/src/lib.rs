//! The DNS server: socket I/O around the resolution logic in `tribune_core::dns`.
//!
//! UDP uses one thread per socket, which reads, answers and sends in batches (one by one on wildcard sockets); TCP uses
//! one task per connection. All share one handler. Local answers never block: they are built from the newest cached
//! state and stored in encoded form until that state changes. Only lookups on recursors, other datacenters and, on
//! client agents, the servers have to wait, and they run off the reader threads.
//!
//! For TLS and HTTPS, the caller accepts, limits and decrypts the connections and passes the queries to the same
//! handler.
//!
//! Unusual packets and upstream answers are parsed by hickory. Its server loop and encoder are not used: the loop
//! bounds neither tasks nor connections, and the encoder cannot report how much will fit.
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

mod handler;

mod cache;

mod rate_limit;

mod permits;

mod recursors;

mod proxy;

mod batch;
mod query_metrics;
mod udp;
mod wildcard;

mod tcp;

mod https;

mod server;

pub use config::{Config, DnsRateLimit, LiveDnsConfig, RecursorStrategy};
pub use server::DnsServer;
pub use sockets::DnsSockets;
pub use source::{DnsSources, NoOtherDatacenters, ServiceQueryObserver};

#[cfg(test)]
#[path = "../../tribune-core/src/fuzzer.rs"]
mod fuzzer;
