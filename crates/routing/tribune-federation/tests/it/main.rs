//! End-to-end forwarding tests over a fake transport with paused time.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod authorizer;
mod cache_rule;
mod cached;
mod change_stream;
mod compression;
mod deltas;
mod exit;
mod gateway;
mod hold;
mod leader_loss;
mod long_line;
mod lookups;
mod many_names;
mod mirror;
mod mirror_acls;
mod newer_servers;
mod overlapping_reads;
mod prepared_queries;
mod pushed_changes;
mod ranking;
mod restriction;
mod routing;
mod routing_slices;
mod siblings;
mod sim;
mod slices;
mod slow_peers;
mod sockets;
mod tokens;
mod topology;
mod traffic_rules;
mod uplink;
mod withheld_tokens;
mod world;
