//! The ACL objects that the leader maintains with `acl.kubernetes`, so that installing the Helm chart needs no job.
//!
//! The auth method and the policy are only created, so operators may edit them. The binding rules follow the
//! configuration. A secondary datacenter also gets a local management token, once.

use std::time::Duration;

use tribune_api::acl::{KUBERNETES_METHOD, NewTokenIds, management_token, parse_rules};
use tribune_core::Timestamp;
use tribune_core::acl::{
    ANONYMOUS_TOKEN, AclChange, AclId, AclKey, AclObject, AclPolicy, AclToken, AuthMethod, BindType, BindingRule,
    Grants, PolicyTemplate, TemplatedPolicy, TokenSecret,
};
use tribune_core::state::AclTable;
use uuid::Uuid;

use crate::config::settings::KubernetesAclSettings;

/// Lifetime of the tokens of logins. Without one, every pod that ever ran would leave a token behind.
const TOKEN_TTL: Duration = Duration::from_secs(24 * 3600);
/// The binding rules have fixed IDs, which are this plus their position, so that each leader finds them.
const FIRST_RULE_ID: u128 = 0x6b75_6265_726e_4574_a573_0000_0000_0000;
const DESCRIPTION: &str = "Created for acl.kubernetes";

const SYNC_POLICY: &str = "kubernetes-sync";
const SYNC_RULES: &str = r#"service_prefix "" { policy = "write" }
node_prefix "" { policy = "read" }
session_prefix "k8s-" { policy = "write" }
key_prefix "tribune/kubernetes/" { policy = "write" }
"#;

/// Returns the changes that are due, in the order in which they must be applied.
pub(super) fn due_changes(
    settings: &KubernetesAclSettings,
    initial_management: Option<&TokenSecret>,
    acl: &AclTable,
    is_primary: bool,
    now: Timestamp,
) -> Vec<AclChange> {
    // The initial token and the first replication come first. Both may depend on there being no other objects.
    if acl.token(&ANONYMOUS_TOKEN).is_none() {
        return Vec::new();
    }

    // The other objects record that the management token has been created, so they wait until it exists.
    let dns_token = settings.dns_token.as_ref().filter(|secret| acl.token_by_secret(secret).is_none());
    let lacks_method = acl.auth_method(KUBERNETES_METHOD).is_none();
    let is_new = lacks_method && (dns_token.is_some() || settings.dns_token.is_none());
    let management = initial_management.filter(|secret| !is_primary && is_new && acl.token_by_secret(secret).is_none());
    if let Some(secret) = management {
        return vec![AclChange::Put { object: local_management_token(secret, now), is_new: true }];
    }

    let mut missing = Vec::new();
    if is_primary && acl.policy_named(SYNC_POLICY).is_none() {
        missing.extend(policy(SYNC_POLICY, SYNC_RULES));
    }
    missing.extend(dns_token.map(|secret| token_for_dns(secret, is_primary, now)));
    missing.extend(lacks_method.then(auth_method));
    let rules = [
        (&settings.agent_account, BindType::TemplatedPolicy, PolicyTemplate::Dns.as_str()),
        (&settings.sync_account, BindType::Policy, SYNC_POLICY),
        (&settings.sync_account, BindType::Node, settings.sync_node.as_str()),
        (&settings.agent_account, BindType::Node, "${serviceaccount.node_name}"),
    ];
    let rules = rules.into_iter().zip(FIRST_RULE_ID..).filter_map(|((account, bind_type, name), id)| {
        let id = AclId::from_bytes(id.to_be_bytes());
        let desired = account.as_ref().map(|account| binding_rule(id.clone(), account, bind_type, name));
        match (desired, acl.binding_rule(&id)) {
            (desired, stored) if desired.as_ref() == stored => None,
            (Some(rule), stored) => {
                Some(AclChange::Put { object: AclObject::BindingRule(rule), is_new: stored.is_none() })
            }
            (None, _) => Some(AclChange::Remove(vec![AclKey::BindingRule(id)])),
        }
    });
    missing.into_iter().map(|object| AclChange::Put { object, is_new: true }).chain(rules).collect()
}

