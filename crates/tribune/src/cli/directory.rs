//! The directory that `tribune export` writes and `tribune apply` reads, and the objects that it describes.
//!
//! ```text
//! tribune.hcl                     the directory's identity
//! policies/, roles/               global objects, which belong to the primary
//! datacenters/NAMES/FOLDER/       the objects of one datacenter, of several (`ams,fra`) or of all (`_all`)
//! ```
//!
//! [`kind`] decodes a file and an API response into the same canonical form, so that the two can be compared. Files
//! with other defaults, order or spelling than the server's therefore show no difference.

pub(super) mod files;
pub(super) mod kind;
pub(super) mod load;
pub(super) mod object;
pub(super) mod secret;
pub(super) mod site;

/// Formats a count with its noun, such as `1 change` or `3 changes`.
pub(super) fn counted(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// Returns ` (did you mean NAME?)` for the known name that is nearest to `name`, or nothing.
pub(super) fn suggestion<'a>(name: &str, known: impl Iterator<Item = &'a str>) -> String {
    let nearest = tribune_api::hcl::nearest_name(name, known);
    nearest.map(|nearest| format!(" (did you mean {nearest}?)")).unwrap_or_default()
}
