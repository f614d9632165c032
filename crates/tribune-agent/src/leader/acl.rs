//! The leader's ACL tasks: creating the built-in objects and deleting expired tokens. In the primary datacenter, the
//! leader also records the ACL origin. In a secondary, it replaces the secrets of global tokens with hashes.
//!
//! Also handles the reset file, which lets an operator with write access to the leader's disk bootstrap ACLs again.

use std::path::Path;
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::time::Instant;
use tracing::{debug, info, warn};
use tribune_api::acl::{NewTokenIds, anonymous_token, builtin_policies, management_token};
use tribune_core::acl::{
    ANONYMOUS_TOKEN, AclChange, AclId, AclKey, AclObject, AclPolicy, DatacenterAdmission, TokenSecret,
};
use tribune_core::federation::FederationChange;
use tribune_core::state::AclTable;
use tribune_core::{Backoff, Command, CommandOutcome, DatacenterName, Index, State, Timestamp, Topic};
use tribune_raft::{Error, LeaderDuty, LeaderTerm, Replica};
use uuid::Uuid;

use super::acl_primary::run_for_each_primary;
use super::{current_timestamp, kubernetes_access};
use crate::config::settings::KubernetesAclSettings;
use crate::data_dir::BOOTSTRAP_RESET_FILE;

/// Maximum number of expired tokens deleted per log entry, so that one entry does not delay the others.
const EXPIRED_TOKENS_MAX: usize = 256;

/// Maximum time between rounds when nothing changes.
const ROUND_INTERVAL: Duration = Duration::from_secs(60);

/// Minimum time between rounds. Doubles while rounds fail.
const ROUND_PAUSE: Duration = Duration::from_secs(1);

/// Configuration of the leader's ACL tasks.
#[derive(Debug, Clone)]
pub(crate) struct AclDutiesConfig {
    /// The name of this datacenter.
    pub(crate) own: DatacenterName,
    /// The datacenter that creates policies and global tokens, until a promotion overrides it.
    pub(crate) configured_primary: DatacenterName,
    /// Secret of the initial management token, if configured (`acl.tokens.initial_management`).
    pub(crate) initial_management: Option<TokenSecret>,
    /// The objects to maintain for Kubernetes, if any.
    pub(crate) kubernetes: Option<KubernetesAclSettings>,
}

/// The leader's tasks in a datacenter with ACLs enabled.
pub(crate) struct AclDuties {
    replica: Replica,
    config: AclDutiesConfig,
}

impl LeaderDuty for AclDuties {
    fn lead<'a>(&'a self, term: &'a LeaderTerm) -> BoxFuture<'a, ()> {
        let run = |primary| self.run_under(term, primary);
        Box::pin(run_for_each_primary(&self.replica, &self.config.configured_primary, run))
    }
}

impl AclDuties {
    /// Creates the tasks for the server that owns `replica`.
    pub(crate) fn new(replica: Replica, config: AclDutiesConfig) -> Self {
        Self { replica, config }
    }

    async fn run_under(&self, term: &LeaderTerm, primary: DatacenterName) {
        if primary == self.config.own {
            tokio::join!(self.run_rounds(term), self.record_origin(term));
        } else {
            tokio::join!(self.run_rounds(term), self.hash_global_secrets(term));
        }
    }

    fn is_primary(&self, state: &State) -> bool {
        *state.federation().primary(&self.config.configured_primary) == self.config.own
    }

    /// Records this cluster as the origin of its ACLs once it has an identity, unless they came from another one.
    async fn record_origin(&self, term: &LeaderTerm) {
        loop {
            let state = self.replica.state();
            let federation = state.federation();
            let seen = state.index_of(&Topic::Federation);
            let due =
                if federation.acl_origin().is_none() { federation.identity(&self.config.own).cloned() } else { None };
            drop(state);

            let Some(origin) = due else {
                let state = self.replica.changed(&Topic::Federation, seen, Instant::now() + ROUND_INTERVAL).await;
                if state.index_of(&Topic::Federation) == seen {
                    drop(state);
                    tokio::time::sleep(ROUND_PAUSE).await;
                }
                continue;
            };
            let origin = origin.acl_origin(rand::random());
            let command = Command::Federation(Box::new(FederationChange::SetAclOrigin(origin)));
            if let Err(error) = term.propose(command).await {
                debug!(%error, "failed to record which cluster created the ACL data; retrying");
                tokio::time::sleep(ROUND_PAUSE).await;
            }
        }
    }

