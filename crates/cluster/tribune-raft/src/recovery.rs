//! Recovery from data loss: automatic for one server's log, and run by an operator for a lost quorum.

pub(crate) mod log_recovery;
pub(crate) mod lost_logs;
pub(crate) mod quorum_recovery;
pub(crate) mod refill;
pub(crate) mod seeding;
