//! Reads the policies, roles and global tokens of a primary datacenter that runs Consul, for a migrated secondary.
//!
//! Consul's API has no deltas, so each round compares whole lists, as Consul's own secondaries do. The result is a set
//! of ordinary replication batches, which the agent's replicator writes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::{join_all, select_all};
use http::StatusCode;
use serde_json::Value;
use tribune_api::headers;
use tribune_core::acl::{ANONYMOUS_TOKEN, AclBatch, AclKey, AclObject, GLOBAL_MANAGEMENT, TokenSecret};
use tribune_core::state::{AclCopier, SnapshotRecord};
use tribune_core::{DatacenterName, Index, State};
use tribune_snapshot::consul::ConsulAclLists;

use super::{ConsulDatacenters, RESPONSE_TIMEOUT, idle_consul_failure};
use crate::consul_api::ConsulFailure;
use crate::marker::TakeoverMarker;

/// Wait time of the blocking queries. It bounds the age of the last success while replication is healthy.
const QUERY_WAIT: Duration = Duration::from_secs(30);

/// Maximum number of policies that are fetched at a time.
const POLICY_READS_MAX: usize = 16;

/// Follows the ACLs of one datacenter through Consul's HTTP API.
pub struct ConsulAclReader {
    datacenters: Arc<ConsulDatacenters>,
    primary: DatacenterName,
    /// The index at which each list was last read.
    indexes: BTreeMap<&'static str, u64>,
    /// The policies by ID. Their list omits the rules, so each one costs a request.
    policies: BTreeMap<String, Value>,
}

/// What a secondary must write to match a primary that runs Consul.
#[derive(Debug)]
pub struct ConsulAclUpdate {
    /// Consul's index of the last change.
    pub index: Index,
    /// The batches to write, one proposal each, in order.
    pub batches: Vec<AclBatch>,
    /// Describes the objects that could not be converted. They do not hold up the other changes.
    pub problem: Option<String>,
}

impl ConsulAclReader {
    /// Creates a reader for `primary`, which must be one of `datacenters`.
    pub fn new(datacenters: Arc<ConsulDatacenters>, primary: DatacenterName) -> Self {
        Self { datacenters, primary, indexes: BTreeMap::new(), policies: BTreeMap::new() }
    }

    /// Returns `false` if the primary's Consul is known to have no ACLs, and so nothing to replicate.
    pub async fn has_acls(&self) -> bool {
        match self.datacenters.agents_of(&self.primary).ok().and_then(|agents| agents.agents.first()) {
            // An agent whose ACLs are disabled cannot be part of a federation that has them.
            Some(agent) if !self.datacenters.listed.contains_key(&self.primary) => agent.has_acls().await,
            _ => true,
        }
    }

    /// Reads all global objects with the replication token, and compares them with `local`.
    pub async fn read_update(&mut self, token: &TokenSecret, local: Arc<State>) -> Result<ConsulAclUpdate, String> {
        // In this order, no token arrives before a new role or policy that restricts it.
        let tokens = self.read_list("tokens", token).await?;
        let roles = self.read_list("roles", token).await?;
        let listed = self.read_list("policies", token).await?;
        self.refresh_policies(&listed, token).await?;

        let lists = ConsulAclLists { policies: self.policies.values().cloned().collect(), roles, tokens };
        require_complete(&lists, token)?;
        let index = Index(self.indexes.values().copied().max().unwrap_or_default());
        let primary = self.primary.clone();
        let comparing = tokio::task::spawn_blocking(move || compare(lists, index, &primary, &local));
        comparing.await.map_err(|error| error.to_string())?
    }

    /// Waits until a list may have changed since the last update, for 30 seconds at most.
    pub async fn wait_for_change(&self, token: &TokenSecret) -> Result<(), String> {
        let mut waits = Vec::new();
        for (list, index) in &self.indexes {
            waits.push(Box::pin(self.wait_for_list(list, *index, token)));
        }
        if waits.is_empty() {
            return Ok(());
        }
        select_all(waits).await.0
    }

    async fn wait_for_list(&self, list: &str, index: u64, token: &TokenSecret) -> Result<(), String> {
        let target = format!("/v1/acl/{list}?dc={}&index={index}&wait={}s", self.primary, QUERY_WAIT.as_secs());
        let target = target.as_str();
        let agents = self.datacenters.agents_of(&self.primary)?;
        let waiting = agents.try_each(true, QUERY_WAIT + RESPONSE_TIMEOUT, |agent| async move {
            agent.index_of(target, token).await.map_err(|text| ConsulFailure { status: None, is_unsent: false, text })
        });
        waiting.await.map(drop)
    }

