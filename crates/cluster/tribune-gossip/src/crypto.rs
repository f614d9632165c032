//! Framing and encryption of packets and frames: a version, the pool label and the body, which is encrypted with
//! AES-GCM if there is a keyring, subject to the [`EncryptionStage`].
//!
//! ```text
//! packet   version  mode  pool tag (4)             [nonce (12)]  body
//! request  version  mode  length (2)  pool name     nonce (12)   body
//! response version  mode  length (2)  pool name     nonce (12)   body     bound to the request's nonce
//! ```
//!
//! The label (pool type and datacenter) is authenticated in every message, so pools that share a key never accept each
//! other's traffic. Frames carry it in plaintext so that a rejection can name both datacenters.
//!
//! Replay protection: a response is bound to the nonce of its request. Replayed packets and requests are harmless
//! because their content is idempotent: probes are numbered and acknowledged only to the identity's own address; member
//! state applies to one generation and incarnation, and the highest wins; metadata is versioned; user events are
//! identified by Lamport time and id. An old packet could resurrect a removed member, but it stays hidden until its
//! metadata is fetched from a member that has it. Only keyring changes are not idempotent, so they require a single-use
//! challenge (see `rotation.rs`).

use std::sync::Arc;

use arc_swap::ArcSwapOption;
use aws_lc_rs::aead::{Aad, NONCE_LEN, Nonce};
use aws_lc_rs::rand::{SecureRandom, SystemRandom};
use bytes::Bytes;
use tribune_core::DatacenterName;

use crate::keyring::Keyring;

/// The version of the wire format.
const VERSION: u8 = 1;

/// The body is plaintext.
const PLAIN: u8 = 0;
/// The body is encrypted.
const SEALED: u8 = 1;
/// A rejection: a response that contains only a reason. Never encrypted, because the peer may not share a key.
const REFUSAL: u8 = 2;

/// Length of the pool tag in a packet, which is a prefix of the label's hash.
const TAG_LEN: usize = 4;

/// Maximum length of a reason read from an unauthenticated response.
const REASON_BYTES_MAX: usize = 1024;

const PACKET: u8 = b'p';
const REQUEST: u8 = b'q';
const RESPONSE: u8 = b'a';
const PROOF: u8 = b'm';

/// The label that identifies a pool in each of its packets and frames.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PoolLabel {
    text: String,
    tag: [u8; TAG_LEN],
}

impl PoolLabel {
    /// Returns the label of a datacenter's LAN pool.
    pub(crate) fn lan(datacenter: &DatacenterName) -> Self {
        let text = format!("lan {datacenter}");
        let digest = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, text.as_bytes());
        let mut tag = [0; TAG_LEN];
        tag.copy_from_slice(&digest.as_ref()[..TAG_LEN]);
        Self { text, tag }
    }
}

/// How far a pool that has a keyring enforces encryption. A running pool passes through these stages in order. Members
/// in adjacent stages understand each other, and those in the first also understand members without a keyring.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum EncryptionStage {
    /// Sends plaintext, and accepts both.
    SendsPlaintext,
    /// Encrypts, and accepts both.
    AcceptsPlaintext,
    /// Encrypts, and rejects plaintext.
    #[default]
    Enforced,
}

/// The reason a message was rejected. The text is logged and sent to the peer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum GossipRefusal {
    #[error("the message is truncated or uses another protocol")]
    Malformed,
    #[error("the message uses protocol version {0}, but this agent supports version {VERSION}")]
    Version(u8),
    #[error("{}", other_pool(.ours, .theirs))]
    OtherPool { ours: String, theirs: String },
    #[error("the packet belongs to another pool")]
    OtherTag,
    #[error("this pool is encrypted and the message is not: configure `encrypt` with the pool's key on all agents")]
    Plaintext,
    #[error("this pool is not encrypted and the message is: configure `encrypt` on all agents or on none")]
    UnexpectedEncryption,
    #[error(
        "no key in the keyring decrypts the message: the gossip keys of the two agents differ, compare `encrypt` \
         and `keyring -list`"
    )]
    Undecryptable,
    #[error("{0}")]
    RefusedByOther(String),
}

