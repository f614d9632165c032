//! The one-line form of an invitation.
//!
//! ```text
//!   "tribune-invite-" base64url(CA hash (32 bytes) │ expiry (8) │ lines of text │ CRC-32 (4))
//!   lines: role, inviting datacenter, domain, ID, secret, and one for each address
//! ```
//!
//! The checksum only detects mistakes in copying. The servers decide by the stored invitation, whatever the line
//! claims. Parsing restricts the characters of all names, because they end up in configuration files and on terminals.

use std::net::SocketAddr;

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use tribune_core::acl::{AclId, InvitedRole, TokenSecret};
use tribune_core::{DatacenterName, INVITATION_PREFIX as PREFIX, Timestamp};

/// Maximum number of addresses in an invitation. A host may wait for a timeout at each of them.
pub const INVITATION_ADDRESSES_MAX: usize = 16;

/// Maximum length of an encoded invitation, in bytes. It has room for the longest value of every field.
pub const INVITATION_BYTES_MAX: usize = 8192;

/// Maximum length of a DNS name, in bytes.
const HOST_BYTES_MAX: usize = 253;

/// Maximum length of a DNS label, in bytes. A datacenter's name is a label in the certificates of its servers.
const LABEL_BYTES_MAX: usize = 63;

/// Maximum length of the secret, in bytes: twice that of 256 bits in hexadecimal.
const SECRET_BYTES_MAX: usize = 128;

/// Everything that a new host needs to find a datacenter, verify it, and prove that it was invited.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InvitationCode {
    /// The role that the host may take.
    pub role: InvitedRole,
    /// The inviting datacenter.
    pub datacenter: DatacenterName,
    /// The domain in the certificates of its servers.
    pub domain: String,
    /// Its servers, each as `host:port`.
    pub addresses: Vec<String>,
    /// The SHA-256 hash of its CA certificates.
    pub ca_hash: [u8; 32],
    /// The public ID of the invitation.
    pub id: AclId,
    /// The secret, of which the servers store only a hash.
    pub secret: TokenSecret,
    /// The expiration time.
    pub expires: Timestamp,
}

/// The reason a text is not an invitation. The messages never quote the text, which may contain a secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum InvalidInvitation {
    /// The text lacks the prefix.
    #[error("this is not an invitation: expected the line that `tribune invite` prints, which starts with {PREFIX}")]
    NotAnInvitation,
    /// The length, the encoding or the checksum is wrong.
    #[error("the invitation was altered or truncated: copy the whole line again")]
    Altered,
    /// The text has different invitations.
    #[error("there are several invitations here: keep only the one for this host")]
    Several,
    /// The checksum is right, but the named field is not.
    #[error("the invitation has an invalid {0}: create a new one with `tribune invite`")]
    InvalidField(&'static str),
}

impl InvitationCode {
    /// Returns the invitation as one line, without a line break.
    pub fn encode(&self) -> String {
        wrap_body(&self.to_body())
    }

    /// Finds the invitation in a text as people paste it: wrapped, quoted, or among other lines. Does not check whether
    /// it has expired.
    pub fn parse(text: &str) -> Result<Self, InvalidInvitation> {
        // Whatever is outside the alphabet, such as a line break or the `> ` of a reply, only separates words.
        let is_separator = |character: char| !character.is_ascii_alphanumeric() && !matches!(character, '-' | '_');
        let mut joined = String::new();
        let mut word_ends = Vec::new();
        for word in text.split(is_separator).filter(|word| !word.is_empty()) {
            joined.push_str(word);
            word_ends.push(joined.len());
        }

        let starts: Vec<usize> = joined.match_indices(PREFIX).map(|(start, _)| start).collect();
        let mut found =
            Err(if starts.is_empty() { InvalidInvitation::NotAnInvitation } else { InvalidInvitation::Altered });
        for (number, &start) in starts.iter().enumerate() {
            let next = starts.get(number + 1).copied().unwrap_or(joined.len());
            let possible_ends = start + PREFIX.len()..=next.min(start + INVITATION_BYTES_MAX);
            // Only the checksum shows with which word the invitation ends.
            for &end in word_ends.iter().filter(|end| possible_ends.contains(end)) {
                match Self::decode(&joined[start + PREFIX.len()..end]) {
                    Ok(code) if found.as_ref().is_ok_and(|first| *first != code) => {
                        return Err(InvalidInvitation::Several);
                    }
                    Ok(code) => found = Ok(code),
                    Err(InvalidInvitation::Altered) => {}
                    Err(error) => return Err(error),
                }
            }
        }
        found
    }

    /// Decodes what follows the prefix.
    fn decode(encoded: &str) -> Result<Self, InvalidInvitation> {
        let bytes = BASE64_URL_SAFE_NO_PAD.decode(encoded).map_err(|_| InvalidInvitation::Altered)?;
        let (body, checksum) = bytes.split_last_chunk::<4>().ok_or(InvalidInvitation::Altered)?;
        if crc32fast::hash(body) != u32::from_le_bytes(*checksum) {
            return Err(InvalidInvitation::Altered);
        }
        Self::from_body(body)
    }

