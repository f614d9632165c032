//! The request that creates an invitation, and the checks of it that need no state.

use std::ops::RangeInclusive;
use std::time::Duration;

use serde::Serialize;
use tribune_core::DatacenterName;
use tribune_core::acl::InvitedRole;
use tribune_core::federation::ALL_DATACENTERS;

use super::code::{INVITATION_ADDRESSES_MAX, is_address, parse_datacenter_name};
use crate::GoDuration;
use crate::decode::{DecodeError, ObjectDecoder, parse_body};
use crate::error::ApiError;

/// Maximum number of uses: enough for the hosts that an autoscaling group starts within the longest lifetime.
const USES_MAX: u32 = 1_000_000;

/// Maximum length of the names to replace: that of a DNS name.
const REPLACED_NAME_BYTES_MAX: usize = 253;

/// The lifetime of an invitation unless the request has one.
const TTL_DEFAULT: Duration = Duration::from_secs(24 * 3600);

/// The allowed lifetimes. The upper bound ends an invitation that was forgotten in a machine image.
const TTL_RANGE: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(365 * 24 * 3600);

/// The body of `POST /v1/tribune/invitations` as a client sends it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct InvitationRequestBody {
    /// `client`, `server` or `datacenter`.
    pub role: String,
    /// The name of the invited datacenter.
    pub datacenter: String,
    /// Whether that datacenter is restricted when it joins.
    pub restricted: bool,
    /// The node name that it may take from its holder, or a prefix followed by `*`.
    pub replace: String,
    /// The number of hosts that may redeem the invitation. Defaults to one.
    pub max_uses: Option<u32>,
    /// The lifetime, such as `1h`. Defaults to 24 hours.
    #[serde(rename = "TTL")]
    pub ttl: Option<String>,
    /// The addresses at which the new host reaches the servers. Defaults to those that they advertise.
    pub addresses: Vec<String>,
}

/// A valid request for an invitation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InvitationRequest {
    /// The role to grant.
    pub role: InvitedRole,
    /// The number of times that the invitation can be redeemed.
    pub uses_max: u32,
    /// The node names that it may take from their holders. Empty if there are none.
    pub replaces: String,
    /// The lifetime.
    pub ttl: Duration,
    /// The addresses to use instead of the advertised ones, if there are any.
    pub addresses: Vec<String>,
}

impl InvitationRequest {
    /// Decodes and validates a request to the datacenter `own`. All errors have status 400.
    pub fn decode(body: &[u8], own: &DatacenterName) -> Result<Self, ApiError> {
        let mut fields = ObjectDecoder::new(parse_body(body).map_err(undecodable)?).map_err(undecodable)?;
        let role = take_role(&mut fields, own)?;
        let uses = fields.take_integer(&["MaxUses"], i64::MIN..=i64::MAX).map_err(undecodable)?;
        let ttl = fields.take_go_duration(&["TTL"]).map_err(undecodable)?;
        let addresses = fields.take_texts(&["Addresses"]).map_err(undecodable)?;
        let replaces = fields.take_text(&["Replace"]).map_err(undecodable)?;
        fields.finish(()).map_err(undecodable)?;

        check_addresses(&addresses)?;
        check_replaced_names(&replaces, &role)?;
        Ok(Self { uses_max: check_uses(uses.unwrap_or(1), &role)?, ttl: check_ttl(ttl)?, role, replaces, addresses })
    }
}

fn take_role(fields: &mut ObjectDecoder, own: &DatacenterName) -> Result<InvitedRole, ApiError> {
    let role = fields.take_text(&["Role"]).map_err(undecodable)?;
    let name = fields.take_text(&["Datacenter"]).map_err(undecodable)?;
    let is_restricted = fields.take_bool(&["Restricted"]).map_err(undecodable)?.unwrap_or_default();
    match role.as_str() {
        "datacenter" => Ok(InvitedRole::Datacenter { name: check_datacenter(&name, own)?, is_restricted }),
        "client" | "server" if is_restricted || !name.is_empty() => {
            Err(ApiError::bad_request("Datacenter and Restricted apply only to the role \"datacenter\""))
        }
        "client" => Ok(InvitedRole::Client),
        "server" => Ok(InvitedRole::Server),
        _ => Err(ApiError::bad_request("Role must be \"client\", \"server\" or \"datacenter\"")),
    }
}

fn check_datacenter(name: &str, own: &DatacenterName) -> Result<DatacenterName, ApiError> {
    let reason = match parse_datacenter_name(&name.to_ascii_lowercase()) {
        None => "use 1 to 63 letters, digits, '-' and '_'",
        Some(name) if name.as_str() == ALL_DATACENTERS => "the name is reserved",
        Some(name) if name == *own => "it is the local datacenter; invite a server or a client instead",
        Some(name) => return Ok(name),
    };
    Err(ApiError::bad_request(format!("cannot invite datacenter {name:?}: {reason}")))
}

fn check_uses(uses: i64, role: &InvitedRole) -> Result<u32, ApiError> {
    if uses != 1 && matches!(role, InvitedRole::Datacenter { .. }) {
        let text = "the invitation of a datacenter has exactly one use: its first server invites the other hosts";
        return Err(ApiError::bad_request(text));
    }
    let uses = u32::try_from(uses).ok().filter(|uses| (1..=USES_MAX).contains(uses));
    uses.ok_or_else(|| ApiError::bad_request(format!("the number of uses must be between 1 and {USES_MAX}")))
}

