//! The time by which tokens, invitations and certificates expire.
//!
//! On a server, this is the *agreed time*: it advances with the monotonic clock, and only the system clocks of a
//! majority of the voters can move it. One wrong or stepped clock therefore neither revives nor ends a credential. In
//! any other process, it is the system clock, or the servers' time if that clock is wrong. Like that clock it is global,
//! and reading it takes no lock.

mod agreement;
mod process_clock;
mod round;

pub use agreement::ClockAgreement;
pub use process_clock::{
    NoAgreedTime, agreed_time, follow_servers, now, own_reading, require_agreement, wait_for_agreed_time, wait_for_jump,
};
pub use round::ClockRound;
