//! Property tests over random logs, keys, filters and DNS questions.

mod replay;

mod audit;
mod catalog_index;
mod dns;
mod filter;
mod follower;
mod kv;
mod node;
mod service_summary;
mod slice_changes;
mod state;