    fn to_body(&self) -> Vec<u8> {
        let role = encode_role(&self.role);
        let secret = self.secret.expose_secret();
        let mut lines = vec![role.as_str(), self.datacenter.as_str(), self.domain.as_str(), self.id.as_str(), secret];
        lines.extend(self.addresses.iter().map(String::as_str));

        let mut body = self.ca_hash.to_vec();
        body.extend(self.expires.0.to_le_bytes());
        body.extend(lines.join("\n").bytes());
        body
    }

    fn from_body(body: &[u8]) -> Result<Self, InvalidInvitation> {
        use InvalidInvitation::{Altered, InvalidField};

        let (ca_hash, rest) = body.split_first_chunk::<32>().ok_or(Altered)?;
        let (expires, text) = rest.split_first_chunk::<8>().ok_or(Altered)?;
        let lines: Vec<&str> = std::str::from_utf8(text).map_err(|_| Altered)?.split('\n').collect();
        let &[role, datacenter, domain, id, secret, ref addresses @ ..] = lines.as_slice() else { return Err(Altered) };

        if !is_host_name(domain) {
            return Err(InvalidField("domain"));
        }
        if !(1..=SECRET_BYTES_MAX).contains(&secret.len()) || !secret.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(InvalidField("secret"));
        }
        if !(1..=INVITATION_ADDRESSES_MAX).contains(&addresses.len()) || !addresses.iter().copied().all(is_address) {
            return Err(InvalidField("list of addresses"));
        }
        Ok(Self {
            role: parse_role(role).ok_or(InvalidField("role"))?,
            datacenter: parse_datacenter_name(datacenter).ok_or(InvalidField("datacenter name"))?,
            domain: domain.to_owned(),
            addresses: addresses.iter().map(|&address| address.to_owned()).collect(),
            ca_hash: *ca_hash,
            id: AclId::new(id).map_err(|_| InvalidField("ID"))?,
            secret: TokenSecret::new(secret),
            expires: Timestamp(u64::from_le_bytes(*expires)),
        })
    }
}

/// Returns the name if it is a lowercase DNS label.
pub(super) fn parse_datacenter_name(name: &str) -> Option<DatacenterName> {
    let is_valid = is_label(name) && !name.bytes().any(|byte| byte.is_ascii_uppercase());
    if is_valid { DatacenterName::new(name).ok() } else { None }
}

/// Returns whether `text` is a `host:port` to which another host can connect.
pub(super) fn is_address(text: &str) -> bool {
    if let Ok(address) = text.parse::<SocketAddr>() {
        return address.port() != 0 && !address.ip().is_unspecified() && text.len() <= HOST_BYTES_MAX;
    }
    let is_port = |text: &str| text.parse::<u16>().is_ok_and(|port| port != 0 && port.to_string() == text);
    text.rsplit_once(':').is_some_and(|(host, port)| is_host_name(host) && is_port(port))
}

fn is_host_name(text: &str) -> bool {
    text.len() <= HOST_BYTES_MAX && text.strip_suffix('.').unwrap_or(text).split('.').all(is_label)
}

fn is_label(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    (1..=LABEL_BYTES_MAX).contains(&text.len()) && text.bytes().all(is_allowed)
}

fn wrap_body(body: &[u8]) -> String {
    let checksum = crc32fast::hash(body).to_le_bytes();
    format!("{PREFIX}{}", BASE64_URL_SAFE_NO_PAD.encode([body, checksum.as_slice()].concat()))
}

fn encode_role(role: &InvitedRole) -> String {
    match role {
        InvitedRole::Client => "c".to_owned(),
        InvitedRole::Server => "s".to_owned(),
        InvitedRole::Datacenter { name, is_restricted: false } => format!("d{name}"),
        InvitedRole::Datacenter { name, is_restricted: true } => format!("r{name}"),
    }
}

fn parse_role(text: &str) -> Option<InvitedRole> {
    match text.split_at_checked(1)? {
        ("c", "") => Some(InvitedRole::Client),
        ("s", "") => Some(InvitedRole::Server),
        (kind @ ("d" | "r"), name) => {
            Some(InvitedRole::Datacenter { name: parse_datacenter_name(name)?, is_restricted: kind == "r" })
        }
        _ => None,
    }
}