impl GossipRefusal {
    /// Returns the metric label for this rejection.
    pub(crate) fn reason(&self) -> &'static str {
        match self {
            Self::Malformed => "malformed",
            Self::Version(_) => "version",
            Self::OtherPool { .. } | Self::OtherTag => "other_pool",
            Self::Plaintext => "plaintext",
            Self::UnexpectedEncryption => "unexpected_encryption",
            Self::Undecryptable => "undecryptable",
            Self::RefusedByOther(_) => "told",
        }
    }
}

fn other_pool(ours: &str, theirs: &str) -> String {
    match (ours.strip_prefix("lan "), theirs.strip_prefix("lan ")) {
        (Some(ours), Some(theirs)) => format!(
            "datacenters differ: this agent is in datacenter '{ours}', the other in '{theirs}'; use a LAN join \
             within a datacenter and a WAN join (join -wan) between servers of different datacenters"
        ),
        _ => format!("pools differ: this is pool '{ours}', but the message belongs to pool '{theirs}'"),
    }
}

/// A decrypted request and the parameters for encrypting its response.
pub(crate) struct OpenedRequest {
    pub(crate) body: Vec<u8>,
    pub(crate) envelope: ResponseBinding,
}

/// The nonce and key that bind a response to its request.
pub(crate) struct ResponseBinding {
    nonce: [u8; NONCE_LEN],
    /// The key that decrypted the request. The response uses the same key, because a member that missed a rotation has
    /// no other.
    key: Option<String>,
    /// Whether the request used a key other than this node's primary key.
    pub(crate) old_key: bool,
}

impl ResponseBinding {
    /// Whether the request was encrypted.
    pub(crate) fn is_encrypted(&self) -> bool {
        self.key.is_some()
    }
}

/// Encrypts and decrypts the messages of one pool.
pub(crate) struct GossipCrypto {
    label: PoolLabel,
    keyring: ArcSwapOption<Keyring>,
    pub(crate) stage: EncryptionStage,
    random: SystemRandom,
}

impl GossipCrypto {
    pub(crate) fn new(label: PoolLabel, keyring: Option<Keyring>) -> Self {
        let keyring = ArcSwapOption::new(keyring.map(Arc::new));
        Self { label, keyring, stage: EncryptionStage::Enforced, random: SystemRandom::new() }
    }

    pub(crate) fn with_stage(self, stage: EncryptionStage) -> Self {
        Self { stage, ..self }
    }

    /// Returns whether messages other than those about keys are encrypted, if there is a keyring.
    fn encrypts(&self) -> bool {
        self.stage != EncryptionStage::SendsPlaintext
    }

    pub(crate) fn keyring(&self) -> Option<Arc<Keyring>> {
        self.keyring.load_full()
    }

    pub(crate) fn set_keyring(&self, keyring: Keyring) {
        self.keyring.store(Some(Arc::new(keyring)));
    }

    /// Encrypts a packet.
    pub(crate) fn seal_packet(&self, body: &[u8]) -> Bytes {
        self.seal(PACKET, body, self.encrypts())
    }

    /// Decrypts a packet.
    pub(crate) fn open_packet(&self, packet: &[u8]) -> Result<Vec<u8>, GossipRefusal> {
        self.open(PACKET, packet)
    }

    /// Encrypts a payload sent outside gossip, to prove that this node holds a key of the pool.
    pub(crate) fn seal_proof(&self, body: &[u8]) -> Bytes {
        self.seal(PROOF, body, self.encrypts())
    }

    /// Decrypts the output of [`GossipCrypto::seal_proof`].
    pub(crate) fn open_proof(&self, sealed: &[u8]) -> Result<Vec<u8>, GossipRefusal> {
        self.open(PROOF, sealed)
    }

