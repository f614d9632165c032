//! Rotation of the gossip keys on all members: install everywhere, use everywhere, remove everywhere, each step only
//! when the one before is complete.
//!
//! A member that is away during a rotation gets the new keys when it comes back, as long as its old key is still in the
//! keyrings. An operation needs a challenge from the member that carries it out, which is valid once and for a short
//! time: a replayed request changes no keyring. With TLS it also needs the confirmation of a server (see
//! `rotation/confirmation.rs`).

mod confirmation;

use std::collections::BTreeMap;
use std::time::Duration;

use ring::rand::{SecureRandom, SystemRandom};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tracing::{info, warn};

use crate::keyring::{KeyError, Keyring, fingerprint};
use crate::member::{GossipMember, MemberStatus};
use crate::pool::{GossipPool, PoolShared};
use crate::transport::MemberAddress;
use crate::wire::{GossipAnswer, GossipKeyringOperation, GossipRequest, KeyringState};
use confirmation::ConfirmableOperation;
pub use confirmation::KeyringServers;
pub(crate) use confirmation::SentKeyringOperation;

/// Most unused challenges.
const CHALLENGES_MAX: usize = 64;

/// How long a challenge is valid.
const CHALLENGE_TIME: Duration = Duration::from_secs(30);

/// Members that are sent an operation at a time.
const MEMBERS_AT_ONCE: usize = 32;

/// Longest error text of a member that is reported.
const MESSAGE_CHARS_MAX: usize = 256;

/// The outcome of an operation on all members.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KeyringReport {
    /// How many members were asked, this one included.
    pub nodes: usize,
    /// How many carried it out.
    pub answered: usize,
    /// How many members have each key (base64) afterwards.
    pub keys: BTreeMap<String, usize>,
    /// How many members have each key as their primary one.
    pub primary_keys: BTreeMap<String, usize>,
    /// What went wrong, by member.
    pub messages: BTreeMap<String, String>,
}

/// Why an operation was not carried out, or not by all.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum KeyringError {
    /// The pool is not encrypted.
    #[error("keyring is empty (encryption not enabled)")]
    NotEncrypted,
    /// The key is invalid.
    #[error(transparent)]
    Key(#[from] KeyError),
    /// It was not begun, because afterwards some members could not decrypt what others send.
    #[error("{reason}")]
    Refused {
        /// Why it was not begun.
        reason: String,
        /// Who has which keys.
        report: KeyringReport,
    },
    /// Some members did not carry it out.
    #[error("{failed}/{} nodes reported failure; repeat the step when that is mended", .report.nodes)]
    Partial {
        /// How many did not.
        failed: usize,
        /// Who, and why.
        report: KeyringReport,
    },
}

impl KeyringError {
    /// What went wrong with which member.
    pub fn messages(&self) -> &BTreeMap<String, String> {
        static NONE: BTreeMap<String, String> = BTreeMap::new();
        match self {
            Self::NotEncrypted | Self::Key(_) => &NONE,
            Self::Refused { report, .. } | Self::Partial { report, .. } => &report.messages,
        }
    }
}

