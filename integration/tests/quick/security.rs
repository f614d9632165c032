//! End-to-end security regression tests. Each attack once succeeded, and its test fails without the fix.

mod admission;
mod client_cache;
mod connections;
mod cross_site;
mod delayed_requests;
mod gossip;
mod hidden_data;
mod host_tokens;
mod identity;
mod letter_case;
mod protective_settings;
mod query_limit;
mod recursor_loops;
mod request_limits;
mod reserved_checks;
mod routes;
mod secrets;
mod strangers;
mod ui_sessions;
mod wan_port;
