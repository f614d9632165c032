//! The documented differences between the blocking queries of Tribune and those of Consul.

use crate::fixtures::wakeup_cases::rows;

/// Returns the documented differences, as pairs of the start of a target and the name of a write.
pub(super) fn differences() -> Vec<(String, String)> {
    let mut pairs = Vec::new();
    for row in rows("docs/reference/consul-compatibility.md")
        .iter()
        .filter(|row| row[0].starts_with("`/v1/") && row.len() == 3)
    {
        let route = row[0].trim_matches('`');
        pairs.extend(row[1].split('`').skip(1).step_by(2).map(|write| (route.to_owned(), write.to_owned())));
    }
    pairs
}
