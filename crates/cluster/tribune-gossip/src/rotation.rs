//! Pool-wide rotation of gossip keys: install, use, then remove, each step only after the previous one has completed on
//! all members.
//!
//! A member that is offline during a rotation receives the new keys when it returns, as long as its old key is still
//! installed. Each operation requires a short-lived, single-use challenge from the member that applies it, so a
//! replayed request cannot change a keyring. With TLS, it also requires confirmation by a server (see
//! `rotation/confirmation.rs`).

mod confirmation;
mod managed;

use std::collections::BTreeMap;
use std::time::Duration;

use aws_lc_rs::rand::{SecureRandom, SystemRandom};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tracing::{info, warn};

use crate::keyring::{KeyError, Keyring, fingerprint};
use crate::member::{GossipMember, MemberStatus};
use crate::pool::{GossipPool, PoolShared};
use crate::wire::{GossipKeyringOperation, GossipRequest, GossipResponse, KeyringState};
use confirmation::ConfirmableOperation;
pub use confirmation::KeyringServers;
pub(crate) use confirmation::SentKeyringOperation;
pub use managed::KeyringGuard;
pub(crate) use managed::KeyringSignals;

/// Maximum number of outstanding challenges.
const CHALLENGES_MAX: usize = 64;

/// How long a challenge is valid.
const CHALLENGE_TIME: Duration = Duration::from_secs(30);

/// Maximum number of members contacted concurrently.
const MEMBERS_AT_ONCE: usize = 32;

/// Maximum length of a member's error message in a report.
const MESSAGE_CHARS_MAX: usize = 256;

/// The outcome of an operation on all members.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KeyringReport {
    /// Number of members contacted, including this one.
    pub nodes: usize,
    /// Number of members that applied the operation.
    pub responded: usize,
    /// Number of members that have each key (base64) after the operation.
    pub keys: BTreeMap<String, usize>,
    /// Number of members that use each key as their primary.
    pub primary_keys: BTreeMap<String, usize>,
    /// Error messages by member name.
    pub messages: BTreeMap<String, String>,
}

/// A keyring operation that was rejected, or that failed on some members.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum KeyringError {
    /// The pool is not encrypted.
    #[error("keyring is empty (encryption not enabled)")]
    NotEncrypted,
    /// The key is invalid.
    #[error(transparent)]
    Key(#[from] KeyError),
    /// The operation was not started, because it would leave some members unable to decrypt traffic from others.
    #[error("{reason}")]
    Refused {
        /// The reason for the rejection.
        reason: String,
        /// The current distribution of keys.
        report: KeyringReport,
    },
    /// The operation failed on some members.
    #[error("{failed}/{} nodes reported failure; fix the errors and retry", .report.nodes)]
    Partial {
        /// Number of members that failed.
        failed: usize,
        /// The results, including each member's error.
        report: KeyringReport,
    },
}

impl KeyringError {
    /// Returns the error messages by member name.
    pub fn messages(&self) -> &BTreeMap<String, String> {
        static NONE: BTreeMap<String, String> = BTreeMap::new();
        match self {
            Self::NotEncrypted | Self::Key(_) => &NONE,
            Self::Refused { report, .. } | Self::Partial { report, .. } => &report.messages,
        }
    }
}

/// A member's name and its response.
type MemberReply = (String, Result<KeyringState, String>);

/// Challenges that were issued and not used yet.
#[derive(Debug, Default)]
pub(crate) struct KeyringChallenges {
    open: Vec<(u128, Instant)>,
}

impl KeyringChallenges {
    fn issue(&mut self, challenge: u128, now: Instant) {
        self.open.retain(|(_, until)| *until > now);
        if self.open.len() >= CHALLENGES_MAX {
            self.open.remove(0);
        }
        self.open.push((challenge, now + CHALLENGE_TIME));
    }

    fn redeem(&mut self, challenge: u128, now: Instant) -> bool {
        let found = self.open.iter().position(|(open, until)| *open == challenge && *until > now);
        found.map(|at| self.open.remove(at)).is_some()
    }
}

impl GossipPool {
    /// Whether this pool is encrypted.
    pub fn is_encrypted(&self) -> bool {
        self.shared.stream_client.crypto.keyring().is_some()
    }

    /// Lists the keys installed on the members.
    pub async fn keyring_list(&self) -> Result<KeyringReport, KeyringError> {
        self.run_on_all(GossipKeyringOperation::List).await
    }

    /// Installs a key on all members. Nothing is encrypted with it yet.
    pub async fn keyring_install(&self, key: &str) -> Result<KeyringReport, KeyringError> {
        Keyring::new(key)?;
        info!(key = %fingerprint(key), "installing a gossip key on all members");
        self.run_on_all(GossipKeyringOperation::Install(key.trim().to_owned())).await
    }

