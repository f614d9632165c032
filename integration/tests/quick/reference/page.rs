//! Reads, compares and rewrites the Markdown pages of the reference.

use std::fs;
use std::path::PathBuf;

const REGION_START: &str = "<!-- generated:";
const REGION_END: &str = "<!-- end -->\n";

/// A file in `docs/reference`.
pub(crate) struct Page {
    path: PathBuf,
    pub(crate) text: String,
}

impl Page {
    pub(crate) fn read(name: &str) -> Self {
        let path = crate::repository().join("docs/reference").join(name);
        Self { text: fs::read_to_string(&path).unwrap(), path }
    }

    /// Returns the argument of each `<!-- generated: ARGUMENT -->` marker.
    pub(crate) fn region_arguments(&self) -> impl Iterator<Item = &str> {
        self.text.split(REGION_START).skip(1).map(|region| region.split_once("-->").unwrap().0)
    }

    /// Expects each marker to be followed by the result of `generate` for its argument.
    pub(crate) fn expect_regions(&self, generate: impl Fn(&str) -> String) {
        let mut parts = self.text.split(REGION_START);
        let mut expected = parts.next().unwrap().to_owned();
        for part in parts {
            let (argument, rest) = part.split_once("-->").unwrap();
            let (_, handwritten) = rest.split_once(REGION_END).expect("a generated region has an end marker");
            let generated = generate(argument);
            expected += &format!("{REGION_START}{argument}-->\n\n{}\n\n{REGION_END}{handwritten}", generated.trim());
        }
        self.expect(&expected);
    }

    /// Fails if the page differs from `expected`, or rewrites it if `UPDATE` is set.
    pub(crate) fn expect(&self, expected: &str) {
        if self.text == expected {
            return;
        }
        if std::env::var_os("UPDATE").is_some() {
            return fs::write(&self.path, expected).unwrap();
        }
        let equal = self.text.lines().zip(expected.lines()).take_while(|(old, new)| old == new).count();
        let [old, new] = [&self.text, expected].map(|text| text.lines().nth(equal).unwrap_or_default());
        panic!("{}:{} is out of date; UPDATE=1 rewrites it\n-{old}\n+{new}", self.path.display(), equal + 1);
    }
}

/// Returns a page without its generated regions, and without the table rows that tests require of it.
pub(crate) fn without_generated_text(text: &str) -> String {
    let mut parts = text.split(REGION_START);
    let mut written = parts.next().unwrap().to_owned();
    for part in parts {
        written += part.split_once(REGION_END).expect("a generated region has an end marker").1;
    }
    let is_required_row = |line: &str| line.starts_with("| `consul_") || line.contains("| `/");
    written.split_inclusive('\n').filter(|line| !is_required_row(line)).collect()
}

/// Returns the trimmed cells of a table row, or nothing for any other line.
pub(crate) fn cells(line: &str) -> Vec<&str> {
    let row = line.trim_end().strip_prefix('|').and_then(|row| row.strip_suffix('|'));
    row.map(|row| row.split('|').map(str::trim).collect()).unwrap_or_default()
}

/// Escapes help text for a table cell or a paragraph. Code spans are kept.
pub(crate) fn escape(text: &str) -> String {
    let escape_span = |(number, span): (usize, &str)| match number % 2 {
        0 => span.replace('<', "&lt;").replace('*', "\\*").replace('[', "\\["),
        _ => span.to_owned(),
    };
    text.split('`').enumerate().map(escape_span).collect::<Vec<_>>().join("`").replace('|', "\\|")
}
