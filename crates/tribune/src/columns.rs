//! Text table formatting for commands and the demo.

/// Formats rows as left-aligned columns separated by two spaces, without trailing whitespace. The first row is the
/// header.
pub(crate) fn align_columns(rows: &[Vec<String>]) -> String {
    align_columns_with_gap(rows, 2)
}

/// Like [`align_columns`], with `gap` spaces between the columns.
pub(crate) fn align_columns_with_gap(rows: &[Vec<String>], gap: usize) -> String {
    let gap = " ".repeat(gap);
    let count = rows.iter().map(Vec::len).max().unwrap_or(0);
    let length = |cell: Option<&String>| cell.map_or(0, |text| text.chars().count());
    let widths: Vec<usize> =
        (0..count).map(|column| rows.iter().map(|row| length(row.get(column))).max().unwrap_or(0)).collect();
    let mut text = String::new();
    for row in rows {
        let cells = row.iter().zip(&widths).map(|(cell, &width)| format!("{cell:width$}"));
        text.push_str(cells.collect::<Vec<_>>().join(gap.as_str()).trim_end());
        text.push('\n');
    }
    text
}

/// Wraps text at word boundaries to `width` columns. A longer word gets its own line.
pub(crate) fn wrap_text(text: &str, width: usize) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    let words: Vec<&str> = text.split_whitespace().collect();
    for (position, &word) in words.iter().enumerate() {
        // A quoted command starts a new line if it then fits, so that it can be copied.
        let quotation = quotation_width(&words[position..]).filter(|quotation| *quotation <= width);
        let needed = quotation.unwrap_or_else(|| word.chars().count());
        match lines.last_mut() {
            Some(line) if line.chars().count() + 1 + needed <= width => {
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
    Some(first.chars().count() + rest[..=last].iter().map(|word| 1 + word.chars().count()).sum::<usize>())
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
    fn columns_fit_their_widest_cell_without_trailing_spaces() {
        let rows = [row(["Node", "Address", "Meta"]), row(["alpha", "10.0.0.1", ""]), row(["ä", "", "x=y"])];
        assert_eq!(align_columns(&rows), "Node   Address   Meta\nalpha  10.0.0.1\nä                x=y\n");
    }
}
