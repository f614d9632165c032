//! Human-readable output for ACL objects: labeled fields, then lists, then free text.

use serde::Serialize;
use tribune_api::json;

use crate::cli::output::replace_controls;

/// An object that commands can print.
pub(in crate::cli) trait PrintableObject: Serialize {
    /// The field used as the heading of a list entry. With `None`, list entries use the single-object format.
    const HEADING: Option<&'static str>;
    /// Column at which values start in the single-object format.
    const LABEL_WIDTH: usize = 14;

    /// Describes the object. Includes indexes and the hash only if `meta` is set.
    fn describe(&self, meta: bool) -> ObjectText;
}

/// Formats a list of objects, followed by a blank line unless it is empty.
pub(super) fn format_list<T: PrintableObject>(objects: &[T], meta: bool) -> String {
    let format_entry = |object: &T| match T::HEADING {
        Some(heading) => object.describe(meta).format_entry(heading),
        None => object.describe(meta).format(T::LABEL_WIDTH),
    };
    let entries: Vec<String> = objects.iter().map(format_entry).collect();
    let between = if T::HEADING.is_some() { "" } else { "\n" };
    entries.join(between) + if entries.is_empty() { "" } else { "\n" }
}

/// The text representation of an object.
#[derive(Debug, Default)]
pub(in crate::cli) struct ObjectText {
    /// Labels and values.
    fields: Vec<(&'static str, String)>,
    /// Titles and the lines below them.
    lists: Vec<(&'static str, Vec<String>)>,
    /// Text appended verbatim.
    ending: String,
}

/// Indentation of list entries and of the lines under a title.
const INDENT: &str = "   ";

/// Column at which values start in list entries with headings.
const LIST_LABEL_WIDTH: usize = 14;

impl ObjectText {
    pub(super) fn field(mut self, label: &'static str, value: impl ToString) -> Self {
        self.fields.push((label, replace_controls(&value.to_string())));
        self
    }

    /// Adds a field unless its value is missing or empty.
    pub(super) fn field_if_set(self, label: &'static str, value: Option<impl ToString>) -> Self {
        match value.map(|value| value.to_string()).filter(|text| !text.is_empty()) {
            Some(text) => self.field(label, text),
            None => self,
        }
    }

    /// Adds a field whose value is a bulleted item on the next line, unless it is missing.
    pub(super) fn item_if_set(mut self, label: &'static str, item: Option<String>) -> Self {
        if let Some(item) = item {
            self.fields.push((label, format!("\n{INDENT}- {}", replace_controls(&item))));
        }
        self
    }

    /// Adds the hash and indexes if `enabled` is set. Not every object has a hash.
    pub(super) fn meta_if(self, enabled: bool, hash: &str, created: u64, modified: u64) -> Self {
        if !enabled {
            return self;
        }
        let text = self.field_if_set("Hash", Some(hex_of_base64(hash)));
        text.field("Create Index", created).field("Modify Index", modified)
    }

    /// Adds an optional timestamp, given in the API's format (`2026-12-20T05:07:14.37Z`).
    pub(super) fn time(self, label: &'static str, time: Option<&str>) -> Self {
        self.field_if_set(label, time.map(format_time))
    }

    /// Adds a titled list unless it is empty.
    pub(super) fn list(mut self, title: &'static str, lines: Vec<String>) -> Self {
        if !lines.is_empty() {
            self.lists.push((title, lines.iter().map(|line| replace_controls(line)).collect()));
        }
        self
    }

    pub(super) fn ending(mut self, text: impl Into<String>) -> Self {
        self.ending = text.into();
        self
    }

    /// Appends a value as JSON, indented by two spaces.
    pub(super) fn ending_json(self, title: &str, value: &impl Serialize) -> Self {
        let json = json::to_vec(value, json::Layout::Pretty).unwrap_or_default();
        let json = String::from_utf8_lossy(&json);
        // The encoder indents by four spaces. Newlines inside values are escaped, so halving is safe.
        let lines = json.lines().map(|line| &line[(line.len() - line.trim_start().len()) / 2..]);
        let text = lines.collect::<Vec<_>>().join("\n");
        self.ending(format!("{title}:\n{text}"))
    }

    /// Formats a single object, with values starting at column `width`.
    pub(super) fn format(&self, width: usize) -> String {
        // Consul indents a bulleted item further here than in a list.
        self.lines(width, None).replace(&format!("\n{INDENT}- "), &format!("\n{INDENT}  - ")) + &self.ending
    }

    /// Formats a list entry under the value of the `heading` field.
    pub(super) fn format_entry(&self, heading: &str) -> String {
        let title = self.fields.iter().find(|(label, _)| *label == heading).map_or("", |(_, value)| value);
        let lines = self.lines(LIST_LABEL_WIDTH, Some(heading));
        std::iter::once(format!("{title}:\n")).chain(lines.lines().map(|line| format!("{INDENT}{line}\n"))).collect()
    }

    fn lines(&self, width: usize, without: Option<&str>) -> String {
        let mut text = String::new();
        for (label, value) in self.fields.iter().filter(|(label, _)| Some(*label) != without) {
            text.push_str(&format!("{:1$} {value}\n", format!("{label}:"), width - 1));
        }
        for (title, lines) in &self.lists {
            text.push_str(&format!("{title}:\n"));
            lines.iter().for_each(|line| text.push_str(&format!("{INDENT}{line}\n")));
        }
        text
    }
}

/// Converts a hash from the API's base64 to hexadecimal for display.
fn hex_of_base64(text: &str) -> String {
    use base64::Engine as _;
    let bytes = base64::engine::general_purpose::STANDARD.decode(text);
    bytes.map_or_else(|_| text.to_owned(), hex::encode)
}

/// Formats a timestamp like Consul's commands.
fn format_time(text: &str) -> String {
    let Some((day, time)) = text.split_once('T') else { return text.to_owned() };
    if let Some(time) = time.strip_suffix('Z') {
        return format!("{day} {time} +0000 UTC");
    }
    match time.rfind(['+', '-']) {
        Some(at) => {
            let zone = time[at..].replace(':', "");
            format!("{day} {} {zone} {zone}", &time[..at])
        }
        None => text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn objects_are_formatted_singly_and_in_lists() {
        let object = ObjectText::default().field("ID", 7).field("Name", "a").field_if_set("Type", None::<&str>);
        let object = object.meta_if(true, "AP8=", 1, 2).list("Roles", vec!["r".into()]).list("Policies", vec![]);
        let whole = "\
ID:           7
Name:         a
Hash:         00ff
Create Index: 1
Modify Index: 2
Roles:
   r
end";

        let object = object.ending("end");
        assert_eq!(object.format(14), whole);
        let entry = "\
a:
   ID:           7
   Hash:         00ff
   Create Index: 1
   Modify Index: 2
   Roles:
      r
";
        assert_eq!(object.format_entry("Name"), entry);
        let config = ObjectText::default().ending_json("Config", &serde_json::json!({"a": {"b": ["<\n  "]}}));
        assert_eq!(config.format(9), "Config:\n{\n  \"a\": {\n    \"b\": [\n      \"\\u003c\\n  \"\n    ]\n  }\n}");
    }

    #[test]
    fn times_use_gos_format() {
        assert_eq!(format_time("2026-12-20T05:07:14.37Z"), "2026-12-20 05:07:14.37 +0000 UTC");
        assert_eq!(format_time("2026-12-20T05:07:14+01:30"), "2026-12-20 05:07:14 +0130 +0130");
        assert_eq!(format_time("soon"), "soon");
    }
}
