//! A line of progress for a long transfer. It appears only if standard error is a terminal, and is erased at the end.

use std::fs::File;
use std::io::{self, Read};
use std::time::Duration;

use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};

const WITH_LENGTH: &str = "{msg} {bytes} of {total_bytes} {wide_bar} {eta} left";
const WITHOUT_LENGTH: &str = "{msg} {bytes} ({bytes_per_sec}, {elapsed})";

/// Time between two updates of a line that shows only the time.
const TICK_INTERVAL: Duration = Duration::from_secs(1);

/// Returns a reader that shows how much has been read, until it ends or is dropped.
pub(super) fn with_progress<R: Read>(activity: &'static str, length: Option<u64>, reader: R) -> ProgressReader<R> {
    let bar = match length {
        Some(length) => styled(ProgressBar::new(length), WITH_LENGTH),
        None => styled(ProgressBar::no_length(), WITHOUT_LENGTH),
    };
    ProgressReader { reader, bar: bar.with_message(activity) }
}

/// Returns a line that shows the time spent on an activity, once it is started with [`start_waiting`].
pub(super) fn waiting_line(activity: &'static str) -> ProgressBar {
    styled(ProgressBar::no_length(), "{msg} ({elapsed})").with_message(activity)
}

/// Shows a [`waiting_line`] until it is dropped.
pub(super) fn start_waiting(line: &ProgressBar) {
    line.reset_elapsed();
    line.enable_steady_tick(TICK_INTERVAL);
}

/// Returns the size of a regular file. A pipe has none.
pub(super) fn file_length(file: &File) -> Option<u64> {
    file.metadata().ok().filter(|found| found.is_file()).map(|found| found.len())
}

/// The reader of [`with_progress`].
pub(super) struct ProgressReader<R> {
    reader: R,
    bar: ProgressBar,
}

impl<R: Read> Read for ProgressReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.reader.read(buffer)?;
        if read > 0 {
            self.bar.inc(read as u64);
        } else if !self.bar.is_finished() {
            self.bar.finish_and_clear();
        }
        Ok(read)
    }
}

fn styled(bar: ProgressBar, template: &str) -> ProgressBar {
    let style = ProgressStyle::with_template(template).expect("the templates are valid");
    bar.with_style(style).with_finish(ProgressFinish::AndClear)
}
