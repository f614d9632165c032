//! Background tasks that track ACL changes. They keep DNS authorized with its token, resync registrations with the
//! current tokens, and warn when servers disagree on whether ACLs are enabled.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::time::{Instant, interval_at, sleep};
use tracing::{info, warn};
use tribune_core::{Authority, AuthorizeError, Catalog, Index, TokenSource, Topic};
use tribune_rpc::DownPolicy;

use super::{RunningNode, RunningRole};
use crate::config::settings::AgentTokenPurpose;
use crate::membership::ACCESS_CONTROL_TAG;
use crate::setup::is_setup_pending;

/// Delay before retrying a token that is unknown or could not be resolved by any server.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Minimum duration of a round.
const ROUND_PAUSE: Duration = Duration::from_millis(50);

/// Timeout of one wait for an ACL change.
const ACL_WAIT: Duration = Duration::from_secs(10);

/// Interval at which DNS re-authorizes its prepared answers, because access allowed only by the default policy is
/// reported for just one hour (`tribune acl status`).
const DNS_RENEWAL_INTERVAL: Duration = Duration::from_secs(600);

/// Why the DNS token is useless.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DnsTokenFault {
    NotFound,
    SeesNothing,
}

/// Reports each fault of the DNS token once.
#[derive(Default)]
struct DnsTokenWarnings {
    reported: Option<DnsTokenFault>,
}

impl DnsTokenWarnings {
    /// Returns the fault that `resolved` shows, if it is new. While Tribune is idle, Consul answers the lookups.
    fn note_result(&mut self, resolved: &Result<Authority, AuthorizeError>, is_idle: bool) -> Option<DnsTokenFault> {
        let fault = match resolved {
            _ if is_idle => None,
            Err(AuthorizeError::UnknownToken) => Some(DnsTokenFault::NotFound),
            Ok(authority) if authority.source() != Some(&TokenSource::DownPolicy) => {
                authority.sees_none_like(&Topic::Nodes).then_some(DnsTokenFault::SeesNothing)
            }
            // The down policy and a failed call say nothing about the token.
            _ => return None,
        };
        let previous = std::mem::replace(&mut self.reported, fault);
        if fault == previous { None } else { fault }
    }
}

impl RunningNode {
    /// Keeps DNS authorized with its token as the token or its permissions change.
    pub(crate) async fn follow_dns_authority(&self) {
        let mut tokens_changed = self.parts.tokens.subscribe();
        let mut warnings = DnsTokenWarnings::default();
        let mut renewals = interval_at(Instant::now() + DNS_RENEWAL_INTERVAL, DNS_RENEWAL_INTERVAL);
        loop {
            tokens_changed.mark_unchanged();
            if self.parts.tokens.awaits_login() && tokens_changed.changed().await.is_ok() {
                continue;
            }

            let secret = self.parts.tokens.load().for_use(AgentTokenPurpose::Dns);
            // Read first, because a result from before a switch says nothing about the imported tokens.
            let is_idle = self.parts.takeover.is_idle();
            let resolved = self.parts.authorizer.authorize(&secret).await;
            let usable = resolved.as_ref().ok().filter(|authority| !self.is_denied_by_down_policy(authority));
            let is_about_to_be_created = || self.settings.load().data_dir.as_deref().is_some_and(is_setup_pending);
            match warnings.note_result(&resolved, is_idle) {
                Some(DnsTokenFault::SeesNothing) => warn!(
                    "the DNS token cannot read any node or service, so lookups fail: create one with tribune acl \
                     setup, or set acl.tokens.dns to a token with node:read and service:read"
                ),
                Some(DnsTokenFault::NotFound) if !is_about_to_be_created() => {
                    warn!("the DNS token was not found, so catalog lookups fail: set acl.tokens.dns");
                }
                Some(DnsTokenFault::NotFound) | None => {}
            }

            match (&resolved, &self.parts.role) {
                // Keep the last known permissions.
                (Err(AuthorizeError::Call(_)), _) => {}
                (_, RunningRole::Server(..)) => self.parts.dns_config.authorize(usable),
                // The servers filter the slices by the token.
                (_, RunningRole::Client(_)) => {
                    self.parts.dns_config.set_resolved_authority(usable);
                    self.parts.dns_config.authorize(usable.map(|_| Authority::Bearer(secret)).as_ref());
                }
            }

            let changed = async {
                match usable {
                    Some(authority) => self.parts.authorizer.wait_for_change(authority).await,
                    None => sleep(RETRY_PAUSE).await,
                }
            };
            tokio::select! {
                () = changed => {}
                _ = renewals.tick() => self.parts.dns_config.renew(),
                changed = tokens_changed.changed() => if changed.is_err() { return },
            }
        }
    }

    /// Whether no server responds and `acl.down_policy` forbids answering from the cache.
    fn is_denied_by_down_policy(&self, authority: &Authority) -> bool {
        authority.source() == Some(&TokenSource::DownPolicy) && self.settings.load().acl.down_policy == DownPolicy::Deny
    }

