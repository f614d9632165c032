//! Refuses an invitation in the arguments or in a variable for something else. This precedes all parsing, so that no
//! command can quote it, resolve it as an address or pass it on.

use std::ffi::OsString;

use anyhow::bail;
use tribune_agent::config::INVITATION_VARIABLE;
use tribune_core::contains_invitation;

/// Fails if the arguments after the binary name, or one of Consul's environment variables, contain an invitation.
pub(super) fn refuse_misplaced_invitation(words: &[OsString]) -> anyhow::Result<()> {
    if let Some(index) = words.iter().position(|word| contains_invitation(word.as_encoded_bytes())) {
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
        if is_setting && contains_invitation(value.as_encoded_bytes()) {
            bail!("{} contains an invitation: set {INVITATION_VARIABLE} instead", name.display());
        }
    }
    Ok(())
}
