//! The names of keys and folders in links, headings and breadcrumbs.
//!
//! A key may have any name. One that ends in a slash shares its path with a folder, and one such as `a//b` can only be
//! written by a transaction.

use http::StatusCode;
use maud::{Html, html};
use tribune_api::kv::{check_key_name, is_unprintable};

use crate::api::ApiFailure;
use crate::page_request::PageRequest;

/// The parameter that selects a key instead of the folder of the same name.
pub(crate) const KEY_PARAMETER: &str = "key";

/// Returns the URL of a key's page.
pub(crate) fn link(request: &PageRequest, name: &str) -> String {
    let link = request.link_below("kv", name);
    if name.ends_with('/') { format!("{link}?{KEY_PARAMETER}=1") } else { link }
}

/// Returns the URL of a folder's page. The empty prefix is the top level.
pub(crate) fn folder_link(request: &PageRequest, prefix: &str) -> String {
    if prefix.is_empty() { request.link(&["kv"]) } else { request.link_below("kv", prefix) }
}

/// Returns the prefix of the folder that lists a key.
pub(crate) fn folder_of(name: &str) -> &str {
    &name[..name.rfind('/').map_or(0, |at| at + 1)]
}

/// Returns the prefix of the folder above a key or a folder.
pub(crate) fn parent_of(name: &str) -> &str {
    folder_of(name.strip_suffix('/').unwrap_or(name))
}

/// Returns the last path segment without its trailing slash, or the slash if that is all.
pub(crate) fn last_part(name: &str) -> &str {
    let part = &name[parent_of(name).len()..];
    part.strip_suffix('/').filter(|part| !part.is_empty()).unwrap_or(part)
}

/// Returns a name as it is, or quoted and escaped if a page would hide a part of it.
pub(crate) fn visible(name: &str) -> String {
    let is_hidden = name.trim() != name || name.contains("  ") || name.contains(is_unprintable);
    if is_hidden { format!("{name:?}") } else { name.to_owned() }
}

/// Renders breadcrumb links to the folders above a key or a folder.
pub(crate) fn path(request: &PageRequest, name: &str) -> Html {
    let above = parent_of(name);
    let folders: Vec<&str> = above.match_indices('/').map(|(at, _)| &above[..=at]).collect();
    html! {
        nav.path aria-label="Breadcrumb" {
            @if !name.is_empty() { a rel=[folders.is_empty().then_some("up")] href=(folder_link(request, "")) { "Keys" } }
            @for folder in folders {
                " / " a rel=[(folder == above).then_some("up")] href=(folder_link(request, folder)) { (visible(last_part(folder))) }
            }
        }
    }
}

/// Fails for a name that a new key must not get, because clients could not read it.
pub(crate) fn require_valid(name: &str) -> Result<(), ApiFailure> {
    check_key_name(name)
        .map_err(|reason| ApiFailure::new(StatusCode::BAD_REQUEST, format!("{name:?} is not a valid name: {reason}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_name_has_a_parent_and_a_last_part() {
        for (name, parent, part) in [
            ("a", "", "a"),
            ("a/b", "a/", "b"),
            ("a/b/", "a/", "b"),
            ("a//b", "a//", "b"),
            ("a//", "a/", "/"),
            ("/a", "/", "a"),
            ("/", "", "/"),
        ] {
            assert_eq!((parent_of(name), last_part(name)), (parent, part), "{name}");
        }
    }

    #[test]
    fn invisible_parts_of_a_name_are_shown() {
        assert_eq!(["a b", "a ", "a  b", "a\n"].map(visible), ["a b", r#""a ""#, r#""a  b""#, r#""a\n""#]);
    }
}
