//! The sessions of logged-in users.
//!
//! Browsers send a cookie to every port of a host, so the cookie must not be the token. It holds a session id and the
//! token, sealed with AES-GCM under a key that exists only in this process and only as long as the session. Logging
//! out, expiry and a restart destroy the key, and with it every copy of the cookie. The agent stores no tokens.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use aws_lc_rs::rand::{SecureRandom as _, SystemRandom};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http::HeaderValue;
use parking_lot::Mutex;
use tokio::time::Instant;

/// Maximum number of sessions per token, so that repeated logins cannot evict the sessions of other tokens.
const SESSIONS_PER_TOKEN_MAX: usize = 64;

/// Maximum number of sessions per agent. At either limit, the session that expires first is evicted.
const SESSIONS_MAX: usize = 4096;

/// Each key seals one message, so the nonce can be constant.
const NONCE: [u8; NONCE_LEN] = [0; NONCE_LEN];

pub(crate) type LoginId = [u8; 16];

/// Where a session has its token from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SessionTokenSource {
    /// The user has typed it, and may also use it elsewhere.
    Typed,
    /// It was issued for this session, so logging out deletes it.
    SingleSignOn,
}

/// The login sessions of one agent. Clones share them, so that they survive a configuration reload.
#[derive(Clone, Default)]
pub struct LoginSessions(Arc<Mutex<BTreeMap<LoginId, StoredLogin>>>);

struct StoredLogin {
    key: LessSafeKey,
    accessor: String,
    source: SessionTokenSource,
    /// The only network from which the session may be used, if the browser's address is known.
    network: Option<IpAddr>,
    expires: Instant,
    /// The other datacenters that the user has allowed to receive the token. All are members of the federation.
    token_recipients: BTreeSet<String>,
}

/// The session that a request belongs to.
#[derive(Debug, Clone)]
pub(crate) struct LoginSession {
    pub(crate) id: LoginId,
    pub(crate) source: SessionTokenSource,
    sessions: LoginSessions,
}

impl LoginSessions {
    /// Starts a session and returns the value of its cookie, or `None` if the system provides no randomness.
    pub(crate) fn start(
        &self,
        secret: &str,
        accessor: &str,
        source: SessionTokenSource,
        browser: Option<IpAddr>,
        ttl: Duration,
    ) -> Option<String> {
        let mut id = LoginId::default();
        let mut key = [0; 32];
        let random = SystemRandom::new();
        random.fill(&mut id).and_then(|()| random.fill(&mut key)).ok()?;
        let key = LessSafeKey::new(UnboundKey::new(&AES_256_GCM, &key).ok()?);
        let mut sealed = secret.as_bytes().to_vec();
        key.seal_in_place_append_tag(Nonce::assume_unique_for_key(NONCE), Aad::empty(), &mut sealed).ok()?;

        let mut sessions = self.0.lock();
        let now = Instant::now();
        sessions.retain(|_, session| now < session.expires);
        evict_at_limit(&mut sessions, SESSIONS_PER_TOKEN_MAX, |session| session.accessor == accessor);
        evict_at_limit(&mut sessions, SESSIONS_MAX, |_| true);
        let network = browser.map(network_of);
        let token_recipients = BTreeSet::new();
        sessions.insert(
            id,
            StoredLogin { key, accessor: accessor.to_owned(), source, network, expires: now + ttl, token_recipients },
        );
        Some(URL_SAFE_NO_PAD.encode([&id[..], &sealed].concat()))
    }

    /// Returns the session and the token of a cookie that was sent from `client`, if the session is active.
    pub(crate) fn open(&self, cookie: &str, client: IpAddr) -> Option<(LoginSession, HeaderValue)> {
        let mut bytes = URL_SAFE_NO_PAD.decode(cookie).ok()?;
        let (id, sealed): (&mut LoginId, _) = bytes.split_first_chunk_mut()?;
        let sessions = self.0.lock();
        let session = sessions.get(&*id).filter(|session| Instant::now() < session.expires)?;
        if session.network.is_some_and(|network| network != network_of(client)) {
            return None;
        }
        let secret = session.key.open_in_place(Nonce::assume_unique_for_key(NONCE), Aad::empty(), sealed).ok()?;
        let mut token = HeaderValue::from_bytes(secret).ok()?;
        token.set_sensitive(true);
        Some((LoginSession { id: *id, source: session.source, sessions: self.clone() }, token))
    }

