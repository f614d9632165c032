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
        let mut signals = vec![Signal::SIGINT, Signal::SIGTERM];
        for signal in [Signal::SIGHUP, Signal::SIGQUIT] {
            // In doubt the signal is handled, because it could otherwise end the command without its cleanup.
            if !matches!(tribune_os::is_signal_ignored(signal), Ok(true)) {
                signals.push(signal);
            }
        }
        Self::listen(&signals)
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
