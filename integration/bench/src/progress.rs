//! Progress output: one updating line on a terminal, otherwise one line per step.

use std::time::Duration;

use anyhow::Result;
use indicatif::{ProgressBar, ProgressStyle};

/// Shows the current step and the elapsed time.
pub(crate) struct Progress(ProgressBar);

impl Progress {
    pub(crate) fn start() -> Result<Self> {
        let style = ProgressStyle::with_template("{elapsed_precise} {spinner} {msg}")?;
        let line = ProgressBar::new_spinner().with_style(style);
        line.enable_steady_tick(Duration::from_millis(200));
        Ok(Self(line))
    }

    /// Sets the current step.
    pub(crate) fn set_status(&self, action: String) {
        if self.0.is_hidden() {
            eprintln!("{:>5} s  {action}", self.0.elapsed().as_secs());
        } else {
            self.0.set_message(action);
        }
    }

    /// Clears the progress line.
    pub(crate) fn end(&self) {
        self.0.finish_and_clear();
    }
}