#[cfg(test)]
mod fuzz;

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns an invitation for each role.
    pub(super) fn examples() -> [InvitationCode; 4] {
        let datacenter =
            |is_restricted| InvitedRole::Datacenter { name: DatacenterName::new("dc2").unwrap(), is_restricted };
        [InvitedRole::Client, InvitedRole::Server, datacenter(false), datacenter(true)].map(|role| InvitationCode {
            role,
            datacenter: DatacenterName::new("dc1").unwrap(),
            domain: "consul".to_owned(),
            addresses: ["10.0.0.1:8300", "[fd00::1]:8300", "servers.example.com:443"].map(str::to_owned).into(),
            ca_hash: [b'\n'; 32],
            id: AclId::from_bytes([0xab; 16]),
            secret: TokenSecret::new("5e".repeat(32)),
            expires: Timestamp(1_795_618_884_135),
        })
    }

    #[test]
    fn every_role_round_trips_as_one_word() {
        for code in examples() {
            let line = code.encode();
            assert!(line.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_')), "{line}");
            assert_eq!(tribune_core::hide_invitations(&line), "tribune-invite-<hidden>");
            assert!(!format!("{code:?}").contains(code.secret.expose_secret()));
            assert_eq!(InvitationCode::parse(&format!(" {line}\r\n")), Ok(code));
        }
    }

    #[test]
    fn a_pasted_invitation_is_found() {
        let [code, other, ..] = examples();
        let line = code.encode();
        for (width, separator) in [(line.len(), ""), (72, "\n"), (72, "\r\n> "), (10, " \\\n  ")] {
            let parts: Vec<_> = line.as_bytes().chunks(width).map(String::from_utf8_lossy).collect();
            for pattern in
                ["@", "> @", "\"@\"", "```text\n@\n```", "cat tribune-invite-dc2\n@\nThe invitation is", "@ @"]
            {
                let text = pattern.replace('@', &parts.join(separator));
                assert_eq!(InvitationCode::parse(&text).as_ref(), Ok(&code), "{text}");
            }
        }
        assert_eq!(InvitationCode::parse(&format!("{line}\n{}", other.encode())), Err(InvalidInvitation::Several));
    }

    #[test]
    fn every_truncation_and_changed_character_is_detected() {
        let line = examples()[0].encode();
        for at in PREFIX.len()..line.len() {
            assert_eq!(InvitationCode::parse(&line[..at]), Err(InvalidInvitation::Altered), "{at}");
            let mut changed = line.clone();
            changed.replace_range(at..=at, if line[at..].starts_with('A') { "B" } else { "A" });
            assert_eq!(InvitationCode::parse(&changed), Err(InvalidInvitation::Altered), "{at}");
        }
        assert_eq!(InvitationCode::parse(&line[1..]), Err(InvalidInvitation::NotAnInvitation));
    }

    #[test]
    fn the_largest_invitation_fits_the_size_limit() {
        let label = "a".repeat(LABEL_BYTES_MAX);
        let host = [label.as_str(); 4].join(".")[..HOST_BYTES_MAX].to_owned();
        let name = DatacenterName::new(label).unwrap();
        let largest = InvitationCode {
            role: InvitedRole::Datacenter { name: name.clone(), is_restricted: true },
            datacenter: name,
            addresses: vec![format!("{host}:65535"); INVITATION_ADDRESSES_MAX],
            domain: host,
            secret: TokenSecret::new("s".repeat(SECRET_BYTES_MAX)),
            ..examples()[0].clone()
        };
        assert_eq!(InvitationCode::parse(&largest.encode()), Ok(largest.clone()));

        let oversized = InvitationCode { domain: "a".repeat(INVITATION_BYTES_MAX), ..largest };
        assert_eq!(InvitationCode::parse(&oversized.encode()), Err(InvalidInvitation::Altered));
    }

    #[test]
    fn fields_are_validated_behind_a_correct_checksum() {
        let check = |field, change: fn(&mut InvitationCode)| {
            let mut code = examples()[0].clone();
            change(&mut code);
            assert_eq!(InvitationCode::parse(&code.encode()), Err(InvalidInvitation::InvalidField(field)));
        };
        check("domain", |code| code.domain = "consul\" server = true".to_owned());
        check("datacenter name", |code| code.datacenter = DatacenterName::new("a.b").unwrap());
        check("secret", |code| code.secret = TokenSecret::new(""));
        check("secret", |code| code.secret = TokenSecret::new("s".repeat(SECRET_BYTES_MAX + 1)));
        check("list of addresses", |code| code.addresses.clear());
        check("list of addresses", |code| code.addresses = vec!["h:1".to_owned(); INVITATION_ADDRESSES_MAX + 1]);
        check("list of addresses", |code| code.addresses.push("exec=reboot:1".to_owned()));
        check("role", |code| {
            code.role = InvitedRole::Datacenter { name: DatacenterName::new("shop-*").unwrap(), is_restricted: true };
        });
    }

    #[test]
    fn addresses_need_a_host_and_a_port() {
        for text in ["h:1", "h.example.:65535", "10.0.0.1:8300", "[::1]:8300"] {
            assert!(is_address(text), "{text}");
        }
        for text in ["", "h", ":1", "h:", "h:0", "h:+1", "h:65536", "::1:8300", "0.0.0.0:1", "a..b:1", "http://h:1"] {
            assert!(!is_address(text), "{text}");
        }
    }
}