    async fn read_list(&mut self, list: &'static str, token: &TokenSecret) -> Result<Vec<Value>, String> {
        let Some((index, Value::Array(items))) = self.read(list.to_owned(), token).await? else {
            return Err(format!("Consul did not respond with a list of {list}"));
        };
        self.indexes.insert(list, index);
        Ok(items)
    }

    /// Makes the known policies match `listed`. After a failure, it keeps those that it has fetched.
    async fn refresh_policies(&mut self, listed: &[Value], token: &TokenSecret) -> Result<(), String> {
        let mut known = std::mem::take(&mut self.policies);
        let mut changed = Vec::new();
        for entry in listed {
            let id = entry["ID"].as_str().ok_or("Consul has listed a policy without an ID")?;
            // A restore can repeat an index with other contents.
            if let Some(policy) = known.remove(id)
                && policy["ModifyIndex"] == entry["ModifyIndex"]
                && policy["Hash"] == entry["Hash"]
            {
                self.policies.insert(id.to_owned(), policy);
            } else {
                changed.push(id.to_owned());
            }
        }

        for ids in changed.chunks(POLICY_READS_MAX) {
            let reads: Vec<_> = ids.iter().map(|id| self.read(format!("policy/{id}"), token)).collect();
            let responses = join_all(reads).await;
            for (id, response) in ids.iter().zip(responses) {
                // It may have been deleted since it was listed.
                if let Some((_, policy)) = response? {
                    self.policies.insert(id.clone(), policy);
                }
            }
        }
        Ok(())
    }

    /// Returns an index and a body, or `None` if Consul has no such object. The read is consistent, because a deposed
    /// leader would bring back a revoked token.
    async fn read(&self, path: String, token: &TokenSecret) -> Result<Option<(u64, Value)>, String> {
        let target = format!("/v1/acl/{path}?consistent&dc={}", self.primary);
        let target = target.as_str();
        let agents = self.datacenters.agents_of(&self.primary)?;
        let primary = &self.primary;
        let reading = agents.try_each(true, RESPONSE_TIMEOUT, |agent| async move {
            // An idle Consul lags, has other IDs for new policies, and accepts writes that Tribune never sees.
            let marker = Box::pin(agent.read_marker_of(primary.as_str()));
            let (marker, response) = tokio::join!(marker, agent.get(target, token));
            if marker == Ok(TakeoverMarker::Switched) {
                return Err(idle_consul_failure());
            }
            match response {
                Err(failure) if failure.status == Some(StatusCode::NOT_FOUND) => Ok(None),
                response => response.map(Some),
            }
        });
        let Some(response) = reading.await? else { return Ok(None) };
        let index = response.headers().get(headers::INDEX).and_then(|value| value.to_str().ok()?.parse::<u64>().ok());
        let index = index.ok_or("Consul's response has no index")?;
        let body = serde_json::from_slice(response.body()).map_err(|error| format!("Consul's response: {error}"))?;
        Ok(Some((index, body)))
    }
}

/// Fails for lists that are empty or have hidden secrets, which would lock out every client.
fn require_complete(lists: &ConsulAclLists, token: &TokenSecret) -> Result<(), String> {
    let has_own_secret = lists.tokens.iter().any(|listed| listed["SecretID"] == token.expose_secret());
    let has_builtin_policy = lists.policies.iter().any(|policy| policy["ID"] == GLOBAL_MANAGEMENT.as_str());
    if has_own_secret && has_builtin_policy {
        return Ok(());
    }
    Err("Consul hides ACL data from acl.tokens.replication: give that token acl = \"write\"".to_owned())
}

/// Returns whether the lists would delete every global token. Consul's ACLs have no origin to compare, but a rebuilt
/// cluster gives even `initial_management` a new accessor.
fn is_other_cluster(lists: &ConsulAclLists, local: &State) -> bool {
    let mut held = BTreeSet::new();
    for object in local.acl().objects() {
        let AclObject::Token(token) = &object.value else { continue };
        if !token.is_local && token.accessor != ANONYMOUS_TOKEN {
            held.insert(token.accessor.as_str());
        }
    }
    let mut listed = lists.tokens.iter().filter_map(|token| token["AccessorID"].as_str());
    !held.is_empty() && !listed.any(|accessor| held.contains(accessor))
}

