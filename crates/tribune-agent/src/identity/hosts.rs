//! The life of an enrolled host: redeeming an invitation, holding a name, and losing it by a leave, an absence or an
//! expulsion.

pub(crate) mod clock_check;
pub(crate) mod enrollment_messages;
pub(crate) mod enrollment_service;
pub(crate) mod expulsion;
pub(crate) mod host_caller;
pub(crate) mod host_name;
pub(crate) mod port_check;
pub(crate) mod reaping;
pub(crate) mod redemption;
pub(crate) mod refused_hosts;
pub(crate) mod replicated_hosts;
pub(crate) mod retirement;
