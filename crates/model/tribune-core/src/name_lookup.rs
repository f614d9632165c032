//! The time that the system's resolver gets for a host name. The lookups themselves are made by other crates.

use std::time::Duration;

/// Maximum wait for the system's resolver. A timeout that includes a lookup must allow this on top of its own work.
///
/// glibc asks the second name server after five seconds, and does so again for each search domain, because it does not
/// remember that the first one is dead.
pub const NAME_LOOKUP_TIMEOUT: Duration = Duration::from_secs(30);
