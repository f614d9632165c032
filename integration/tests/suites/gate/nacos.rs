//! The Nacos ports, used by scripted and real clients. `.ci/suite nacos` runs these tests too.

mod clients;
mod drains;
mod failover;
mod naming;
