//! Multi-member tests, on loopback sockets and on a simulated network with paused time.

mod loopback;
mod network;
mod simulated;
mod support;
mod traffic;
