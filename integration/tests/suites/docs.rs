//! The guides, the monitoring configuration and the documented clients. `.ci/suite docs` runs them.

pub(crate) mod clients;
pub(crate) mod guides;