    /// Like [`GossipCrypto::seal_proof`], for a request about keys, which is encrypted in every stage.
    pub(crate) fn seal_keyring_proof(&self, body: &[u8]) -> Bytes {
        self.seal(PROOF, body, true)
    }

    /// Like [`GossipCrypto::open_proof`], but rejects plaintext in every stage.
    pub(crate) fn open_keyring_proof(&self, sealed: &[u8]) -> Result<Vec<u8>, GossipRefusal> {
        if let [VERSION, PLAIN, ..] = sealed {
            return Err(GossipRefusal::Plaintext);
        }
        self.open(PROOF, sealed)
    }

    fn seal(&self, kind: u8, body: &[u8], encrypts: bool) -> Bytes {
        let keyring = self.keyring.load();
        let keyring = if encrypts { keyring.as_ref() } else { None };
        let mut out = Vec::with_capacity(body.len() + 40);
        out.extend([VERSION, if keyring.is_some() { SEALED } else { PLAIN }]);
        out.extend(self.label.tag);
        match keyring {
            None => out.extend(body),
            Some(keyring) => {
                let nonce = self.random_nonce();
                out.extend(nonce);
                let aad = self.associated_data(kind, &[]);
                out.extend(encrypt(keyring.primary_key(), nonce, &aad, body));
            }
        }
        out.into()
    }

    fn open(&self, kind: u8, packet: &[u8]) -> Result<Vec<u8>, GossipRefusal> {
        let (&[version, mode], rest) = packet.split_first_chunk().ok_or(GossipRefusal::Malformed)?;
        let (tag, rest) = rest.split_first_chunk::<TAG_LEN>().ok_or(GossipRefusal::Malformed)?;
        self.check_mode(version, mode)?;
        if *tag != self.label.tag {
            return Err(GossipRefusal::OtherTag);
        }
        if mode == PLAIN {
            return Ok(rest.to_vec());
        }
        let (nonce, rest) = rest.split_first_chunk().ok_or(GossipRefusal::Malformed)?;
        let aad = self.associated_data(kind, &[]);
        Ok(decrypt(&*self.require_keyring()?, *nonce, &aad, rest)?.0)
    }

    /// Encrypts a request. The response is bound to the returned nonce.
    pub(crate) fn seal_request(&self, body: &[u8]) -> (Bytes, [u8; NONCE_LEN]) {
        self.encode_request(body, self.encrypts())
    }

    /// Like [`GossipCrypto::seal_request`], for a request about keys, which is encrypted in every stage.
    pub(crate) fn seal_keyring_request(&self, body: &[u8]) -> (Bytes, [u8; NONCE_LEN]) {
        self.encode_request(body, true)
    }

    fn encode_request(&self, body: &[u8], encrypts: bool) -> (Bytes, [u8; NONCE_LEN]) {
        let keyring = self.keyring.load();
        let writer = if encrypts { keyring.as_ref().map(|ring| ring.primary_key()) } else { None };
        let nonce = self.random_nonce();
        (self.seal_frame(REQUEST, writer, nonce, &[], body), nonce)
    }

    /// Decrypts a request.
    pub(crate) fn open_request(&self, frame: &[u8]) -> Result<OpenedRequest, GossipRefusal> {
        let parts = self.split_frame(frame)?;
        self.check_mode(VERSION, parts.mode)?;
        let mut envelope = ResponseBinding { nonce: parts.nonce, key: None, old_key: false };
        if parts.mode == PLAIN {
            return Ok(OpenedRequest { body: parts.body.to_vec(), envelope });
        }
        let aad = self.associated_data(REQUEST, &[]);
        let keyring = self.require_keyring()?;
        let (body, at) = decrypt(&keyring, parts.nonce, &aad, parts.body)?;
        envelope.old_key = at > 0;
        envelope.key = keyring.keys().nth(at).map(str::to_owned);
        Ok(OpenedRequest { body, envelope })
    }

