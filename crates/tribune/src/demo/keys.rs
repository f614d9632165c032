//! Reads key presses: unbuffered from a terminal, or byte by byte from any other input.

use std::io::{self, IsTerminal};

use nix::sys::termios::{LocalFlags, SetArg, Termios, tcgetattr, tcsetattr};
use nix::unistd::{getpgrp, tcgetpgrp};
use tokio::io::{AsyncReadExt, Stdin};

/// Standard input as a source of key presses. Dropping it restores the terminal's settings.
#[derive(Debug)]
pub(crate) struct KeyPresses {
    input: Option<Stdin>,
    before: Option<Termios>,
}

impl KeyPresses {
    /// Opens standard input. Leaves the terminal alone if this process is in the background, where accessing it would
    /// stop the process.
    pub(crate) fn open() -> Self {
        let stdin = io::stdin();
        if !stdin.is_terminal() {
            return Self { input: Some(tokio::io::stdin()), before: None };
        }
        if tcgetpgrp(&stdin) != Ok(getpgrp()) {
            return Self { input: None, before: None };
        }

        let before = tcgetattr(&stdin).ok();
        if let Some(before) = &before {
            let mut single = before.clone();
            single.local_flags.remove(LocalFlags::ICANON | LocalFlags::ECHO);
            // If this fails, keys arrive after Enter, which is acceptable.
            let _ = tcsetattr(&stdin, SetArg::TCSANOW, &single);
        }
        Self { input: Some(tokio::io::stdin()), before }
    }

    /// Returns whether the input is an interactive terminal.
    pub(crate) fn is_terminal(&self) -> bool {
        self.before.is_some()
    }

    /// Returns the next key. Never resolves after the end of input.
    pub(crate) async fn next_key(&mut self) -> char {
        let mut byte = [0];
        while let Some(input) = &mut self.input {
            match input.read(&mut byte).await {
                Ok(1) => return char::from(byte[0]).to_ascii_lowercase(),
                _ => self.input = None,
            }
        }
        std::future::pending().await
    }
}

impl Drop for KeyPresses {
    fn drop(&mut self) {
        if let Some(before) = &self.before {
            // Nothing can be restored if the terminal is gone.
            let _ = tcsetattr(io::stdin(), SetArg::TCSANOW, before);
        }
    }
}