    fn acl_index(&self) -> Index {
        match &self.parts.role {
            RunningRole::Server(server, _) => server.replica.state().index_of(&Topic::Acl),
            RunningRole::Client(_) => Index(0),
        }
    }

    /// Waits until the permissions of a token may have changed.
    fn until_acl_changes(&self, index: Index) -> BoxFuture<'static, ()> {
        match &self.parts.role {
            RunningRole::Server(server, _) => {
                let replica = server.replica.clone();
                Box::pin(async move {
                    let topic = Topic::Acl;
                    let wait = ACL_WAIT;
                    let changed = Catalog::wait_for_change(&replica, &topic, index, wait, &Authority::Unrestricted);
                    // A stopping replica returns immediately, so enforce a minimum delay.
                    let (changed, ()) = tokio::join!(changed, sleep(ROUND_PAUSE));
                    if changed.is_err() {
                        sleep(RETRY_PAUSE).await;
                    }
                })
            }
            RunningRole::Client(_) => Box::pin(sleep(self.settings.load().acl.token_ttl.max(RETRY_PAUSE))),
        }
    }

    /// Resyncs this node's registrations when its tokens or the locally known ACLs change, because earlier attempts may
    /// have been denied.
    pub(crate) async fn follow_tokens(&self) {
        let mut tokens_changed = self.parts.tokens.subscribe();
        loop {
            let index = self.acl_index();
            let worth_changed = async {
                while self.acl_index() == index {
                    self.until_acl_changes(index).await;
                }
            };
            tokio::select! {
                changed = tokens_changed.changed() => if changed.is_err() { return },
                () = worth_changed => {}
            }
            if let Err(error) = self.parts.local_agent.sync_now().await {
                info!(error = error.reason(), "failed to sync registrations after a token or ACL change");
            }
        }
    }

    /// Warns about servers whose `acl.enabled` differs from this one's, because a client's permissions would then
    /// depend on which server it reaches.
    pub(crate) async fn watch_access_control(&self) {
        let pool = &self.parts.lan_pool;
        let enabled = self.settings.load().acl.enabled;
        let own = u8::from(enabled).to_string();
        let mut changes = pool.changes();
        let mut reported = BTreeSet::new();
        loop {
            changes.mark_unchanged();
            let members = pool.members();
            let others = members.servers().iter();
            let differing = others.filter(|member| member.tags.get(ACCESS_CONTROL_TAG).is_some_and(|tag| *tag != own));
            let differing: BTreeSet<String> = differing.map(|member| member.name.clone()).collect();
            for server in differing.difference(&reported) {
                warn!(server, enabled, "another server has a different acl.enabled: set the same value on all agents");
            }
            reported = differing;
            if changes.changed().await.is_err() {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tribune_core::TokenAuthority;
    use tribune_core::acl::{AccessLevel, DefaultPolicy, Resource, Rights, Rule, TokenSecret};

    use super::*;

    #[test]
    fn dns_token_fault_is_reported_once_and_only_after_the_switch() {
        let token = TokenAuthority::configured(TokenSecret::ANONYMOUS, Arc::new(Rights::new(DefaultPolicy::Deny, [])));
        let cases = [
            (Ok(Authority::Token(Arc::new(token))), DnsTokenFault::SeesNothing),
            (Err(AuthorizeError::UnknownToken), DnsTokenFault::NotFound),
        ];
        for (resolved, fault) in cases {
            let mut warnings = DnsTokenWarnings::default();
            let reported = [true, false, false].map(|is_idle| warnings.note_result(&resolved, is_idle));
            assert_eq!(reported, [None, Some(fault), None]);
        }
    }

    #[test]
    fn token_without_read_access_is_detected() {
        let check = |default, rules: &[Rule], expected| {
            let secret = TokenSecret::ANONYMOUS;
            let rights = Arc::new(Rights::new(default, rules));
            let token = TokenAuthority::configured(secret, rights);
            let fault = DnsTokenWarnings::default().note_result(&Ok(Authority::Token(Arc::new(token))), false);
            assert_eq!(fault == Some(DnsTokenFault::SeesNothing), expected, "{default:?} {rules:?}");
        };
        let rule = |resource, level| [Rule::prefix(resource, "", level)];
        check(DefaultPolicy::Deny, &[], true);
        check(DefaultPolicy::Allow, &[], false);
        check(DefaultPolicy::Deny, &rule(Resource::Service, AccessLevel::Read), true);
        check(DefaultPolicy::Deny, &rule(Resource::Node, AccessLevel::Read), false);
        check(DefaultPolicy::Deny, &rule(Resource::Node, AccessLevel::Deny), true);
        check(DefaultPolicy::Deny, &rule(Resource::Key, AccessLevel::Write), true);
        assert_eq!(DnsTokenWarnings::default().note_result(&Ok(Authority::Anonymous), false), None);
    }
}