    async fn run_rounds(&self, term: &LeaderTerm) {
        let mut backoff = Backoff::new(ROUND_PAUSE, ROUND_INTERVAL);
        loop {
            let state = self.replica.state();
            let seen = state.index_of(&Topic::Acl);
            let now = current_timestamp();
            let mut changes = self.due_changes(&state, now);
            // A deletion cannot be undone, so this server's own clock is not enough.
            if let Ok(agreed) = tribune_clock::agreed_time() {
                changes.extend(self.due_removal(&state, agreed));
            }
            let until_expiry = state.acl().next_expiry().map_or(ROUND_INTERVAL, |expiry| expiry.duration_since(now));
            drop(state);

            let mut has_failed = false;
            for change in changes {
                has_failed |= !self.propose(term, change).await;
            }

            // Also spaces out rounds if the wait for a change returns immediately.
            tokio::time::sleep(backoff.next_delay()).await;
            if !has_failed {
                backoff.reset();
                // The lower bound avoids spinning on a token that has just expired.
                let wait = until_expiry.clamp(ROUND_PAUSE, ROUND_INTERVAL);
                self.replica.changed(&Topic::Acl, seen, Instant::now() + wait).await;
            }
        }
    }

    fn own_admission(&self) -> AclChange {
        let own = &self.config.own;
        AclChange::Admit { primary: own.clone(), admission: DatacenterAdmission::new(own.clone(), None) }
    }

    /// Removes the plaintext secrets that a secondary datacenter has from a time as promoted primary. This does not
    /// need the primary to be reachable. A datacenter that was bootstrapped itself may only be misconfigured, so it
    /// waits until it has replicated once.
    async fn hash_global_secrets(&self, term: &LeaderTerm) {
        loop {
            let is_due = |acl: &AclTable| acl.secrets_hashed().is_none() && acl.bootstrapped() == Index(0);
            if is_due(self.replica.state().acl()) {
                let command = Command::Acl(Box::new(AclChange::HashGlobalSecrets));
                match term.propose(command).await {
                    Ok(_) => info!("replaced the secrets of global tokens by hashes"),
                    Err(error) => debug!(%error, "failed to hash the secrets of global tokens; retrying"),
                }
            }
            tokio::time::sleep(ROUND_PAUSE).await;
        }
    }

    /// Returns the changes that create missing objects.
    fn due_changes(&self, state: &State, now: Timestamp) -> Vec<AclChange> {
        let acl = state.acl();
        let is_primary = self.is_primary(state);
        let mut changes = Vec::new();
        if is_primary {
            // A promoted datacenter may be admitted only through a replication token, which can be deleted.
            let is_admitted = acl.admission(&self.config.own).is_some_and(|admission| admission.token.is_none());
            if !is_admitted {
                changes.push(self.own_admission());
            }
            changes.extend(builtin_policies().into_iter().filter_map(|policy| restore_policy(policy, acl)));
            if acl.token(&ANONYMOUS_TOKEN).is_none() {
                changes.push(AclChange::Put { object: AclObject::Token(anonymous_token(now)), is_new: true });
            }
            changes.extend(self.first_token(state, now));
        }

        if let Some(settings) = &self.config.kubernetes {
            let management = self.config.initial_management.as_ref();
            changes.extend(kubernetes_access::due_changes(settings, management, acl, is_primary, now));
        }
        changes
    }

    /// Returns the change that deletes expired tokens and obsolete invitations.
    fn due_removal(&self, state: &State, now: Timestamp) -> Option<AclChange> {
        let acl = state.acl();
        let is_primary = self.is_primary(state);
        // Replicated tokens are deleted when their originals are.
        let is_own = |accessor: &&AclId| is_primary || acl.token(accessor).is_some_and(|token| token.is_local);
        let expired = acl.expired_tokens(now).filter(is_own).take(EXPIRED_TOKENS_MAX);
        let invitations = acl.obsolete_invitations(now).cloned().map(AclKey::Invitation);
        let expired: Vec<_> = expired.cloned().map(AclKey::Token).chain(invitations).collect();
        if expired.is_empty() { None } else { Some(AclChange::Remove(expired)) }
    }

