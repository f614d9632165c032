//! The same requests and commands against both products. `.ci/consul comparisons` runs them.

mod acl_api;
mod acl_commands;
mod command_line;
mod logins;
mod wakeups;
