//! The demo's output: aligned columns, colors on a terminal, and a progress line.

use std::io::{self, IsTerminal, Write};
use std::time::Duration;

use tribune_api::duration_text::DurationPrecision::Fractional;
use tribune_api::duration_text::format_duration;

use crate::columns::wrap_text;

const BOLD: &str = "1";
const DIM: &str = "2";
const GREEN: &str = "32";
const YELLOW: &str = "33";

/// Width of the first column of a line.
const SUBJECT_WIDTH: usize = 11;
/// Widths of the text and duration columns. A whole line fits in 80 columns.
const TEXT_WIDTH: usize = 54;
const TIME_WIDTH: usize = 10;

/// Standard output.
#[derive(Debug)]
pub(super) struct Screen {
    is_terminal: bool,
    colors: bool,
    /// Whether the progress line is currently displayed.
    is_waiting: bool,
    /// Whether the reader has closed standard output.
    is_unread: bool,
}

impl Screen {
    pub(super) fn new() -> Self {
        let is_terminal = io::stdout().is_terminal();
        let colors = is_terminal && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
        Self { is_terminal, colors, is_waiting: false, is_unread: false }
    }

    /// Prints plain text, which may have several lines.
    pub(super) fn text(&mut self, text: &str) {
        let clear = if std::mem::take(&mut self.is_waiting) { "\r\x1b[K" } else { "" };
        self.print_raw(&format!("{clear}{text}\n"));
    }

    /// Prints a heading.
    pub(super) fn heading(&mut self, text: &str) {
        let text = self.colored(BOLD, text);
        self.text(&format!("\n{text}"));
    }

    /// Prints a successful step and its duration.
    pub(super) fn done(&mut self, subject: &str, text: &str, took: Option<Duration>) {
        let subject = self.colored(GREEN, &format!("{subject:SUBJECT_WIDTH$}"));
        let took = took.map(|took| format!("{:>TIME_WIDTH$}", format_duration(took, Fractional)));
        self.two_columns(&subject, text, took.as_deref());
    }

    /// Prints an observed event with the current time.
    pub(super) fn event(&mut self, text: &str) {
        let now = jiff::ZonedDateTime::now().strftime("%H:%M:%S").to_string();
        let now = self.colored(DIM, &format!("{now:SUBJECT_WIDTH$}"));
        self.two_columns(&now, text, None);
    }

    /// Prints an unexpected result.
    pub(super) fn problem(&mut self, subject: &str, text: &str) {
        let subject = self.colored(YELLOW, &format!("{subject:SUBJECT_WIDTH$}"));
        self.two_columns(&subject, text, None);
    }

    /// Prints a padded subject with wrapped text beside it. An optional time follows the last line.
    fn two_columns(&mut self, subject: &str, text: &str, time: Option<&str>) {
        let width = if time.is_some() { TEXT_WIDTH } else { TEXT_WIDTH + 1 + TIME_WIDTH };
        let mut lines = wrap_text(text, width);
        if let (Some(last), Some(time)) = (lines.last_mut(), time) {
            *last = format!("{last:TEXT_WIDTH$} {}", self.colored(BOLD, time));
        }
        let indent = " ".repeat(2 + SUBJECT_WIDTH + 1);
        self.text(&format!("  {subject} {}", lines.join(&format!("\n{indent}"))));
    }

    /// Shows a progress line with the elapsed time, on a terminal only. The next output replaces it.
    pub(super) fn waiting(&mut self, description: &str, since: Duration) {
        if !self.is_terminal {
            return;
        }
        let line = format!("\r\x1b[K  … {description}  {:.1} s", since.as_secs_f32());
        self.is_waiting = true;
        self.print_raw(&line);
    }

    /// Returns whether standard output was closed (`| head`), in which case the demo should stop.
    pub(super) fn is_unread(&self) -> bool {
        self.is_unread
    }

    fn print_raw(&mut self, text: &str) {
        let mut out = io::stdout().lock();
        self.is_unread |= out.write_all(text.as_bytes()).and_then(|()| out.flush()).is_err();
    }

    fn colored(&self, color: &str, text: &str) -> String {
        if self.colors { format!("\x1b[{color}m{text}\x1b[0m") } else { text.to_owned() }
    }
}

/// Formats a count with its noun.
pub(super) fn format_count(count: usize, one: &str) -> String {
    match count {
        0 => format!("no {one}s"),
        1 => format!("1 {one}"),
        _ => format!("{count} {one}s"),
    }
}

/// Formats items as `a, b and c`.
pub(super) fn format_list<T: ToString>(items: &[T]) -> String {
    let items: Vec<String> = items.iter().map(T::to_string).collect();
    match items.as_slice() {
        [] => "none".to_owned(),
        [one] => one.clone(),
        [first @ .., last] => format!("{} and {last}", first.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_are_formatted_as_prose() {
        assert_eq!(format_list::<u16>(&[]), "none");
        assert_eq!(format_list(&[8081]), "8081");
        assert_eq!(format_list(&["a", "b", "c"]), "a, b and c");
        assert_eq!(
            [0, 1, 2].map(|count| format_count(count, "instance")),
            ["no instances", "1 instance", "2 instances"]
        );
    }

    #[test]
    fn colors_require_a_terminal() {
        let screen = Screen { is_terminal: false, colors: false, is_waiting: false, is_unread: false };
        assert_eq!(screen.colored(BOLD, "x"), "x");
        let screen = Screen { colors: true, ..screen };
        assert_eq!(screen.colored(BOLD, "x"), "\x1b[1mx\x1b[0m");
    }
}