/// The name of a member and its answer.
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

    /// Which keys the members have.
    pub async fn keyring_list(&self) -> Result<KeyringReport, KeyringError> {
        self.run_on_all(GossipKeyringOperation::List).await
    }

    /// Installs a key on all members. Nothing is encrypted with it yet.
    pub async fn keyring_install(&self, key: &str) -> Result<KeyringReport, KeyringError> {
        Keyring::new(key)?;
        info!(key = %fingerprint(key), "installing a gossip key on all members");
        self.run_on_all(GossipKeyringOperation::Install(key.trim().to_owned())).await
    }

    /// Makes a key the primary one on all members. Refused while a member does not have it.
    pub async fn keyring_use(&self, key: &str) -> Result<KeyringReport, KeyringError> {
        Keyring::new(key)?;
        let report = self.run_keyring_operation(GossipKeyringOperation::List).await?;
        let have = report.keys.get(key.trim()).copied().unwrap_or(0);
        if have < report.nodes {
            let reason = format!(
                "the key is installed on {have}/{} members; the others could not read what is written with it: install \
                 it first, and force-leave members that do not answer",
                report.nodes
            );
            return Err(KeyringError::Refused { reason, report });
        }
        info!(key = %fingerprint(key), "changing the primary gossip key on all members");
        self.run_on_all(GossipKeyringOperation::Use(key.trim().to_owned())).await
    }

    /// Removes a key from all members. Refused while it is the primary one of a member, or may be because the member
    /// does not answer: the others could not decrypt its messages any more.
    pub async fn keyring_remove(&self, key: &str) -> Result<KeyringReport, KeyringError> {
        Keyring::new(key)?;
        let report = self.run_keyring_operation(GossipKeyringOperation::List).await?;
        let used = report.primary_keys.get(key.trim()).copied().unwrap_or(0);
        if used > 0 {
            let reason = format!("{}: {used}/{} members write with it", KeyError::Primary, report.nodes);
            return Err(KeyringError::Refused { reason, report });
        }
        if report.answered < report.nodes {
            let silent = report.nodes - report.answered;
            let reason = format!(
                "{silent}/{} members do not say which keys they have, and would be locked out if they write with this one: \
                 repeat it when they answer, or stop and force-leave them",
                report.nodes
            );
            return Err(KeyringError::Refused { reason, report });
        }
        info!(key = %fingerprint(key), "removing a gossip key from all members");
        self.run_on_all(GossipKeyringOperation::Remove(key.trim().to_owned())).await
    }

    /// Carries out one operation on all living members; an error unless all have answered.
    async fn run_on_all(&self, operation: GossipKeyringOperation) -> Result<KeyringReport, KeyringError> {
        let report = self.run_keyring_operation(operation).await?;
        match report.nodes - report.answered {
            0 => Ok(report),
            failed => Err(KeyringError::Partial { failed, report }),
        }
    }

    /// The same, whoever has answered.
    async fn run_keyring_operation(&self, operation: GossipKeyringOperation) -> Result<KeyringReport, KeyringError> {
        if !self.is_encrypted() {
            return Err(KeyringError::NotEncrypted);
        }
        let mut report = KeyringReport::default();
        report.add_member(&self.shared.name, self.shared.change_keyring(operation.clone()).await);
        let members = self.members();
        let there = |member: &&GossipMember| {
            matches!(member.status, MemberStatus::Alive | MemberStatus::Leaving) && member.name != self.shared.name
        };
        let mut asked = JoinSet::new();
        for member in members.iter().filter(there) {
            if asked.len() >= MEMBERS_AT_ONCE {
                report.add_result(asked.join_next().await);
            }
            let (pool, member, operation) = (self.clone(), member.clone(), operation.clone());
            asked.spawn(async move { (member.name.clone(), pool.run_keyring_operation_on(&member, operation).await) });
        }
        while !asked.is_empty() {
            report.add_result(asked.join_next().await);
        }
        Ok(report)
    }

    async fn run_keyring_operation_on(
        &self,
        member: &GossipMember,
        operation: GossipKeyringOperation,
    ) -> Result<KeyringState, String> {
        let to = MemberAddress { socket: member.address, datacenter: Some(member.datacenter.clone()) };
        let (client, wait) = (&self.shared.stream_client, self.shared.exchange_timeout);
        let GossipAnswer::Challenge(challenge) = client.send_request(&to, &GossipRequest::Challenge, wait).await?
        else {
            return Err("no challenge was given".into());
        };
        let sent = SentKeyringOperation { member: member.name.clone(), challenge, operation: operation.clone() };
        let _confirmable = ConfirmableOperation::new(&self.shared, sent);
        match client.send_request(&to, &GossipRequest::Keyring { challenge, operation }, wait).await? {
            GossipAnswer::Keyring(state) => state,
            _ => Err("the answer is to another question".into()),
        }
    }

    pub(crate) fn issue_challenge(&self) -> GossipAnswer {
        let mut bytes = [0; 16];
        if SystemRandom::new().fill(&mut bytes).is_err() {
            return GossipAnswer::Refused("no random numbers".into());
        }
        let challenge = u128::from_be_bytes(bytes);
        self.shared.challenges.lock().issue(challenge, Instant::now());
        GossipAnswer::Challenge(challenge)
    }

    /// Handles the request of another member to change this node's keyring.
    pub(crate) async fn handle_keyring_request(
        &self,
        sealed: bool,
        challenge: u128,
        operation: GossipKeyringOperation,
    ) -> GossipAnswer {
        if !sealed {
            return GossipAnswer::Refused("the keyring is only changed by members that have a key of it".into());
        }
        if !self.shared.challenges.lock().redeem(challenge, Instant::now()) {
            return GossipAnswer::Refused("the challenge was used or is too old".into());
        }
        if let Err(reason) = self.shared.confirm_keyring_operation(challenge, &operation).await {
            return GossipAnswer::Refused(reason);
        }
        GossipAnswer::Keyring(self.shared.change_keyring(operation).await)
    }
}

impl PoolShared {
    /// Changes this node's keyring, on disk first.
    async fn change_keyring(&self, operation: GossipKeyringOperation) -> Result<KeyringState, String> {
        let _turn = self.keyring_change.lock().await;
        let keyring = self.stream_client.crypto.keyring().ok_or("encryption is not enabled here")?;
        let mut keyring = Keyring::clone(&keyring);
        let changed = match &operation {
            GossipKeyringOperation::List => Ok(false),
            GossipKeyringOperation::Install(key) => keyring.install(key),
            GossipKeyringOperation::Use(key) => keyring.use_key(key).map(|()| true),
            GossipKeyringOperation::Remove(key) => keyring.remove(key),
        };
        if changed.map_err(|error| error.to_string())? {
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

    /// The others have rotated their keys while this node was away: it takes the new ones, with the same primary key.
    async fn adopt_keyring(&self, keys: &[String]) {
        let _turn = self.keyring_change.lock().await;
        let (Some(keyring), Some(primary)) = (self.stream_client.crypto.keyring(), keys.first()) else {
            return;
        };
        let mut keyring = Keyring::clone(&keyring);
        let adopted = keys.iter().try_for_each(|key| keyring.install(key).map(drop));
        if let Err(error) = adopted.and_then(|()| keyring.use_key(primary)) {
            warn!(%error, "the others write with a gossip key that this agent cannot take");
            return;
        }
        info!(key = %fingerprint(primary), "the gossip keys were rotated while this agent was away; it took the new ones");
        if let Err(error) = self.save_keyring(&keyring).await {
            warn!(%error, "the new gossip keys are not kept over a restart");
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
                self.answered += 1;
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
    fn a_challenge_is_good_once_and_for_a_while() {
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
