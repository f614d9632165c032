//! Describes the changes of invitations in the history, from the definitions that it records.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use tribune_core::acl::Invitation;

/// Says what happened to an invitation, as in `used by web-1 (client, uses: 1 of 10)`. `definition` is the change's
/// value, in base64. Returns `None` if it is not that of an invitation.
pub fn describe_invitation_change(definition: &str) -> Option<String> {
    let text = String::from_utf8(BASE64_STANDARD.decode(definition).ok()?).ok()?;
    let field = |name: &str| text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
    let action = match (field(Invitation::REVOKED_FIELD), field(Invitation::LAST_USER_FIELD)) {
        (Some(_), _) => "revoked".to_owned(),
        (None, Some(user)) => format!("used by {user}"),
        (None, None) => "created".to_owned(),
    };
    Some(format!("{action} ({}, uses: {})", field(Invitation::ROLE_FIELD)?, field(Invitation::USES_FIELD)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn creation_use_and_revocation_are_distinguished() {
        for (definition, expected) in [
            ("role: server\nlifetime: 60 s\nuses: 0 of 2\n", Some("created (server, uses: 0 of 2)")),
            ("role: client\nuses: 1 of 2\nlast used by: web-1\n", Some("used by web-1 (client, uses: 1 of 2)")),
            ("role: client\nuses: 1 of 2\nlast used by: web-1\nrevoked: yes\n", Some("revoked (client, uses: 1 of 2)")),
            ("name: billing\n", None),
        ] {
            assert_eq!(describe_invitation_change(&BASE64_STANDARD.encode(definition)).as_deref(), expected);
        }
    }
}