    /// Returns the change that creates the configured initial token, unless ACLs are already bootstrapped or were
    /// replicated.
    fn first_token(&self, state: &State, now: Timestamp) -> Option<AclChange> {
        let secret = self.config.initial_management.clone()?;
        if !state.awaits_initial_token() {
            return None;
        }
        let accessor = AclId::from_bytes(Uuid::new_v4().into_bytes());
        let token = management_token(NewTokenIds { accessor, secret }, "Initial Management Token", now);
        Some(AclChange::Bootstrap { token, reset: None })
    }

    /// Proposes a change and returns whether it was applied.
    async fn propose(&self, term: &LeaderTerm, change: AclChange) -> bool {
        let description = match &change {
            AclChange::Put { .. } => "created a built-in ACL object",
            AclChange::Bootstrap { .. } => "created the configured initial management token",
            AclChange::Admit { .. } => "recorded this datacenter as the primary",
            AclChange::Remove(keys) if matches!(keys[..], [AclKey::BindingRule(_)]) => "deleted a binding rule",
            _ => "deleted expired tokens",
        };
        match term.propose(Command::Acl(Box::new(change))).await {
            Ok(CommandOutcome::Refused(refusal)) => warn!(?refusal, "ACL maintenance change was rejected"),
            Ok(_) => {
                info!("{description}");
                return true;
            }
            Err(error @ (Error::NoLeader(_) | Error::Deposed(_))) => {
                debug!(%error, "deferring ACL maintenance change");
            }
            Err(error) => warn!(%error, "failed to write ACL maintenance change"),
        }
        false
    }
}

/// Creates a built-in policy or restores its rules, because a later version may add resources. Preserves the name and
/// description, which users may edit.
fn restore_policy(builtin: AclPolicy, acl: &AclTable) -> Option<AclChange> {
    let (object, is_new) = match acl.policy(&builtin.id) {
        None => (builtin, true),
        Some(stored) if stored.text == builtin.text => return None,
        Some(stored) => {
            (AclPolicy { name: stored.name.clone(), description: stored.description.clone(), ..builtin }, false)
        }
    };
    Some(AclChange::Put { object: AclObject::Policy(object), is_new })
}

/// Reads the reset index that an operator has written to the data directory to allow another ACL bootstrap.
pub(crate) async fn read_bootstrap_reset(data_dir: &Path) -> Option<Index> {
    let file = data_dir.join(BOOTSTRAP_RESET_FILE);
    let read = move || tribune_os::read_text_file(file, tribune_os::SECRET_FILE_BYTES_MAX).ok();
    let text = tokio::task::spawn_blocking(read).await.ok()??;
    text.trim().parse().ok().map(Index)
}

