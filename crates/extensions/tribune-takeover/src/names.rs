//! Lists of names in messages for the operator.

/// Maximum number of names in one finding.
const NAMES_MAX: usize = 10;

pub(crate) fn list_names(names: &[String]) -> String {
    let more = names.len().checked_sub(NAMES_MAX).filter(|more| *more > 0).map(|more| format!(" and {more} more"));
    names[..names.len().min(NAMES_MAX)].join(", ") + &more.unwrap_or_default()
}