    /// Makes a key the primary on all members. Rejected if any member lacks the key.
    pub async fn keyring_use(&self, key: &str) -> Result<KeyringReport, KeyringError> {
        Keyring::new(key)?;
        let report = self.run_keyring_operation(GossipKeyringOperation::List).await?;
        let have = report.keys.get(key.trim()).copied().unwrap_or(0);
        if have < report.nodes {
            let reason = format!(
                "the key is installed on {have}/{} members, and the rest could not decrypt traffic that uses it: \
                 install it first, and force-leave unresponsive members",
                report.nodes
            );
            return Err(KeyringError::Refused { reason, report });
        }
        info!(key = %fingerprint(key), "changing the primary gossip key on all members");
        self.run_on_all(GossipKeyringOperation::Use(key.trim().to_owned())).await
    }

    /// Removes a key from all members. Rejected if it is any member's primary key, or may be because the member does
    /// not respond: other members could no longer decrypt that member's messages.
    pub async fn keyring_remove(&self, key: &str) -> Result<KeyringReport, KeyringError> {
        Keyring::new(key)?;
        let report = self.run_keyring_operation(GossipKeyringOperation::List).await?;
        let used = report.primary_keys.get(key.trim()).copied().unwrap_or(0);
        if used > 0 {
            let reason = format!("{}: {used}/{} members use it as their primary key", KeyError::Primary, report.nodes);
            return Err(KeyringError::Refused { reason, report });
        }
        if report.responded < report.nodes {
            let silent = report.nodes - report.responded;
            let reason = format!(
                "{silent}/{} members did not report their keys, and would be locked out if this is their primary \
                 key: retry when they respond, or stop and force-leave them",
                report.nodes
            );
            return Err(KeyringError::Refused { reason, report });
        }
        info!(key = %fingerprint(key), "removing a gossip key from all members");
        self.run_on_all(GossipKeyringOperation::Remove(key.trim().to_owned())).await
    }

    /// Runs an operation on all live members. Fails unless it succeeds on all of them.
    async fn run_on_all(&self, operation: GossipKeyringOperation) -> Result<KeyringReport, KeyringError> {
        let report = self.run_keyring_operation(operation).await?;
        match report.nodes - report.responded {
            0 => Ok(report),
            failed => Err(KeyringError::Partial { failed, report }),
        }
    }

    /// Runs an operation on all live members and reports the results, including failures.
    async fn run_keyring_operation(&self, operation: GossipKeyringOperation) -> Result<KeyringReport, KeyringError> {
        if !self.is_encrypted() {
            return Err(KeyringError::NotEncrypted);
        }
        let mut report = KeyringReport::default();
        report.add_member(&self.shared.name, self.shared.change_keyring(operation.clone()).await);

        let members = self.members();
        let is_eligible = |member: &&GossipMember| {
            matches!(member.status, MemberStatus::Alive | MemberStatus::Leaving) && member.name != self.shared.name
        };
        let mut requests = JoinSet::new();
        for member in members.iter().filter(is_eligible) {
            if requests.len() >= MEMBERS_AT_ONCE {
                report.add_result(requests.join_next().await);
            }
            let pool = self.clone();
            let member = member.clone();
            let operation = operation.clone();
            requests
                .spawn(async move { (member.name.clone(), pool.run_keyring_operation_on(&member, operation).await) });
        }

        while !requests.is_empty() {
            report.add_result(requests.join_next().await);
        }
        Ok(report)
    }

    async fn run_keyring_operation_on(
        &self,
        member: &GossipMember,
        operation: GossipKeyringOperation,
    ) -> Result<KeyringState, String> {
        let to = member.address;
        let client = &self.shared.stream_client;
        let wait = self.shared.exchange_timeout;
        let GossipResponse::Challenge(challenge) = client.send_request(to, &GossipRequest::Challenge, wait).await?
        else {
            return Err("the member did not return a challenge".into());
        };
        let confirmable = ConfirmableOperation::new(&self.shared, &member.name, challenge, operation.clone());
        let uses_tls = self.shared.keyring_servers.is_some();
        let request = GossipRequest::Keyring { challenge, operation: (!uses_tls).then(|| operation.clone()) };
        let GossipResponse::Keyring(outcome) = client.send_request(to, &request, wait).await? else {
            return Err("unexpected response type".into());
        };
        let state = outcome?;
        if !uses_tls {
            return Ok(state);
        }

        // The member reported its keys over TLS, before it applied the operation.
        let mut keyring = confirmable.member_keyring().ok_or("the member did not fetch the operation over TLS")?;
        apply_operation(&mut keyring, &operation).map_err(|error| error.to_string())?;
        Ok(KeyringState { keys: keyring.keys().map(str::to_owned).collect() })
    }

    pub(crate) fn issue_challenge(&self) -> GossipResponse {
        let mut bytes = [0; 16];
        if SystemRandom::new().fill(&mut bytes).is_err() {
            return GossipResponse::Refused("system random number generator is unavailable".into());
        }
        let challenge = u128::from_be_bytes(bytes);
        self.shared.challenges.lock().issue(challenge, Instant::now());
        GossipResponse::Challenge(challenge)
    }