    /// Encrypts the response to a request. If the request's key has since been removed, returns a rejection: the peer
    /// may have no other key, and the response must never be sent in plaintext.
    pub(crate) fn seal_response(&self, envelope: &ResponseBinding, body: &[u8]) -> Bytes {
        let Some(wanted) = envelope.key.as_deref() else {
            return self.seal_frame(RESPONSE, None, self.random_nonce(), &envelope.nonce, body);
        };
        let keyring = self.keyring.load();
        let key = keyring.as_ref().and_then(|ring| ring.find_key(wanted));
        match key {
            Some(key) => self.seal_frame(RESPONSE, Some(key), self.random_nonce(), &envelope.nonce, body),
            None => self.encode_refusal(&GossipRefusal::Undecryptable),
        }
    }

    /// Encodes the response to a rejected request, with the reason in plaintext.
    pub(crate) fn encode_refusal(&self, refusal: &GossipRefusal) -> Bytes {
        let reason = self.reason_for_other(refusal);
        let mut out = vec![VERSION, REFUSAL];
        out.extend((self.label.text.len() as u16).to_be_bytes());
        out.extend(self.label.text.as_bytes());
        out.extend([0; NONCE_LEN]);
        out.extend(reason.as_bytes());
        out.into()
    }

    /// Decrypts the response to the request with this nonce.
    pub(crate) fn open_response(&self, request: [u8; NONCE_LEN], frame: &[u8]) -> Result<Vec<u8>, GossipRefusal> {
        if let [VERSION, REFUSAL, ..] = frame {
            return Err(GossipRefusal::RefusedByOther(refusal_reason(frame)));
        }
        let parts = self.split_frame(frame)?;
        self.check_mode(VERSION, parts.mode)?;
        if parts.mode == PLAIN {
            // The response to an encrypted request is always encrypted.
            let was_encrypted = self.encrypts() && self.keyring.load().is_some();
            return if was_encrypted { Err(GossipRefusal::Plaintext) } else { Ok(parts.body.to_vec()) };
        }
        let aad = self.associated_data(RESPONSE, &request);
        Ok(decrypt(&*self.require_keyring()?, parts.nonce, &aad, parts.body)?.0)
    }

    /// Checks the version, and that the message is encrypted only if the pool is, and always if the pool enforces it.
    fn check_mode(&self, version: u8, mode: u8) -> Result<(), GossipRefusal> {
        if version != VERSION {
            return Err(GossipRefusal::Version(version));
        }
        let encrypted = self.keyring.load().is_some();
        match mode {
            PLAIN if encrypted && self.stage == EncryptionStage::Enforced => Err(GossipRefusal::Plaintext),
            PLAIN => Ok(()),
            SEALED if encrypted => Ok(()),
            SEALED => Err(GossipRefusal::UnexpectedEncryption),
            _ => Err(GossipRefusal::Malformed),
        }
    }

