//! The clock of this process. A [`ClockRound`](crate::ClockRound) sets the agreed time. Without one, it is the system
//! clock, unless a server has shown that to be wrong.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use tokio::sync::Notify;
use tokio::time::timeout;
use tribune_core::{ClockReading, Timestamp};

/// How long a request waits for an agreed time. It covers a round in which one voter does not respond.
const AGREEMENT_WAIT_MAX: Duration = Duration::from_secs(3);

/// A smaller correction of the time wakes no timer.
const JUMP_MIN: Duration = Duration::from_secs(1);

/// A system clock that is this close to the time of the servers is used as it is.
const SKEW_TOLERATED: Duration = Duration::from_secs(60);

/// The instant to which all clocks are converted, so that readings from different moments can be compared.
static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);
/// The agreed time at [`ORIGIN`], or zero if there is none.
static AGREED_AT_ORIGIN: AtomicU64 = AtomicU64::new(0);
/// Likewise, the time that [`follow_servers`] was given.
static FOLLOWED_AT_ORIGIN: AtomicU64 = AtomicU64::new(0);
static IS_SERVER: AtomicBool = AtomicBool::new(false);
static AGREEMENT_REACHED: Notify = Notify::const_new();
static JUMPED_AHEAD: Notify = Notify::const_new();

/// The error of a server that has only its own clock to go by.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("no other server confirms this server's clock: start the other servers, and synchronize their clocks")]
pub struct NoAgreedTime;

/// Declares this process a server, whose system clock counts only as one vote.
pub fn require_agreement() {
    IS_SERVER.store(true, Ordering::Relaxed);
}

/// Returns the time for a decision to accept, date or delete a token or an invitation.
pub fn agreed_time() -> Result<Timestamp, NoAgreedTime> {
    if !IS_SERVER.load(Ordering::Relaxed) {
        return Ok(now().into());
    }
    running_time(&AGREED_AT_ORIGIN).ok_or(NoAgreedTime)
}

/// Like [`agreed_time`], but gives a server that has just started three seconds to reach another one.
pub async fn wait_for_agreed_time() -> Result<Timestamp, NoAgreedTime> {
    let reached = AGREEMENT_REACHED.notified();
    if agreed_time().is_err() {
        timeout(AGREEMENT_WAIT_MAX, reached).await.map_err(|_| NoAgreedTime)?;
    }
    agreed_time()
}

/// Takes the agreed time that a verified server has just reported, if the system clock is far from it. On a server this
/// only makes TLS work, and does not count as an agreement.
pub fn follow_servers(time: Timestamp) {
    let skew = Duration::from_millis(time.0.abs_diff(Timestamp::from(SystemTime::now()).0));
    let at_origin = if skew > SKEW_TOLERATED { time.0.saturating_sub(since_origin().as_millis() as u64) } else { 0 };
    FOLLOWED_AT_ORIGIN.store(at_origin, Ordering::SeqCst);
}

/// Returns the agreed time, or the best guess while there is none. This is for timers, and for TLS, which servers need
/// in order to agree.
pub fn now() -> SystemTime {
    match running_time(&AGREED_AT_ORIGIN).or_else(|| running_time(&FOLLOWED_AT_ORIGIN)) {
        Some(time) => UNIX_EPOCH + Duration::from_millis(time.0),
        None => SystemTime::now(),
    }
}

/// Resolves when the voters move [`now`] ahead, as after a suspend or a start with a clock that is behind. A timer that
/// was set before would fire late.
pub async fn wait_for_jump() {
    JUMPED_AHEAD.notified().await;
}

/// Returns what this server reports to the others, or `None` if this process is not a server.
pub fn own_reading() -> Option<ClockReading> {
    if !IS_SERVER.load(Ordering::Relaxed) {
        return None;
    }
    Some(ClockReading { system: SystemTime::now().into(), agreed: running_time(&AGREED_AT_ORIGIN) })
}

pub(crate) fn since_origin() -> Duration {
    ORIGIN.elapsed()
}

pub(crate) fn set_agreed_at_origin(time: Option<Timestamp>) {
    let before = now();
    AGREED_AT_ORIGIN.store(time.unwrap_or_default().0, Ordering::SeqCst);
    if time.is_some() {
        AGREEMENT_REACHED.notify_waiters();
        if now() >= before + JUMP_MIN {
            JUMPED_AHEAD.notify_waiters();
        }
    }
}

fn running_time(at_origin: &AtomicU64) -> Option<Timestamp> {
    match at_origin.load(Ordering::SeqCst) {
        0 => None,
        at_origin => Some(Timestamp(at_origin).saturating_add(since_origin())),
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Waker};

    use super::*;

    #[test]
    fn only_an_agreed_jump_ahead_wakes_timers() {
        let mut context = Context::from_waker(Waker::noop());
        for (time, wakes) in [(Some(2_000_000), false), (Some(3_000_000), true), (None, false)] {
            let mut jump = pin!(wait_for_jump());
            assert!(jump.as_mut().poll(&mut context).is_pending());
            set_agreed_at_origin(time.map(Timestamp));
            assert_eq!(jump.poll(&mut context).is_ready(), wakes, "{time:?}");
        }
    }
}