fn random_id() -> AclId {
    AclId::from_bytes(Uuid::new_v4().into_bytes())
}

fn policy(name: &str, text: &str) -> Option<AclObject> {
    Some(AclObject::Policy(AclPolicy {
        id: random_id(),
        name: name.into(),
        description: DESCRIPTION.to_owned(),
        text: text.to_owned(),
        rules: parse_rules(text).ok()?,
        datacenters: Vec::new(),
    }))
}

fn local_management_token(secret: &TokenSecret, now: Timestamp) -> AclObject {
    let ids = NewTokenIds { accessor: random_id(), secret: secret.clone() };
    let token = management_token(ids, &format!("Local management token. {DESCRIPTION}"), now);
    AclObject::Token(AclToken { is_local: true, ..token })
}

fn token_for_dns(secret: &TokenSecret, is_primary: bool, now: Timestamp) -> AclObject {
    let dns = TemplatedPolicy { template: PolicyTemplate::Dns, name: Default::default(), datacenters: Vec::new() };
    AclObject::Token(AclToken {
        accessor: random_id(),
        secret: secret.clone().into(),
        description: format!("DNS token. {DESCRIPTION}"),
        roles: Vec::new(),
        grants: Grants { templated_policies: vec![dns], ..Grants::default() },
        is_local: !is_primary,
        auth_method: None,
        created: now,
        expires: None,
        origin: tribune_core::acl::CredentialOrigin::root("acl.kubernetes"),
    })
}

fn auth_method() -> AclObject {
    AclObject::AuthMethod(AuthMethod {
        name: KUBERNETES_METHOD.into(),
        kind: KUBERNETES_METHOD.into(),
        display_name: String::new(),
        description: DESCRIPTION.to_owned(),
        token_ttl: TOKEN_TTL,
        token_locality: None,
        config: "{}".to_owned(),
        origin: Default::default(),
    })
}

fn binding_rule(id: AclId, (namespace, name): &(String, String), bind_type: BindType, bind_name: &str) -> BindingRule {
    BindingRule {
        id,
        description: "Maintained for acl.kubernetes".to_owned(),
        auth_method: KUBERNETES_METHOD.into(),
        selector: format!("serviceaccount.namespace == {namespace:?} and serviceaccount.object_name == {name:?}"),
        bind_type,
        bind_name: bind_name.to_owned(),
        template_variable: String::new(),
    }
}

#[cfg(test)]
mod tests {
    use tribune_api::acl::anonymous_token;
    use tribune_core::acl::{GLOBAL_MANAGEMENT, LoginClaims, ServiceAccountClaims};
    use tribune_core::{Command, DatacenterName, Index, State};

    use super::*;

    fn apply(state: &mut State, change: AclChange) {
        state.apply(Index(state.index().0 + 1), &Command::Acl(Box::new(change)));
    }

    fn settle(state: &mut State, settings: &KubernetesAclSettings) {
        let changes = due_changes(settings, None, state.acl(), true, Timestamp(0));
        changes.into_iter().for_each(|change| apply(state, change));
        assert_eq!(due_changes(settings, None, state.acl(), true, Timestamp(0)), []);
    }

    /// Returns the numbers of policies and node identities that the account `sync` of a namespace is granted.
    fn granted(state: &State, namespace: &str) -> (usize, usize) {
        let account =
            ServiceAccountClaims { namespace: namespace.into(), object_name: "sync".into(), ..Default::default() };
        let claims = LoginClaims { service_account: Some(account), ..LoginClaims::default() };
        let login = state.acl().grants_of_login("kubernetes", &claims, &DatacenterName::new("dc1").unwrap()).unwrap();
        (login.grants.policies.len(), login.grants.node_identities.len())
    }