    fn split_frame<'a>(&self, frame: &'a [u8]) -> Result<FrameParts<'a>, GossipRefusal> {
        let (&[version, mode, high, low], rest) = frame.split_first_chunk().ok_or(GossipRefusal::Malformed)?;
        if version != VERSION {
            return Err(GossipRefusal::Version(version));
        }
        let length = usize::from(u16::from_be_bytes([high, low]));
        let (label, rest) = rest.split_at_checked(length).ok_or(GossipRefusal::Malformed)?;
        if label != self.label.text.as_bytes() {
            let theirs = String::from_utf8_lossy(label).chars().filter(|c| !c.is_control()).take(256).collect();
            return Err(GossipRefusal::OtherPool { ours: self.label.text.clone(), theirs });
        }
        let (nonce, body) = rest.split_first_chunk().ok_or(GossipRefusal::Malformed)?;
        Ok(FrameParts { mode, nonce: *nonce, body })
    }

    fn seal_frame(
        &self,
        kind: u8,
        key: Option<&crate::keyring::GossipKey>,
        nonce: [u8; NONCE_LEN],
        bound: &[u8],
        body: &[u8],
    ) -> Bytes {
        let mut out = Vec::with_capacity(body.len() + self.label.text.len() + 40);
        out.extend([VERSION, if key.is_some() { SEALED } else { PLAIN }]);
        out.extend((self.label.text.len() as u16).to_be_bytes());
        out.extend(self.label.text.as_bytes());
        out.extend(nonce);
        match key {
            None => out.extend(body),
            Some(key) => {
                let aad = self.associated_data(kind, bound);
                out.extend(encrypt(key, nonce, &aad, body));
            }
        }
        out.into()
    }

    /// Returns the associated data, which is authenticated along with the body.
    fn associated_data(&self, kind: u8, bound: &[u8]) -> Vec<u8> {
        [&[VERSION, kind], self.label.text.as_bytes(), b"\n", bound].concat()
    }

    /// Formats the reason from the peer's perspective, swapping "this agent" and "the other".
    fn reason_for_other(&self, refusal: &GossipRefusal) -> String {
        match refusal {
            GossipRefusal::OtherPool { ours, theirs } => other_pool(theirs, ours),
            other => other.to_string(),
        }
    }

    fn random_nonce(&self) -> [u8; NONCE_LEN] {
        let mut nonce = [0; NONCE_LEN];
        if self.random.fill(&mut nonce).is_err() {
            // Nonce reuse compromises the key, so nothing may be sent. The system RNG fails only on platforms that lack
            // one.
            panic!("system random number generator is unavailable; cannot encrypt gossip");
        }
        nonce
    }

    /// Returns the keyring needed to decrypt a message.
    fn require_keyring(&self) -> Result<Arc<Keyring>, GossipRefusal> {
        self.keyring().ok_or(GossipRefusal::UnexpectedEncryption)
    }
}

struct FrameParts<'a> {
    mode: u8,
    nonce: [u8; NONCE_LEN],
    body: &'a [u8],
}

/// Extracts the reason from an unauthenticated response, truncated and stripped of terminal control characters.
fn refusal_reason(frame: &[u8]) -> String {
    let length = frame.get(2..4).map_or(0, |it| usize::from(u16::from_be_bytes([it[0], it[1]])));
    let reason = frame.get(4 + length + NONCE_LEN..).unwrap_or_default();
    let reason = &reason[..reason.len().min(REASON_BYTES_MAX)];
    String::from_utf8_lossy(reason).chars().filter(|c| !c.is_control()).collect()
}

fn encrypt(key: &crate::keyring::GossipKey, nonce: [u8; NONCE_LEN], aad: &[u8], body: &[u8]) -> Vec<u8> {
    let mut out = body.to_vec();
    let nonce = Nonce::assume_unique_for_key(nonce);
    // Fails only for bodies of 64 GiB.
    if key.cipher.seal_in_place_append_tag(nonce, Aad::from(aad), &mut out).is_err() {
        out.clear();
    }
    out
}

/// Decrypts a body. Also returns the position of the matching key in the keyring.
fn decrypt(
    keyring: &Keyring,
    nonce: [u8; NONCE_LEN],
    aad: &[u8],
    body: &[u8],
) -> Result<(Vec<u8>, usize), GossipRefusal> {
    for (at, key) in keyring.all_keys().enumerate() {
        let mut body = body.to_vec();
        let nonce = Nonce::assume_unique_for_key(nonce);
        if let Ok(clear) = key.cipher.open_in_place(nonce, Aad::from(aad), &mut body) {
            let length = clear.len();
            body.truncate(length);
            return Ok((body, at));
        }
    }
    Err(GossipRefusal::Undecryptable)
}

#[cfg(test)]
mod tests;
