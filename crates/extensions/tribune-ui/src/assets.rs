//! The stylesheet, script and icon. They are embedded in the binary, so pages load no external resources.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::LazyLock;

use axum::extract::Path;
use axum::response::{IntoResponse, Response};
use http::header::{CACHE_CONTROL, CONTENT_TYPE};
use http::{HeaderMap, StatusCode};

use crate::page_request::compress;

/// The stylesheets as one file. A later rule overrides an earlier one.
const STYLE: &str = concat!(
    include_str!("assets/style.css"),
    include_str!("assets/editor.css"),
    include_str!("assets/tables.css"),
    include_str!("assets/history.css"),
    include_str!("assets/keys.css"),
    include_str!("assets/federation.css"),
    include_str!("assets/narrow.css"),
);
/// The scripts as one file. They share nothing but the page.
const SCRIPT: &str = concat!(
    include_str!("assets/live.js"),
    include_str!("assets/forms.js"),
    include_str!("assets/editor.js"),
    include_str!("assets/shortcuts.js"),
);
const ICON: &str = include_str!("assets/icon.svg");

/// A hash of all assets, which lets browsers cache them indefinitely.
static VERSION: LazyLock<String> = LazyLock::new(|| {
    let mut hasher = DefaultHasher::new();
    (STYLE, SCRIPT, ICON).hash(&mut hasher);
    format!("{:x}", hasher.finish())
});

/// Returns the URL of an asset, relative to the content path.
pub(crate) fn asset_path(name: &str) -> String {
    format!("assets/{name}?v={}", *VERSION)
}

pub(crate) async fn get_asset(Path(name): Path<String>, headers: HeaderMap) -> Response {
    let (kind, text) = match name.as_str() {
        "style.css" => ("text/css; charset=utf-8", STYLE),
        "script.js" => ("text/javascript; charset=utf-8", SCRIPT),
        "icon.svg" => ("image/svg+xml", ICON),
        _ => return StatusCode::NOT_FOUND.into_response(),
    };
    let known = [(CONTENT_TYPE, kind), (CACHE_CONTROL, "public, max-age=31536000, immutable")];
    compress((known, text).into_response(), text.into(), &headers)
}
