//! Attacks on the whole program: each was possible once, and its test fails without what was done about it.

mod acl_replication;
mod auto_encrypt;
mod client_cache;
mod connections;
mod cross_site;
mod delayed_requests;
mod gossip;
mod hidden_data;
mod letter_case;
mod protective_settings;
mod query_limit;
mod recursor_loops;
mod reserved_checks;
mod revocation;
mod routes;
mod secrets;
mod small_disk;
mod ui_sessions;
