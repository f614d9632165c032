//! The public part of a built-in CA: its root, and the certificates that link it to the roots before it.
//!
//! ```text
//!   root 0 ─▶ cross-certificate 1 ─▶ cross-certificate 2 ─▶ server.dc1.consul      a server presents all but the roots
//!             (key of root 1)        (key of root 2)
//! ```
//!
//! Whoever trusts an earlier root can therefore verify the servers, and learn the current root from them. Nothing leads
//! the other way, so an earlier key is worthless to those who have retired its root.
//!
//! No signing key enters the log. The state of a rotation is each server's CA file, whose [`CaVersion`] only rises.

use serde::{Deserialize, Serialize};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;
use x509_parser::parse_x509_certificate;

/// Maximum number of earlier roots from which a chain leads. webpki accepts no more intermediate certificates.
pub(crate) const PREDECESSORS_MAX: usize = 6;

/// Maximum size of a root, which every other datacenter stores. One without configured names has 600 bytes.
pub(crate) const ROOT_BYTES_MAX: usize = 8 << 10;

/// How far the rotations of a CA have come. It only ever rises.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct CaVersion {
    /// The generation of the oldest root that is still trusted. It is compared first, so no retirement is undone.
    pub oldest_trusted: u32,
    /// The number of rotations that have led to the current root.
    pub generation: u32,
}

/// An earlier generation of a CA. Certificates are in DER.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CaPredecessor {
    pub(crate) root: Vec<u8>,
    /// The name and key of the next generation, signed by this one.
    pub(crate) cross_certificate: Vec<u8>,
}

/// The current root of a CA and the ones before it. It has no secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CaHistory {
    /// How far its rotations have come.
    pub version: CaVersion,
    /// The current root, in DER.
    pub root: Vec<u8>,
    /// Newest first.
    pub(crate) predecessors: Vec<CaPredecessor>,
}

impl CaVersion {
    /// Returns whether an earlier root is still trusted.
    pub fn is_rotating(self) -> bool {
        self.oldest_trusted < self.generation
    }

    /// Returns the number of earlier roots that are still trusted.
    pub(crate) fn overlap(self) -> usize {
        self.generation.saturating_sub(self.oldest_trusted) as usize
    }
}

impl CaHistory {
    /// Decides among the histories of several servers, each of which has proven that it has the key of its root.
    ///
    /// A root beats those that have vouched for it, whatever version they claim. If an old key has vouched for two
    /// successors, the one that more servers have wins, and neither does in a tie.
    pub fn prevailing(histories: &[Self]) -> Option<Self> {
        let follows = |later: &Self, earlier: &Self| later.root != earlier.root && later.descends_from(&earlier.root);
        let mut backed: Vec<&Self> = Vec::new();
        for history in histories {
            let backers = histories.iter().filter(|other| other.root == history.root || follows(other, history));
            let voters = histories.iter().filter(|other| !follows(history, other));
            if 2 * backers.count() > voters.count() {
                backed.push(history);
            }
        }
        let latest = backed.iter().copied().filter(|history| !backed.iter().any(|other| follows(other, history)));
        latest.max_by_key(|history| history.version).cloned()
    }

    /// Returns the current root and the earlier ones, newest first.
    pub fn roots(&self) -> Vec<Vec<u8>> {
        let earlier = self.predecessors.iter().take(PREDECESSORS_MAX).map(|predecessor| &predecessor.root);
        std::iter::once(&self.root).chain(earlier).cloned().collect()
    }

    /// Returns the roots that have not been retired, newest first.
    pub fn trusted_roots(&self) -> Vec<Vec<u8>> {
        let mut roots = self.roots();
        roots.truncate(self.version.overlap().saturating_add(1));
        roots
    }

    /// Returns whether this replaces `other`. The root decides between the CAs of two leaders that rotated at once.
    pub fn supersedes(&self, other: &Self) -> bool {
        (self.version, &self.root) > (other.version, &other.root)
    }

    /// Returns whether a certificate names the current root as its issuer. Does not verify the signature.
    pub fn is_issuer_of(&self, certificate: &[u8]) -> bool {
        let Some(root) = parse_authority(&self.root) else { return false };
        parse_x509_certificate(certificate).is_ok_and(|(_, issued)| issued.issuer().as_raw() == root.subject().as_raw())
    }

    /// Returns whether the key of `earlier` has vouched for the current root, directly or through the ones between.
    pub fn descends_from(&self, earlier: &[u8]) -> bool {
        let Some(earlier) = parse_authority(earlier) else { return false };
        let Some(mut vouched) = parse_authority(&self.root) else { return false };
        for predecessor in self.predecessors.iter().take(PREDECESSORS_MAX) {
            let Some(cross) = parse_authority(&predecessor.cross_certificate) else { return false };
            // The root is self-signed, so the key in its own cross-certificate verifies it.
            if vouched.verify_signature(Some(cross.public_key())).is_err() {
                return false;
            }
            if cross.verify_signature(Some(earlier.public_key())).is_ok() {
                return self.has_self_signed_root() && !self.has_key_of(&earlier);
            }
            vouched = cross;
        }
        false
    }

    /// Returns whether a certificate is a root of this CA, of any generation. They all have the same SPIFFE name.
    pub(crate) fn includes(&self, certificate: &[u8]) -> bool {
        spiffe_name(certificate).is_some_and(|name| Some(name) == spiffe_name(&self.root))
    }

    fn has_self_signed_root(&self) -> bool {
        parse_authority(&self.root).is_some_and(|root| root.verify_signature(None).is_ok())
    }

    fn has_key_of(&self, other: &X509Certificate<'_>) -> bool {
        parse_authority(&self.root).is_some_and(|root| root.public_key().raw == other.public_key().raw)
    }
}

/// Parses a CA certificate. That of a host is signed by the same key, but vouches for nobody.
fn parse_authority(der: &[u8]) -> Option<X509Certificate<'_>> {
    let (rest, parsed) = parse_x509_certificate(der).ok()?;
    (der.len() <= ROOT_BYTES_MAX && rest.is_empty() && parsed.is_ca()).then_some(parsed)
}

fn spiffe_name(der: &[u8]) -> Option<String> {
    let parsed = parse_authority(der)?;
    let names = parsed.subject_alternative_name().ok()??;
    match names.value.general_names.first()? {
        GeneralName::URI(name) => Some((*name).to_owned()),
        _ => None,
    }
}
