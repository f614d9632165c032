//! Lists of names in messages for the operator.

/// Maximum number of names in one finding.
const NAMES_MAX: usize = 10;

/// The same for a list that the operator has to work through.
const MANY_NAMES_MAX: usize = 100;

pub(crate) fn list_names(names: &[String]) -> String {
    list_first(names, NAMES_MAX)
}

pub(crate) fn list_many_names(names: &[String]) -> String {
    list_first(names, MANY_NAMES_MAX)
}

pub(crate) fn list_first(names: &[String], count: usize) -> String {
    let more = names.len().checked_sub(count).filter(|more| *more > 0).map(|more| format!(" and {more} more"));
    names[..names.len().min(count)].join(", ") + &more.unwrap_or_default()
}