/// Returns the difference between `local` and the lists that `primary` had at `index`.
fn compare(
    lists: ConsulAclLists,
    index: Index,
    primary: &DatacenterName,
    local: &State,
) -> Result<ConsulAclUpdate, String> {
    // Both `run` and `undo` continue above the indexes of the other registry.
    if local.federation().acl_version().is_some_and(|version| version.primary == *primary && version.index > index) {
        return Err(format!(
            "Consul's ACLs are older than those that Tribune in {primary} has sent: restore the link to it, or run \
             `tribune takeover undo` there"
        ));
    }
    if is_other_cluster(&lists, local) {
        return Err(format!(
            "Consul in {primary} has none of the replicated tokens, so it may have lost its data: restore its snapshot \
             or, to discard this replica, create a token there with the accessor ID of any global token here"
        ));
    }

    let converted = lists.convert()?;
    // Consul has no admissions. A rejected policy or role keeps its last version, because it may restrict local tokens.
    let mut kept: Vec<_> = local.acl().admissions().map(|it| AclKey::Admission(it.datacenter.clone())).collect();
    for id in converted.rejected_grants {
        kept.extend([AclKey::Policy(id.clone()), AclKey::Role(id)]);
    }
    let kept = kept.iter().filter_map(|key| local.acl().object(key)).cloned();
    let objects = converted.objects.into_iter().chain(kept);
    let records: Vec<_> = objects.map(|object| SnapshotRecord::Acl(Box::new(object))).collect();

    // This state has the index zero, so secondaries that follow Consul never take each other to be behind. Without a
    // common journal, they could not tell by what, and would refuse each other's lookups.
    let source = State::with_acl_of(&records);
    let mut copier = AclCopier::default();
    let delta = source.acl_delta(primary, &copier.query(local), usize::MAX);
    let batches = copier.accept(delta, local).map_err(|error| error.to_string())?;

    let mut losses = Vec::new();
    for row in converted.report.losses() {
        losses.push(format!("{} are not replicated, as {}", row.kind, row.explanation()));
    }
    let problem = (!losses.is_empty()).then(|| format!("{}; correct them in {primary}", losses.join("; ")));
    Ok(ConsulAclUpdate { index, batches, problem })
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
    use tokio::net::TcpListener;
    use tribune_client::ClientTls;
    use tribune_core::acl::{AclChange, AclToken, DatacenterAdmission};
    use tribune_core::federation::{AclVersion, FederationChange};
    use tribune_core::{Command, Timestamp};

    use super::*;
    use crate::consul_api::{ConsulApi, ConsulEndpoint};

    const DENY: &str = r#"operator = "deny""#;

    fn dc(name: &str) -> DatacenterName {
        DatacenterName::new(name).unwrap()
    }

    fn id(number: u8) -> String {
        format!("00000000-0000-4000-8000-00000000000{number}")
    }

    fn token(number: u8) -> Value {
        json!({"AccessorID": id(number), "SecretID": format!("secret-{number}"), "CreateTime": "2027-01-01T07:21:02Z"})
    }

    fn lists(rules: &str, tokens: Vec<Value>) -> ConsulAclLists {
        let builtin = json!({"ID": GLOBAL_MANAGEMENT.as_str(), "Name": "global-management"});
        let policies = vec![builtin, json!({"ID": id(9), "Name": "limits", "Rules": rules})];
        ConsulAclLists { policies, roles: Vec::new(), tokens }
    }

    fn apply(state: &mut State, change: AclChange) {
        state.apply(Index(state.index().0 + 1), &Command::Acl(Box::new(change)));
    }

    fn follow(state: &mut State, lists: ConsulAclLists) -> Option<String> {
        let update = compare(lists, Index(50), &dc("dc1"), state).unwrap();
        for batch in update.batches {
            apply(state, AclChange::Replicate(Box::new(batch)));
        }
        update.problem
    }

    fn find(state: &State, number: u8) -> Option<&AclToken> {
        state.acl().token_by_secret(&TokenSecret::new(format!("secret-{number}")))
    }

    #[test]
    fn a_revocation_is_copied_and_admissions_are_kept() {
        let mut state = State::default();
        let admission = DatacenterAdmission::new(dc("dc3"), None);
        apply(&mut state, AclChange::Admit { primary: dc("dc1"), admission });
        follow(&mut state, lists(DENY, vec![token(1), token(2)]));
        assert!(find(&state, 2).unwrap().secret.plaintext().is_none());

        follow(&mut state, lists(DENY, vec![token(1)]));
        assert!(find(&state, 1).is_some() && find(&state, 2).is_none());
        assert!(state.acl().admission(&dc("dc3")).is_some());
        assert!(compare(lists(DENY, vec![token(1)]), Index(51), &dc("dc1"), &state).unwrap().batches.is_empty());
    }

    #[test]
    fn only_global_tokens_are_copied_with_their_expiry_and_templates() {
        let mut global = token(1);
        global["AuthMethod"] = json!("only-in-the-primary");
        global["ExpirationTime"] = json!("1970-01-01T01:00:02.166265707+01:00");
        global["TemplatedPolicies"] = json!([{"TemplateName": "builtin/service", "TemplateVariables": {"name": "a"}}]);
        let mut local = token(2);
        local["Local"] = json!(true);
        local["AuthMethod"] = json!("only-in-the-primary");

        let mut state = State::default();
        assert_eq!(follow(&mut state, lists(DENY, vec![global, local])), None);
        let copied = find(&state, 1).unwrap();
        assert_eq!(copied.expires, Some(Timestamp(2166)));
        assert_eq!(copied.grants.templated_policies[0].name, "a");
        assert!(find(&state, 2).is_none());
    }

    #[test]
    fn an_invalid_policy_grants_nothing_and_delays_no_revocation() {
        let mut limited = token(1);
        limited["Policies"] = json!([{"ID": id(9)}]);
        let mut state = State::default();
        follow(&mut state, lists(DENY, vec![limited.clone(), token(2), token(3)]));

        let problem = follow(&mut state, lists("{{{", vec![limited, token(3)])).unwrap();
        assert!(problem.contains("limits"), "{problem}");
        assert_eq!([1, 2, 3].map(|number| find(&state, number).is_some()), [false, false, true]);
        assert_eq!(state.acl().policy_named("limits").unwrap().text, DENY);
    }

    #[test]
    fn a_rebuilt_primary_does_not_erase_the_replica() {
        let anonymous = json!({"AccessorID": ANONYMOUS_TOKEN.as_str(), "SecretID": "anonymous"});
        let mut state = State::default();
        follow(&mut state, lists(DENY, vec![anonymous.clone(), token(3), token(4)]));

        let initial = json!({"AccessorID": id(5), "SecretID": "secret-3"});
        let is_followed = |tokens| compare(lists(DENY, tokens), Index(60), &dc("dc1"), &state).is_ok();
        assert!(!is_followed(vec![anonymous, initial.clone()]));
        assert!(is_followed(vec![initial, token(4)]));
    }

    #[test]
    fn empty_or_redacted_lists_are_refused() {
        let own = TokenSecret::new("secret-1");
        assert_eq!(require_complete(&lists(DENY, vec![token(1)]), &own), Ok(()));
        let redacted = lists(DENY, vec![json!({"AccessorID": id(1), "SecretID": "<hidden>"})]);
        let without_policies = ConsulAclLists { tokens: vec![token(1)], ..ConsulAclLists::default() };
        for incomplete in [redacted, without_policies, lists(DENY, Vec::new())] {
            assert!(require_complete(&incomplete, &own).is_err());
        }
    }

    #[tokio::test]
    async fn an_idle_consul_is_not_followed_whatever_its_index() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap()).parse().unwrap();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let mut lines = BufReader::new(&mut stream).lines();
                let is_marker = lines.next_line().await.unwrap().unwrap().contains("/v1/query/");
                while lines.next_line().await.unwrap().is_some_and(|line| !line.is_empty()) {}
                let body = if is_marker { r#"{"Service": "tribune-is-in-charge"}"# } else { "[]" };
                let response = format!("HTTP/1.1 200 OK\r\nConnection: close\r\nX-Consul-Index: 900\r\n\r\n{body}");
                stream.write_all(response.as_bytes()).await.unwrap();
            }
        });
        let tls = ClientTls { skip_verify: true, ..ClientTls::default() };
        let agent = ConsulApi::new(&ConsulEndpoint { url, tls }).unwrap();
        let mut reader = ConsulAclReader::new(Arc::new(ConsulDatacenters::new([(dc("dc1"), vec![agent])])), dc("dc1"));
        let error = reader.read_list("tokens", &TokenSecret::new("secret-1")).await.unwrap_err();
        assert!(error.contains("idle Consul"), "{error}");
    }

    #[test]
    fn an_idle_consul_does_not_revive_tokens() {
        let mut state = State::default();
        let version = AclVersion { generation: 0, primary: dc("dc1"), index: Index(100) };
        state.apply(Index(1), &Command::Federation(Box::new(FederationChange::SetAclVersion(version))));
        let is_followed = |index| compare(lists(DENY, vec![token(1)]), Index(index), &dc("dc1"), &state).is_ok();
        assert_eq!([99, 100].map(is_followed), [false, true]);
    }
}