    /// Ends a session, if it still exists.
    pub(crate) fn end(&self, id: &LoginId) {
        self.0.lock().remove(id);
    }
}

impl LoginSession {
    /// Whether the session has neither ended nor expired since the request arrived.
    pub(crate) fn is_active(&self) -> bool {
        self.sessions.0.lock().get(&self.id).is_some_and(|session| Instant::now() < session.expires)
    }

    /// Returns whether the user has allowed another datacenter to receive the token.
    pub(crate) fn sends_token_to(&self, datacenter: &str) -> bool {
        self.sessions.0.lock().get(&self.id).is_some_and(|session| session.token_recipients.contains(datacenter))
    }

    /// Allows a datacenter to receive the token for the rest of the session.
    pub(crate) fn add_token_recipient(&self, datacenter: &str) {
        if let Some(session) = self.sessions.0.lock().get_mut(&self.id) {
            session.token_recipients.insert(datacenter.to_owned());
        }
    }

    pub(crate) fn end(&self) {
        self.sessions.end(&self.id);
    }
}

impl fmt::Debug for LoginSessions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("LoginSessions")
    }
}

/// Makes room for one more of the sessions that `counts` selects.
fn evict_at_limit(sessions: &mut BTreeMap<LoginId, StoredLogin>, limit: usize, counts: impl Fn(&StoredLogin) -> bool) {
    let counted = sessions.iter().filter(|(_, session)| counts(session));
    let counted: Vec<_> = counted.map(|(id, session)| (session.expires, *id)).collect();
    if counted.len() >= limit
        && let Some((_, id)) = counted.iter().min()
    {
        sessions.remove(id);
    }
}

/// Browsers alternate between `::1` and `127.0.0.1`, and between the temporary addresses of an IPv6 network.
fn network_of(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(Ipv6Addr::LOCALHOST) => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address => address,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BROWSER: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 1));
    const HOUR: Duration = Duration::from_secs(3600);

    #[test]
    fn cookie_is_rejected_if_modified_or_from_another_address() {
        let sessions = LoginSessions::default();
        let cookie = sessions.start("secret", "a", SessionTokenSource::Typed, Some(BROWSER), HOUR).unwrap();
        assert_eq!(sessions.open(&cookie, BROWSER).unwrap().1, "secret");
        assert!(sessions.open(&cookie, [10, 0, 0, 2].into()).is_none());
        let bytes = URL_SAFE_NO_PAD.decode(&cookie).unwrap();
        for at in 0..bytes.len() {
            let mut forged = bytes.clone();
            forged[at] ^= 1;
            assert!(sessions.open(&URL_SAFE_NO_PAD.encode(forged), BROWSER).is_none(), "byte {at}");
            assert!(sessions.open(&URL_SAFE_NO_PAD.encode(&bytes[..at]), BROWSER).is_none(), "cut at {at}");
        }
    }

    #[test]
    fn repeated_logins_do_not_end_the_sessions_of_other_tokens() {
        let sessions = LoginSessions::default();
        let other = sessions.start("other", "a", SessionTokenSource::Typed, None, HOUR).unwrap();
        for _ in 0..2 * SESSIONS_PER_TOKEN_MAX {
            sessions.start("greedy", "b", SessionTokenSource::Typed, None, HOUR).unwrap();
        }
        assert_eq!(sessions.0.lock().len(), 1 + SESSIONS_PER_TOKEN_MAX);
        assert!(sessions.open(&other, BROWSER).is_some());
    }
}
