//! Text table formatting for commands and the demo.

use tribune_core::is_terminal_control;
use unicode_width::UnicodeWidthStr as _;

/// A longer cell is truncated, unless it is in the last column, because it would widen every row. A DNS name fits.
const CELL_CHARACTERS_MAX: usize = 256;

/// Formats rows as left-aligned columns separated by two spaces, without trailing whitespace. The first row is the
/// header. A cell may contain anything, and stays in its row and its column.
pub(crate) fn align_columns(rows: &[Vec<String>]) -> String {
    align_columns_with_gap(rows, 2)
}

/// Like [`align_columns`], with `gap` spaces between the columns.
pub(crate) fn align_columns_with_gap(rows: &[Vec<String>], gap: usize) -> String {
    let count = rows.iter().map(Vec::len).max().unwrap_or(0);
    let show = |(column, cell): (usize, &String)| {
        if column + 1 == count { replace_controls(cell) } else { shorten(cell, CELL_CHARACTERS_MAX) }
    };
    let rows: Vec<Vec<String>> = rows.iter().map(|row| row.iter().enumerate().map(show).collect()).collect();
    let length = |cell: Option<&String>| cell.map_or(0, |text| text.width());
    let widths: Vec<usize> =
        (0..count).map(|column| rows.iter().map(|row| length(row.get(column))).max().unwrap_or(0)).collect();

    let mut text = String::new();
    for row in &rows {
        let mut line = String::new();
        let mut padding = 0;
        for (cell, width) in row.iter().zip(&widths) {
            line.push_str(&" ".repeat(padding));
            line.push_str(cell);
            padding = width - cell.width() + gap;
        }
        text.push_str(line.trim_end());
        text.push('\n');
    }
    text
}

/// Appends spaces until `text` fills `width` columns of a terminal. `format!` counts characters instead, although a
/// Chinese one takes two columns.
pub(crate) fn pad(text: &str, width: usize) -> String {
    format!("{text}{}", " ".repeat(width.saturating_sub(text.width())))
}

/// Replaces control characters with spaces, so that text stays on its line and has the width of its characters.
pub(crate) fn replace_controls(text: &str) -> String {
    text.replace(is_terminal_control, " ")
}

/// Like [`replace_controls`], and replaces what follows the first `characters_max` characters with an ellipsis.
pub(crate) fn shorten(text: &str, characters_max: usize) -> String {
    match text.char_indices().nth(characters_max) {
        Some((end, _)) => replace_controls(&text[..end]) + "…",
        None => replace_controls(text),
    }
}

/// Wraps text at word boundaries to `width` columns. A longer word gets its own line.
pub(crate) fn wrap_text(text: &str, width: usize) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    let words: Vec<&str> = text.split_whitespace().collect();
    for (position, &word) in words.iter().enumerate() {
        // A quoted command starts a new line if it then fits, so that it can be copied.
        let quotation = quotation_width(&words[position..]).filter(|quotation| *quotation <= width);
        let needed = quotation.unwrap_or_else(|| word.width());
        match lines.last_mut() {
            Some(line) if line.width() + 1 + needed <= width => {
                line.push(' ');
                line.push_str(word);
            }
            _ => lines.push(word.to_owned()),
        }
    }
    lines
}

/// Returns the width of the text in backticks that starts with the first word and continues after it, if there is one.
fn quotation_width(words: &[&str]) -> Option<usize> {
    let (first, rest) = words.split_first()?;
    if first.trim_start_matches('(').rfind('`') != Some(0) {
        return None;
    }
    let last = rest.iter().position(|word| word.contains('`'))?;
    Some(first.width() + rest[..=last].iter().map(|word| 1 + word.width()).sum::<usize>())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row<const N: usize>(cells: [&str; N]) -> Vec<String> {
        cells.map(str::to_owned).into()
    }

    #[test]
    fn lines_break_between_words() {
        assert_eq!(wrap_text(" aa bb  cc dddddd e ", 5), ["aa bb", "cc", "dddddd", "e"]);
        assert_eq!(wrap_text("run `a b`, or `c d e f g`", 8), ["run", "`a b`,", "or `c d", "e f g`"]);
        assert!(wrap_text("", 5).is_empty());
    }

    #[test]
    fn a_cell_can_neither_add_a_row_nor_widen_the_others_without_limit() {
        let long = "x".repeat(70_000);
        let table = align_columns(&[row([&long, "a\nb"]), row(["c", &long])]);
        let expected = format!("{}…  a b\nc{}  {long}\n", &long[..256], " ".repeat(256));
        assert!(table == expected);
    }

    #[test]
    fn a_wide_character_takes_two_columns() {
        assert_eq!(align_columns(&[row(["订单", "a"]), row(["web", "b"])]), "订单  a\nweb   b\n");
        assert_eq!(wrap_text("订单 支付", 8), ["订单", "支付"]);
        assert_eq!(pad("订单", 6), "订单  ");
    }

    #[test]
    fn columns_fit_their_widest_cell_without_trailing_spaces() {
        let rows = [row(["Node", "Address", "Meta"]), row(["alpha", "10.0.0.1", ""]), row(["ä", "", "x=y"])];
        assert_eq!(align_columns(&rows), "Node   Address   Meta\nalpha  10.0.0.1\nä                x=y\n");
    }
}