/// Removes the reset file, which is valid only once.
pub(crate) async fn remove_bootstrap_reset(data_dir: &Path) {
    if let Err(error) = tokio::fs::remove_file(data_dir.join(BOOTSTRAP_RESET_FILE)).await {
        warn!(%error, "failed to remove {BOOTSTRAP_RESET_FILE}; its index cannot be reused");
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio_util::sync::CancellationToken;
    use tribune_auth::CatalogAuthorizer;
    use tribune_core::acl::{DefaultPolicy, GLOBAL_MANAGEMENT, GLOBAL_READ_ONLY};
    use tribune_core::federation::{ClusterId, DatacenterIdentity, Promotion};
    use tribune_core::state::AccessScope;
    use tribune_core::{Authority, AuthorizeError, Authorizer, DatacenterName, NodeName};
    use tribune_raft::{Config, RaftRole, ReplicaStorage, ServerInfo};

    use super::*;
    use crate::leader::spawn_duty;

    const TEST_TIMEOUT: Duration = Duration::from_secs(30);

    fn primary() -> AclDutiesConfig {
        let own = DatacenterName::new("dc1").unwrap();
        AclDutiesConfig { configured_primary: own.clone(), own, initial_management: None, kubernetes: None }
    }

    fn secondary() -> AclDutiesConfig {
        AclDutiesConfig { configured_primary: DatacenterName::new("dc0").unwrap(), ..primary() }
    }

    async fn lead(config: AclDutiesConfig) -> (Replica, CancellationToken) {
        let replica = start_leader().await;
        let stop = CancellationToken::new();
        spawn_duty(&replica, Arc::new(AclDuties::new(replica.clone(), config)), &stop);
        (replica, stop)
    }

    async fn start_leader() -> Replica {
        let server = ServerInfo {
            id: "11111111-2222-3333-4444-555555555555".to_owned(),
            name: NodeName::new("n1").unwrap(),
            address: "127.0.0.1:8300".parse().unwrap(),
        };
        let started = Replica::start(Config { bootstrap: true, ..Config::new(ReplicaStorage::Memory, server) });
        let replica = started.await.unwrap();
        let mut roles = replica.watch_leadership();
        while roles.next_role().await.unwrap() == RaftRole::Other {}
        replica
    }

    async fn wait_until(replica: &Replica, is_met: impl Fn(&AclTable) -> bool) {
        let until = Instant::now() + TEST_TIMEOUT;
        loop {
            let state = replica.state();
            if is_met(state.acl()) {
                return;
            }
            assert!(Instant::now() < until, "{:?}", state.acl());
            replica.changed(&Topic::Acl, state.index_of(&Topic::Acl), until).await;
        }
    }

    #[tokio::test]
    async fn leader_creates_builtin_acl_objects_once() {
        let secret = TokenSecret::new("first");
        let config = AclDutiesConfig { initial_management: Some(secret.clone()), ..primary() };
        let (replica, stop) = lead(config).await;
        wait_until(&replica, |acl| acl.token_by_secret(&secret).is_some()).await;
        let state = replica.state();
        let acl = state.acl();
        assert!([GLOBAL_MANAGEMENT, GLOBAL_READ_ONLY].iter().all(|id| acl.policy(id).is_some()));
        assert!(acl.token(&ANONYMOUS_TOKEN).is_some() && acl.bootstrapped() != Index(0));
        let duties = AclDuties::new(replica.clone(), primary());
        assert_eq!(duties.due_changes(&state, Timestamp(0)), []);
        stop.cancel();
    }

    #[tokio::test]
    async fn a_new_primary_trusts_no_other_datacenter() {
        let [own, edge] = ["dc1", "edge"].map(|name| DatacenterName::new(name).unwrap());
        let (replica, stop) = lead(primary()).await;
        wait_until(&replica, |acl| acl.token(&ANONYMOUS_TOKEN).is_some()).await;
        assert!(replica.state().acl().admission(&own).is_some());
        assert!(!replica.state().is_admitted(&edge, Some(&own)));
        stop.cancel();
    }

    #[tokio::test]
    async fn a_primary_that_is_misconfigured_as_a_secondary_keeps_its_secrets() {
        let config = AclDutiesConfig { initial_management: Some(TokenSecret::new("first")), ..primary() };
        let (replica, stop) = lead(config).await;
        wait_until(&replica, |acl| acl.bootstrapped() != Index(0)).await;
        stop.cancel();
        let duties = AclDuties::new(replica.clone(), secondary());
        // Covers two rounds.
        let _ = tokio::time::timeout(ROUND_PAUSE * 3 / 2, replica.run_duty(&duties, &CancellationToken::new())).await;
        assert_eq!(replica.state().acl().secrets_hashed(), None);
    }

    #[tokio::test]
    async fn initial_management_token_request_waits_for_its_creation() {
        let replica = start_leader().await;
        let first = TokenSecret::new("first");
        let other = TokenSecret::new("other");
        let scope = AccessScope { datacenter: DatacenterName::new("dc1").unwrap(), default: DefaultPolicy::Deny };
        let authorizer =
            CatalogAuthorizer::new(Arc::new(replica.clone()), scope).expect_first_token(Some(first.clone()));
        assert_eq!(authorizer.authorize(&other).await, Err(AuthorizeError::UnknownToken));

        let too_early = authorizer.authorize(&first).await;
        assert!(matches!(too_early, Err(AuthorizeError::Call(_))), "{too_early:?}");
        let mut authorization = std::pin::pin!(authorizer.authorize(&first));
        let at_once = tokio::time::timeout(Duration::from_millis(100), &mut authorization).await;
        assert!(at_once.is_err(), "authorized before the token exists");

        let config = AclDutiesConfig { initial_management: Some(first.clone()), ..primary() };
        let stop = CancellationToken::new();
        spawn_duty(&replica, Arc::new(AclDuties::new(replica.clone(), config)), &stop);
        assert!(authorization.await.is_ok());
        stop.cancel();
    }

    #[tokio::test]
    async fn expired_tokens_are_removed_unless_replicated() {
        let (replica, stop) = lead(primary()).await;
        let expiring = |last: char, is_local| {
            let accessor = AclId::new(&format!("6ba7b810-9dad-11d1-80b4-00c04fd430c{last}")).unwrap();
            let ids = NewTokenIds { accessor, secret: TokenSecret::new(last.to_string()) };
            let mut token = management_token(ids, "", Timestamp(0));
            token.expires = Some(Timestamp(1));
            token.is_local = is_local;
            token
        };

        let mut acl = tribune_core::State::default();
        for (index, token) in (1..).zip([expiring('1', true), expiring('2', false)]) {
            let put = AclChange::Put { object: AclObject::Token(token.clone()), is_new: true };
            let put = Command::Acl(Box::new(put));
            acl.apply(Index(index), &put);
            replica.propose(&Authority::unrestricted(), put).await.unwrap();
        }

        wait_until(&replica, |acl| acl.next_expiry().is_none()).await;
        let copying = secondary();
        let due = AclDuties::new(replica.clone(), copying).due_removal(&acl, Timestamp(2));
        assert_eq!(due, Some(AclChange::Remove(vec![AclKey::Token(expiring('1', true).accessor)])));
        stop.cancel();
    }

    async fn change_federation(replica: &Replica, change: FederationChange) {
        replica.propose(&Authority::unrestricted(), Command::Federation(Box::new(change))).await.unwrap();
    }

    #[tokio::test]
    async fn a_primary_records_its_identity_as_the_origin() {
        let (replica, stop) = lead(primary()).await;
        let identity = DatacenterIdentity { datacenter: primary().own, cluster: ClusterId("first".into()) };
        change_federation(&replica, FederationChange::Identify(identity.clone())).await;
        let until = Instant::now() + TEST_TIMEOUT;
        while !replica.state().federation().acl_origin().is_some_and(|origin| identity.cluster.has_created(origin)) {
            assert!(Instant::now() < until);
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        stop.cancel();
    }

    #[tokio::test]
    async fn a_promoted_datacenter_admits_itself_and_creates_no_initial_token() {
        let config = AclDutiesConfig { initial_management: Some(TokenSecret::new("revoked")), ..secondary() };
        let (replica, stop) = lead(config.clone()).await;
        let admission = DatacenterAdmission::new(config.configured_primary.clone(), None);
        let copy = AclChange::Copy { put: vec![AclObject::Admission(admission)], removed: Vec::new() };
        replica.propose(&Authority::unrestricted(), Command::Acl(Box::new(copy))).await.unwrap();
        let promotion = Promotion { generation: 1, datacenter: config.own.clone() };
        change_federation(&replica, FederationChange::Promote(promotion)).await;
        wait_until(&replica, |acl| acl.admission(&config.own).is_some() && acl.token(&ANONYMOUS_TOKEN).is_some()).await;
        assert_eq!(AclDuties::new(replica.clone(), config).due_changes(&replica.state(), Timestamp(0)), []);
        assert!(!replica.state().acl().has_tokens());
        stop.cancel();
    }

    #[tokio::test]
    async fn only_a_number_resets_the_bootstrap() {
        let dir = tempfile::tempdir().unwrap();
        for (text, number) in [("17\n", Some(Index(17))), ("soon", None)] {
            std::fs::write(dir.path().join(BOOTSTRAP_RESET_FILE), text).unwrap();
            assert_eq!(read_bootstrap_reset(dir.path()).await, number);
        }
        remove_bootstrap_reset(dir.path()).await;
        assert_eq!(read_bootstrap_reset(dir.path()).await, None);
    }
}
