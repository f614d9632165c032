//! Text table formatting for commands and the demo.

/// Formats rows as left-aligned columns separated by two spaces, without trailing whitespace. The first row is the
/// header.
pub(crate) fn align_columns(rows: &[Vec<String>]) -> String {
    let count = rows.iter().map(Vec::len).max().unwrap_or(0);
    let length = |cell: Option<&String>| cell.map_or(0, |text| text.chars().count());
    let widths: Vec<usize> =
        (0..count).map(|column| rows.iter().map(|row| length(row.get(column))).max().unwrap_or(0)).collect();
    let mut text = String::new();
    for row in rows {
        let cells = row.iter().zip(&widths).map(|(cell, &width)| format!("{cell:width$}"));
        text.push_str(cells.collect::<Vec<_>>().join("  ").trim_end());
        text.push('\n');
    }
    text
}

/// Wraps text at word boundaries to `width` columns. A longer word gets its own line.
pub(crate) fn wrap_text(text: &str, width: usize) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split_whitespace() {
        match lines.last_mut() {
            Some(line) if line.chars().count() + 1 + word.chars().count() <= width => {
                line.push(' ');
                line.push_str(word);
            }
            _ => lines.push(word.to_owned()),
        }
    }
    lines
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
        assert!(wrap_text("", 5).is_empty());
    }

    #[test]
    fn columns_fit_their_widest_cell_without_trailing_spaces() {
        let rows = [row(["Node", "Address", "Meta"]), row(["alpha", "10.0.0.1", ""]), row(["ä", "", "x=y"])];
        assert_eq!(align_columns(&rows), "Node   Address   Meta\nalpha  10.0.0.1\nä                x=y\n");
    }
}
