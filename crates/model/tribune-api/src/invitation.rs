//! Invitations: the line that is handed to a new host, and the bodies of `/v1/tribune/invitations`.
//!
//! The calls that redeem an invitation are not part of the HTTP API.

mod code;
mod expulsion;
mod history;
mod request;

use serde::{Deserialize, Serialize};
use tribune_core::Timestamp;
use tribune_core::acl::{Invitation, InvitationStatus, InvitedRole};

use crate::acl::OriginBody;
use crate::timestamp::format_rfc3339;

pub use code::{INVITATION_ADDRESSES_MAX, INVITATION_BYTES_MAX, InvalidInvitation, InvitationCode};
pub use expulsion::{EnrolledHostBody, ExpulsionBody};
pub use history::describe_invitation_change;
pub use request::{InvitationRequest, InvitationRequestBody};

/// An invitation as it is listed. Only the response to its creation contains the secret, as a part of `code`.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct InvitationBody {
    /// The public ID.
    #[serde(rename = "ID")]
    pub id: String,
    /// `client`, `server` or `datacenter`.
    pub role: String,
    /// The name of the invited datacenter.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub datacenter: String,
    /// Whether the invited datacenter is restricted when it joins.
    pub restricted: bool,
    /// The node names that it may take from their holders.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub replace: String,
    /// `open`, `used`, `expired` or `revoked`.
    pub status: String,
    /// The number of times that it has been redeemed.
    pub uses: u32,
    /// The number of times that it can be redeemed in total.
    pub max_uses: u32,
    /// The node or datacenter that redeemed it last.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub last_user: String,
    /// The creation time, in RFC 3339 format.
    pub create_time: String,
    /// The expiration time, in RFC 3339 format.
    pub expiration_time: String,
    /// Who made it, or `None` if that is unknown.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub origin: Option<OriginBody>,
    /// The encoded [`InvitationCode`].
    #[serde(skip_serializing_if = "String::is_empty")]
    pub code: String,
}

impl InvitationBody {
    /// Describes a stored invitation as of `now`.
    pub fn new(invitation: &Invitation, now: Timestamp) -> Self {
        let (role, datacenter, restricted) = match &invitation.role {
            InvitedRole::Client => ("client", "", false),
            InvitedRole::Server => ("server", "", false),
            InvitedRole::Datacenter { name, is_restricted } => ("datacenter", name.as_str(), *is_restricted),
        };
        Self {
            id: invitation.id.to_string(),
            role: role.to_owned(),
            datacenter: datacenter.to_owned(),
            restricted,
            replace: invitation.replaces.to_string(),
            status: invitation.status(now).as_str().to_owned(),
            uses: invitation.uses,
            max_uses: invitation.uses_max,
            last_user: invitation.last_user.to_string(),
            create_time: format_rfc3339(invitation.created),
            expiration_time: format_rfc3339(invitation.expires),
            origin: OriginBody::of(&invitation.origin),
            code: String::new(),
        }
    }

    /// Returns whether the invitation could still be redeemed when it was read.
    pub fn is_open(&self) -> bool {
        self.status == InvitationStatus::Open.as_str()
    }
}

/// Omits the code, which is a secret.
impl std::fmt::Debug for InvitationBody {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("InvitationBody").field("id", &self.id).field("status", &self.status).finish_non_exhaustive()
    }
}
