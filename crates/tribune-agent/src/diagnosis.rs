//! The services with which an agent watches itself and its datacenter: problems, alerts and metrics.

pub(crate) mod alerts;
pub(crate) mod backups;
pub(crate) mod facts;
pub(crate) mod foreign_servers;
pub(crate) mod gauges;
pub(crate) mod problems;