    #[test]
    fn only_the_configured_account_is_bound_and_only_while_it_is_configured() {
        let mut state = State::default();
        apply(&mut state, AclChange::Put { object: AclObject::Token(anonymous_token(Timestamp(0))), is_new: true });
        let settings = KubernetesAclSettings {
            sync_account: Some(("tribune".into(), "sync".into())),
            sync_node: "k8s-prod".into(),
            dns_token: Some(TokenSecret::new("dns")),
            agent_account: None,
        };
        settle(&mut state, &settings);
        assert_eq!([granted(&state, "tribune"), granted(&state, "shop")], [(1, 1), (0, 0)]);
        assert!(state.acl().token_by_secret(&TokenSecret::new("dns")).is_some_and(|token| !token.is_local));
        settle(&mut state, &KubernetesAclSettings { sync_account: None, ..settings });
        assert_eq!(granted(&state, "tribune"), (0, 0));
    }

    #[test]
    fn an_agent_may_write_only_the_node_of_its_pod() {
        let mut state = State::default();
        apply(&mut state, AclChange::Put { object: AclObject::Token(anonymous_token(Timestamp(0))), is_new: true });
        let settings = KubernetesAclSettings {
            agent_account: Some(("tribune".into(), "agent".into())),
            sync_account: None,
            sync_node: String::new(),
            dns_token: None,
        };
        settle(&mut state, &settings);
        let log_in = |node: &str| {
            let account = ServiceAccountClaims {
                namespace: "tribune".into(),
                object_name: "agent".into(),
                node_name: node.into(),
                ..Default::default()
            };
            let claims = LoginClaims { service_account: Some(account), ..LoginClaims::default() };
            state.acl().grants_of_login("kubernetes", &claims, &DatacenterName::new("dc1").unwrap())
        };

        let grants = log_in("ip-10-0-0-1.ec2.internal").unwrap().grants;
        let nodes: Vec<_> = grants.node_identities.iter().map(|it| it.node.as_str()).collect();
        assert_eq!(nodes, ["ip-10-0-0-1.ec2.internal"]);
        let templates: Vec<_> = grants.templated_policies.iter().map(|it| it.template).collect();
        assert_eq!(templates, [PolicyTemplate::Dns]);
        assert!(grants.policies.is_empty());
        assert!(log_in("").is_err(), "a token that is not bound to a pod");
    }

    #[test]
    fn a_secondary_creates_its_local_management_token_only_once() {
        let management = TokenSecret::new("management");
        let dns = TokenSecret::new("dns");
        let settings = KubernetesAclSettings { dns_token: Some(dns.clone()), ..KubernetesAclSettings::default() };
        let due = |state: &State| due_changes(&settings, Some(&management), state.acl(), false, Timestamp(0));
        let run_round = |state: &mut State| due(state).into_iter().for_each(|change| apply(state, change));
        let mut state = State::default();
        apply(&mut state, AclChange::Put { object: AclObject::Token(anonymous_token(Timestamp(0))), is_new: true });
        assert_eq!(due(&state).len(), 1, "a failure to create the token must not let the other objects pass");
        run_round(&mut state);
        run_round(&mut state);
        let token = state.acl().token_by_secret(&management).unwrap().clone();
        assert!(token.is_local);
        assert_eq!(token.grants.policies, [GLOBAL_MANAGEMENT]);

        apply(&mut state, AclChange::Remove(vec![AclKey::Token(token.accessor)]));
        assert_eq!(due(&state), []);
        let dns_key = AclKey::Token(state.acl().token_by_secret(&dns).unwrap().accessor.clone());
        for key in [dns_key, auth_method().key()] {
            apply(&mut state, AclChange::Remove(vec![key]));
            run_round(&mut state);
            assert_eq!(due(&state), []);
            assert!(state.acl().token_by_secret(&management).is_none());
        }
    }

    #[test]
    fn a_primary_creates_no_local_management_token() {
        let management = TokenSecret::new("management");
        let mut state = State::default();
        apply(&mut state, AclChange::Put { object: AclObject::Token(anonymous_token(Timestamp(0))), is_new: true });
        let settings = KubernetesAclSettings::default();
        let changes = due_changes(&settings, Some(&management), state.acl(), true, Timestamp(0));
        changes.into_iter().for_each(|change| apply(&mut state, change));
        assert!(state.acl().auth_method(KUBERNETES_METHOD).is_some());
        assert!(state.acl().token_by_secret(&management).is_none());
    }
}