    /// Handles the request of another member to change this node's keyring.
    pub(crate) async fn handle_keyring_request(
        &self,
        sealed: bool,
        challenge: u128,
        operation: Option<GossipKeyringOperation>,
    ) -> GossipResponse {
        if !sealed {
            return GossipResponse::Refused("keyring operations must be encrypted with a key in the keyring".into());
        }
        if !self.shared.challenges.lock().redeem(challenge, Instant::now()) {
            return GossipResponse::Refused("the challenge was already used or has expired".into());
        }
        let operation = match self.shared.confirm_keyring_operation(challenge, operation).await {
            Ok(operation) => operation,
            Err(reason) => return GossipResponse::Refused(reason),
        };
        let outcome = self.shared.change_keyring(operation).await;
        if self.shared.keyring_servers.is_some() {
            return GossipResponse::Keyring(outcome.map(|_| KeyringState { keys: Vec::new() }));
        }
        GossipResponse::Keyring(outcome)
    }
}

/// Returns whether the keyring may have changed.
fn apply_operation(keyring: &mut Keyring, operation: &GossipKeyringOperation) -> Result<bool, KeyError> {
    match operation {
        GossipKeyringOperation::List => Ok(false),
        GossipKeyringOperation::Install(key) => keyring.install(key),
        GossipKeyringOperation::Use(key) => keyring.use_key(key).map(|()| true),
        GossipKeyringOperation::Remove(key) => keyring.remove(key),
    }
}

impl PoolShared {
    /// Changes this node's keyring, on disk first.
    async fn change_keyring(&self, operation: GossipKeyringOperation) -> Result<KeyringState, String> {
        let _guard = self.keyring_change.lock().await;
        let keyring = self.stream_client.crypto.keyring().ok_or("encryption is not enabled on this agent")?;
        let mut keyring = Keyring::clone(&keyring);
        if apply_operation(&mut keyring, &operation).map_err(|error| error.to_string())? {
            self.save_keyring(&keyring).await?;
            self.stream_client.crypto.set_keyring(keyring.clone());
        }
        Ok(KeyringState { keys: keyring.keys().map(str::to_owned).collect() })
    }

    async fn save_keyring(&self, keyring: &Keyring) -> Result<(), String> {
        let Some(path) = self.keyring_file.clone() else { return Ok(()) };
        let keyring = keyring.clone();
        let written = tokio::task::spawn_blocking(move || keyring.save(&path).map_err(|error| error.to_string()));
        written.await.unwrap_or_else(|error| Err(error.to_string()))
    }

    /// Adopts the keys, including the primary, from a rotation that this node missed.
    async fn adopt_keyring(&self, keys: &[String]) {
        let _guard = self.keyring_change.lock().await;
        let (Some(keyring), Some(primary)) = (self.stream_client.crypto.keyring(), keys.first()) else {
            return;
        };
        let mut keyring = Keyring::clone(&keyring);
        let adopted = keys.iter().try_for_each(|key| keyring.install(key).map(drop));
        if let Err(error) = adopted.and_then(|()| keyring.use_key(primary)) {
            warn!(%error, "failed to adopt the gossip key used by other members");
            return;
        }

        info!(key = %fingerprint(primary), "adopted gossip keys that were rotated while this agent was offline");
        if let Err(error) = self.save_keyring(&keyring).await {
            warn!(%error, "failed to persist the new gossip keys; they will be lost on restart");
        }
        self.stream_client.crypto.set_keyring(keyring);
    }
}

impl KeyringReport {
    fn add_result(&mut self, one: Option<Result<MemberReply, tokio::task::JoinError>>) {
        if let Some(Ok((name, state))) = one {
            self.add_member(&name, state);
        } else if one.is_some() {
            self.nodes += 1;
        }
    }

    fn add_member(&mut self, name: &str, state: Result<KeyringState, String>) {
        self.nodes += 1;
        match state {
            Ok(state) => {
                self.responded += 1;
                if let Some(primary) = state.keys.first() {
                    *self.primary_keys.entry(primary.clone()).or_default() += 1;
                }
                for key in state.keys {
                    *self.keys.entry(key).or_default() += 1;
                }
            }
            Err(message) => {
                let message = message.chars().take(MESSAGE_CHARS_MAX).collect();
                self.messages.insert(name.to_owned(), message);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn challenge_is_single_use_and_expires() {
        let now = Instant::now();
        let mut challenges = KeyringChallenges::default();
        challenges.issue(1, now);
        challenges.issue(2, now);
        assert!(challenges.redeem(1, now));
        assert!(!challenges.redeem(1, now), "a copy");
        assert!(!challenges.redeem(2, now + CHALLENGE_TIME), "too late");
        assert!(!challenges.redeem(3, now), "never given");
    }

    #[test]
    fn challenges_are_bounded() {
        let now = Instant::now();
        let mut challenges = KeyringChallenges::default();
        for number in 0..1000 {
            challenges.issue(number, now);
        }
        assert_eq!(challenges.open.len(), CHALLENGES_MAX);
        assert!(challenges.redeem(999, now));
    }
}
