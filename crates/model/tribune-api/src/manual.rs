//! References to the manual in messages.

/// Where users of this build find the manual. `packaging/build` sets it to the published address or the packaged copy.
const LOCATION: &str = match option_env!("TRIBUNE_MANUAL") {
    Some(location) => location,
    None => "docs/ in the source code",
};

/// Returns the words with which a message names the section that has this heading.
pub fn manual_section(heading: &str) -> String {
    format!("\"{heading}\" in the manual ({LOCATION})")
}
