//! A request gets the same response wherever it enters: at a server, a client agent or another datacenter.

mod origin;
mod settings;
mod tokens;
