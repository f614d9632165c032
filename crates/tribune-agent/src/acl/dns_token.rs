//! Keeps DNS authorized with its token, as the token or its permissions change.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, interval_at, sleep};
use tracing::warn;
use tribune_core::{Authority, AuthorizeError, Authorizer, TokenSource, Topic};
use tribune_dns::LiveDnsConfig;
use tribune_rpc::DownPolicy;

use super::agent_tokens::AgentTokenStore;
use crate::config::settings::AgentTokenPurpose;
use crate::takeover_status::TakeoverStatus;

/// Delay before retrying a token that is unknown or could not be resolved by any server.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Interval at which DNS re-authorizes its prepared answers, because access allowed only by the default policy is
/// reported for just one hour (`tribune acl status`).
const DNS_RENEWAL_INTERVAL: Duration = Duration::from_secs(600);

/// The service that resolves the DNS token.
pub(crate) struct DnsTokenFollower {
    pub(crate) tokens: Arc<AgentTokenStore>,
    pub(crate) authorizer: Arc<dyn Authorizer>,
    pub(crate) dns_config: LiveDnsConfig,
    pub(crate) takeover: TakeoverStatus,
    pub(crate) down_policy: DownPolicy,
    pub(crate) is_server: bool,
    /// Returns whether the setup of this datacenter has yet to create the token.
    pub(crate) is_setup_pending: Box<dyn Fn() -> bool + Send + Sync>,
}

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
        if is_idle {
            self.reported = None;
            return None;
        }
        let fault = match resolved {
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

impl DnsTokenFollower {
    pub(crate) async fn run(self) {
        let mut tokens_changed = self.tokens.subscribe();
        let mut warnings = DnsTokenWarnings::default();
        let mut renewals = interval_at(Instant::now() + DNS_RENEWAL_INTERVAL, DNS_RENEWAL_INTERVAL);
        loop {
            tokens_changed.mark_unchanged();
            if self.tokens.awaits_login() && tokens_changed.changed().await.is_ok() {
                continue;
            }

            let secret = self.tokens.load().for_use(AgentTokenPurpose::Dns);
            // Read first, because a result from before a switch says nothing about the imported tokens.
            let is_idle = self.takeover.is_idle();
            let resolved = self.authorizer.authorize(&secret).await;
            let usable = resolved.as_ref().ok().filter(|authority| !self.is_denied_by_down_policy(authority));
            match warnings.note_result(&resolved, is_idle) {
                Some(DnsTokenFault::SeesNothing) => warn!(
                    "the DNS token cannot read any node or service, so lookups fail: create one with tribune acl \
                     setup, or set acl.tokens.dns to a token with node:read and service:read"
                ),
                Some(DnsTokenFault::NotFound) if !(self.is_setup_pending)() => {
                    warn!("the DNS token was not found, so catalog lookups fail: set acl.tokens.dns");
                }
                Some(DnsTokenFault::NotFound) | None => {}
            }

            match &resolved {
                // Keep the last known permissions.
                Err(AuthorizeError::Call(_)) => {}
                _ if self.is_server => self.dns_config.authorize(usable),
                // The servers filter the slices by the token.
                _ => {
                    self.dns_config.set_resolved_authority(usable);
                    self.dns_config.authorize(usable.map(|_| Authority::Bearer(secret)).as_ref());
                }
            }

            let changed = async {
                match usable {
                    Some(authority) => self.authorizer.wait_for_change(authority).await,
                    None => sleep(RETRY_PAUSE).await,
                }
            };
            tokio::select! {
                () = changed => {}
                _ = renewals.tick() => self.dns_config.renew(),
                changed = tokens_changed.changed() => if changed.is_err() { return },
            }
        }
    }

    /// Whether no server responds and `acl.down_policy` forbids answering from the cache.
    fn is_denied_by_down_policy(&self, authority: &Authority) -> bool {
        authority.source() == Some(&TokenSource::DownPolicy) && self.down_policy == DownPolicy::Deny
    }
}

#[cfg(test)]
mod tests {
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
