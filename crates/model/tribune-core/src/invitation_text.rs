//! Recognizes invitations in arbitrary text, so that one in the wrong place can be refused or hidden.
//!
//! Nothing is decoded, because an invitation that was truncated or converted to lowercase still reveals its secret.

use std::ops::Range;

/// Makes invitations recognizable to people and to secret scanners.
pub const INVITATION_PREFIX: &str = "tribune-invite-";

/// Minimum length of a word that counts as an invitation. It exceeds a DNS label, so names such as `tribune-invite-dc2`
/// remain usable, and it ends well before the secret begins.
const WORD_BYTES_MIN: usize = 64;

/// Returns whether any part of `text` looks like an invitation.
pub fn contains_invitation(text: impl AsRef<[u8]>) -> bool {
    let bytes = text.as_ref();
    if bytes.len() < WORD_BYTES_MIN {
        return false;
    }
    // Every request passes here, and `contains` is much faster than a search for the position.
    let text = String::from_utf8_lossy(bytes);
    text.contains(INVITATION_PREFIX) && find_encoded_part(&text).is_some()
}

/// Returns `text` with a placeholder for everything that follows the prefix of each invitation.
pub fn hide_invitations(mut text: &str) -> String {
    let mut shown = String::with_capacity(text.len());
    while let Some(encoded) = find_encoded_part(text) {
        shown.push_str(&text[..encoded.start]);
        shown.push_str("<hidden>");
        text = &text[encoded.end..];
    }
    shown.push_str(text);
    shown
}

/// Returns the position of the first invitation, without its prefix.
fn find_encoded_part(text: &str) -> Option<Range<usize>> {
    let is_base64url = |character: &char| character.is_ascii_alphanumeric() || matches!(character, '-' | '_');
    for (start, prefix) in text.match_indices(INVITATION_PREFIX) {
        let word_bytes = text[start..].chars().take_while(is_base64url).count();
        if word_bytes >= WORD_BYTES_MIN {
            return Some(start + prefix.len()..start + word_bytes);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invitations_are_found_and_hidden_anywhere_in_a_text() {
        let invitation = format!("{INVITATION_PREFIX}{}", "aB9-_".repeat(10));
        for pattern in ["@", "é\"@\"é", "http://@:8500/@", "x@", "tribune-invite-dc2 @\n"] {
            let text = pattern.replace('@', &invitation);
            assert!(contains_invitation(&text), "{pattern}");
            assert_eq!(hide_invitations(&text), pattern.replace('@', "tribune-invite-<hidden>"));
        }
        assert!(contains_invitation([b"\xff".as_slice(), invitation.as_bytes()].concat()));
    }

    #[test]
    fn a_host_name_with_the_prefix_is_no_invitation() {
        let name = format!("{INVITATION_PREFIX:a<63}.example.com");
        assert!(!contains_invitation(&name));
        assert_eq!(hide_invitations(&name), name);
    }
}
