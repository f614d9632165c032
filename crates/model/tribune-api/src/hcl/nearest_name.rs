//! "Did you mean" suggestions for unknown names.

/// Returns the known name closest to `name` by edit distance, if any is close enough.
pub fn nearest_name<'a>(name: &str, known: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    let tolerated = (name.chars().count() / 3).max(1);
    let plain = |name: &str| name.to_lowercase().replace('-', "_");
    let normalized = plain(name);
    known
        .map(|known| (strsim::damerau_levenshtein(&normalized, &plain(known)), known))
        .filter(|(distance, _)| *distance <= tolerated)
        .min_by_key(|(distance, _)| *distance)
        .map(|(_, known)| known)
}
