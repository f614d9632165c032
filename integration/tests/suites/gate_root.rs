//! The tests that run for every change and need root, for network namespaces and mounts. `.ci/run` runs them.

mod chaos;
mod deployment;
mod disk;
pub(crate) mod partitions;
mod security;
