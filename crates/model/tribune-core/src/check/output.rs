//! Truncation of check output.

use std::borrow::Cow;

/// Default output limit in bytes: enough to diagnose a failure, and small enough to store for 100,000 checks.
pub const OUTPUT_BYTES_DEFAULT: usize = 4096;

/// Returns `text` if it fits in `bytes_max`, or else a prefix followed by a note of the full length.
pub fn truncate_output(text: &str, bytes_max: usize) -> Cow<'_, str> {
    if text.len() <= bytes_max {
        return Cow::Borrowed(text);
    }
    let end = text.floor_char_boundary(bytes_max);
    Cow::Owned(format!("{} ... (captured {} of {} bytes)", &text[..end], end, text.len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_output_is_truncated_at_a_char_boundary() {
        assert_eq!(truncate_output("all is well", 11), "all is well");
        assert_eq!(truncate_output("ääää", 3), "ä ... (captured 2 of 8 bytes)");
    }
}
