//! Refuses an invitation in the arguments or in a variable for something else. This precedes all parsing, so that no
//! command can quote it, resolve it as an address or pass it on.

use std::ffi::OsString;

use anyhow::bail;
use tribune_agent::config::INVITATION_VARIABLE;
use tribune_core::{INVITATION_PREFIX, contains_invitation};

/// Minimum number of characters after the prefix of a wrapped invitation. Its secret begins later, and a name
/// such as `tribune-invite-dc2` with a few more arguments ends earlier.
const WRAPPED_CHARS_MIN: usize = 100;

/// Fails if the arguments after the binary name, or one of Consul's environment variables, contain an invitation.
pub(super) fn refuse_misplaced_invitation(words: &[OsString]) -> anyhow::Result<()> {
    if let Some(index) = find_invitation(words) {
        bail!(
            "Argument {} contains an invitation, which other users can read on a command line.\n\
             To use it, run tribune join -invite-file=FILE (- for standard input), or set {INVITATION_VARIABLE}.\n\
             To revoke it, pass its ID from tribune invite list to tribune invite revoke.",
            index + 1
        );
    }
    for (name, value) in std::env::vars_os() {
        // A whole configuration may set `invitation`, and is checked when it is read.
        let is_setting = name.as_encoded_bytes().starts_with(b"CONSUL_") && name != "CONSUL_LOCAL_CONFIG";
        if is_setting && find_invitation(&[value]).is_some() {
            bail!("{} contains an invitation: set {INVITATION_VARIABLE} instead", name.display());
        }
    }
    Ok(())
}

/// Returns the index of the word in which an invitation begins, even if line wrapping has split it.
fn find_invitation(words: &[OsString]) -> Option<usize> {
    if let Some(index) = words.iter().position(|word| contains_invitation(word.as_encoded_bytes())) {
        return Some(index);
    }

    let mut joined = String::new();
    let mut word_ends = Vec::new();
    for word in words {
        joined.extend(
            word.to_string_lossy().chars().filter(|character| !character.is_whitespace() && *character != '\\'),
        );
        word_ends.push(joined.len());
    }
    let is_base64url = |byte: &u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    for (start, prefix) in joined.match_indices(INVITATION_PREFIX) {
        if joined.bytes().skip(start + prefix.len()).take_while(is_base64url).count() >= WRAPPED_CHARS_MIN {
            return word_ends.iter().position(|end| start < *end);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn find(line: &str) -> Option<usize> {
        find_invitation(&line.split(' ').map(OsString::from).collect::<Vec<_>>())
    }

    #[test]
    fn an_invitation_is_found_wherever_it_is_wrapped() {
        let invitation = format!("{INVITATION_PREFIX}{}", "aB9-_".repeat(45));
        for column in 1..invitation.len() {
            let (head, tail) = invitation.split_at(column);
            for gap in [" ", "\n", "\r\n\t", "\\\n"] {
                assert_eq!(find(&format!("join {head}{gap}{tail}")), Some(1), "{column} {gap:?}");
            }
        }
        assert_eq!(
            find("join -invite-file tribune-invite-dc2 -wan -no-start -node first-server-of-the-second-site"),
            None
        );
    }
}
