//! The Nacos ports, used by scripted clients. Real clients and Nacos's timeouts are tested in the suites `gate` and
//! `nacos`.

mod access;
mod configs;
mod drains;
mod failover;
mod fields;
mod naming;
mod pushes;
mod steering;
