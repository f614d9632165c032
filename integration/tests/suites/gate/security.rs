//! End-to-end security regression tests. Each attack once succeeded, and its test fails without the fix.

mod acl_replication;
mod auto_encrypt;
mod gossip;
mod protective_settings;
mod routes;
mod strangers;
