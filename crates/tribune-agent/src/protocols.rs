//! Connects the protocols beside the HTTP API to this agent: DNS, Nacos, xDS and the port for Prometheus.

pub(crate) mod dns_preview;
pub(crate) mod metrics_port;
pub(crate) mod nacos;
pub(crate) mod recursors;
pub(crate) mod xds;
