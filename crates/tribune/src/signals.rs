//! Unix signal handling.

use std::future::poll_fn;
use std::io;
use std::task::Poll;

use anyhow::Context;
use nix::sys::signal::Signal;
use tokio::signal::unix::{self, SignalKind, signal};

/// The signals that this process has installed handlers for.
pub(crate) struct HandledSignals(Vec<(Signal, unix::Signal)>);

impl HandledSignals {
    /// Installs handlers for `signals`, replacing their default actions.
    pub(crate) fn listen(signals: &[Signal]) -> anyhow::Result<Self> {
        let listen = |&which: &Signal| Ok((which, signal(SignalKind::from_raw(which as i32))?));
        let listeners: io::Result<_> = signals.iter().map(listen).collect();
        listeners.map(Self).context("failed to install signal handlers")
    }

    /// Installs handlers for the signals that ask a command to end. SIGHUP and SIGQUIT stay ignored if they are, as
    /// under `nohup`.
    pub(crate) fn for_termination() -> anyhow::Result<Self> {
        let optional = [Signal::SIGHUP, Signal::SIGQUIT].into_iter().filter(|&signal| !is_ignored(signal));
        Self::listen(&optional.chain([Signal::SIGINT, Signal::SIGTERM]).collect::<Vec<_>>())
    }

    /// Waits for the next signal.
    pub(crate) async fn next(&mut self) -> Signal {
        poll_fn(|context| {
            let mut listeners = self.0.iter_mut();
            let arrived = listeners.find_map(|(which, it)| it.poll_recv(context).is_ready().then_some(*which));
            arrived.map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }
}

/// Returns whether this process ignores a signal. Reads `/proc`, because `sigaction` has no safe interface.
fn is_ignored(signal: Signal) -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
    mask.is_some_and(|mask| mask & (1 << (signal as i32 - 1)) != 0)
}
