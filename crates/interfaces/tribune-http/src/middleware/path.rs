//! Path normalization as in Consul's router: percent-decodes, removes empty and dot segments, and rejects unprintable
//! characters.

use std::borrow::Cow;

use tribune_api::ApiError;
use tribune_api::kv::is_unprintable;
use tribune_api::query_parameters::decode_path_segment;

/// The result of normalizing a request path.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum NormalizedPath<'a> {
    /// The path was already normalized and can be routed.
    Clean(Cow<'a, str>),
    /// The path was not normalized; the client is redirected to this one.
    Redirect(String),
}

/// Decodes and normalizes a path.
pub(crate) fn normalize_path(raw: &str) -> Result<NormalizedPath<'_>, ApiError> {
    if is_plain(raw) {
        return Ok(NormalizedPath::Clean(Cow::Borrowed(raw)));
    }
    let path = if raw.contains('%') { decode_path_segment(raw)? } else { raw.to_owned() };
    if path.chars().any(is_unprintable) {
        return Err(ApiError::bad_request(""));
    }
    let clean = clean_segments(&path);
    Ok(if clean == path {
        NormalizedPath::Clean(Cow::Owned(path))
    } else {
        NormalizedPath::Redirect(encode_path(&clean))
    })
}

/// Returns whether a path needs no decoding or normalization, which is true of almost all paths.
fn is_plain(raw: &str) -> bool {
    let mut last = b' ';
    raw.starts_with('/')
        && raw.bytes().all(|byte| {
            let is_plain = byte.is_ascii_graphic() && byte != b'%' && !(last == b'/' && matches!(byte, b'/' | b'.'));
            last = byte;
            is_plain
        })
}

/// Removes empty, `.` and `..` segments. Keeps a trailing slash.
fn clean_segments(path: &str) -> String {
    let mut segments: Vec<&str> = Vec::new();
    for segment in path.split('/') {
        match segment {
            "" | "." => {}
            ".." => {
                segments.pop();
            }
            other => segments.push(other),
        }
    }

    let mut clean = String::with_capacity(path.len());
    for segment in &segments {
        clean.push('/');
        clean.push_str(segment);
    }
    if clean.is_empty() || path.ends_with('/') {
        clean.push('/');
    }
    clean
}

/// Percent-encodes the characters that are not allowed in a `Location` header.
pub(crate) fn encode_path(path: &str) -> String {
    const HEX: &[u8; 16] = b"0123456789ABCDEF";
    let mut out = String::with_capacity(path.len());
    for byte in path.bytes() {
        if byte.is_ascii_alphanumeric() || b"/-_.~$&+,:;=@!*'()".contains(&byte) {
            out.push(char::from(byte));
        } else {
            out.push('%');
            out.push(char::from(HEX[usize::from(byte >> 4)]));
            out.push(char::from(HEX[usize::from(byte & 15)]));
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_cleaning_matches_go() {
        for path in ["/", "/v1/kv/a", "/v1/kv/", "/v1/kv/a..b/.c"] {
            assert_eq!(normalize_path(path), Ok(NormalizedPath::Clean(Cow::Borrowed(path))));
        }
        assert_eq!(normalize_path("/v1/kv/a%20b%c3%a4"), Ok(NormalizedPath::Clean("/v1/kv/a bä".into())));

        for (raw, moved) in [
            ("/v1//kv", "/v1/kv"),
            ("/v1/./kv/", "/v1/kv/"),
            ("/v1/kv/a/../b", "/v1/kv/b"),
            ("/../..", "/"),
            ("//", "/"),
            ("/v1/kv/a%2f%2fb%20c", "/v1/kv/a/b%20c"),
            ("/v1/%2e%2e/kv", "/kv"),
        ] {
            assert_eq!(normalize_path(raw), Ok(NormalizedPath::Redirect(moved.to_owned())), "{raw}");
        }
    }

    #[test]
    fn malformed_paths_are_rejected() {
        for raw in ["/v1/kv/%01", "/a%0a", "/a%7f", "/%e2%80%a8"] {
            let error = normalize_path(raw).unwrap_err();
            assert_eq!((error.status, error.message.as_str()), (400, ""), "{raw}");
        }
        assert_eq!(normalize_path("/%zz").unwrap_err().status, 400);
        assert_eq!(normalize_path("/%ff").unwrap_err().status, 400);
    }
}