fn check_replaced_names(pattern: &str, role: &InvitedRole) -> Result<(), ApiError> {
    if !pattern.is_empty() && matches!(role, InvitedRole::Datacenter { .. }) {
        return Err(ApiError::bad_request("Replace applies only to the roles \"client\" and \"server\""));
    }
    let name = pattern.strip_suffix('*').unwrap_or(pattern);
    let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    if !is_plain || name.len() > REPLACED_NAME_BYTES_MAX {
        return Err(ApiError::bad_request("Replace must be a node name, or the start of one followed by '*'"));
    }
    Ok(())
}

fn check_ttl(ttl: Option<GoDuration>) -> Result<Duration, ApiError> {
    let ttl = ttl.map_or(Some(TTL_DEFAULT), GoDuration::to_positive_duration).filter(|ttl| TTL_RANGE.contains(ttl));
    ttl.ok_or_else(|| {
        let [min, max] = [*TTL_RANGE.start(), *TTL_RANGE.end()].map(GoDuration::from);
        ApiError::bad_request(format!("the TTL must be between {min} and {max}"))
    })
}

fn check_addresses(addresses: &[String]) -> Result<(), ApiError> {
    if addresses.len() > INVITATION_ADDRESSES_MAX {
        return Err(ApiError::bad_request(format!("an invitation has at most {INVITATION_ADDRESSES_MAX} addresses")));
    }
    match addresses.iter().find(|address| !is_address(address)) {
        Some(address) => Err(ApiError::bad_request(format!("invalid address {address:?}: expected HOST:PORT"))),
        None => Ok(()),
    }
}

fn undecodable(error: DecodeError) -> ApiError {
    ApiError::bad_request(format!("Request decoding failed: {error}"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn decode(body: &impl Serialize) -> Result<InvitationRequest, ApiError> {
        InvitationRequest::decode(&serde_json::to_vec(body).unwrap(), &DatacenterName::new("dc1").unwrap())
    }

    #[test]
    fn client_bodies_are_decoded_with_defaults() {
        let minimal = InvitationRequestBody { role: "server".to_owned(), ..InvitationRequestBody::default() };
        let expected = InvitationRequest {
            role: InvitedRole::Server,
            uses_max: 1,
            replaces: String::new(),
            ttl: TTL_DEFAULT,
            addresses: vec![],
        };
        assert_eq!(decode(&minimal), Ok(expected));

        let full = InvitationRequestBody {
            role: "datacenter".to_owned(),
            datacenter: "DC2".to_owned(),
            restricted: true,
            replace: String::new(),
            max_uses: Some(1),
            ttl: Some("8760h".to_owned()),
            addresses: vec!["hub.example:8302".to_owned()],
        };
        let role = InvitedRole::Datacenter { name: DatacenterName::new("dc2").unwrap(), is_restricted: true };
        let expected = InvitationRequest {
            role,
            uses_max: 1,
            replaces: String::new(),
            ttl: *TTL_RANGE.end(),
            addresses: full.addresses.clone(),
        };
        assert_eq!(decode(&full), Ok(expected));
    }

    #[test]
    fn invalid_requests_are_refused_with_the_reason() {
        let too_many = vec!["h:1"; INVITATION_ADDRESSES_MAX + 1];
        for (body, reason) in [
            (json!({}), "Role must be"),
            (json!({"Role": "client", "Uses": 2}), "Request decoding failed"),
            (json!({"Role": "client", "Restricted": true}), "apply only to"),
            (json!({"Role": "server", "Datacenter": "dc2"}), "apply only to"),
            (json!({"Role": "client", "MaxUses": 0}), "between 1 and 1000000"),
            (json!({"Role": "client", "MaxUses": 1_000_001}), "between 1 and 1000000"),
            (json!({"Role": "client", "TTL": "0s"}), "between 1s and 8760h"),
            (json!({"Role": "client", "TTL": "999ms"}), "between 1s and 8760h"),
            (json!({"Role": "client", "TTL": "8761h"}), "between 1s and 8760h"),
            (json!({"Role": "client", "Addresses": ["h"]}), "expected HOST:PORT"),
            (json!({"Role": "client", "Addresses": too_many}), "at most 16"),
            (json!({"Role": "client", "Replace": "web-*-a"}), "must be a node name"),
            (json!({"Role": "datacenter", "Datacenter": "dc2", "Replace": "*"}), "applies only to"),
            (json!({"Role": "datacenter"}), "use 1 to 63"),
            (json!({"Role": "datacenter", "Datacenter": "shop-*"}), "use 1 to 63"),
            (json!({"Role": "datacenter", "Datacenter": "_ALL"}), "reserved"),
            (json!({"Role": "datacenter", "Datacenter": "DC1"}), "the local datacenter"),
            (json!({"Role": "datacenter", "Datacenter": "dc2", "MaxUses": 2}), "exactly one use"),
        ] {
            let error = decode(&body).unwrap_err();
            assert!(error.status == 400 && error.message.contains(reason), "{body}: {error}");
        }
    }
}
