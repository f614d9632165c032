//! The switch from Consul to Tribune, and the check that precedes it.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use tribune_api::takeover::FindingSeverity::{Error, Note, Warning};
use tribune_api::takeover::{TakeoverAction, TakeoverRisk};
use tribune_core::acl::DefaultPolicy;
use tribune_core::state::SnapshotRecord;
use tribune_core::takeover::ActiveRegistry;
use tribune_core::{Authority, State};
use tribune_snapshot::consul::ConsulOrigin;
use tribune_snapshot::{ArchiveContents, read_archive};

use super::attempt::{AgentReports, TakeoverAttempt, compute};
use super::findings::{self, about, finding};
use super::replicated_keys::of_written_copies;

/// How long agents have to become ready once Tribune has the tokens.
const READY_TIMEOUT: Duration = Duration::from_secs(15);

/// Delay between surveys until then.
const SURVEY_PAUSE: Duration = Duration::from_millis(500);

/// A converted snapshot of Consul.
pub(super) struct ConsulCopy {
    pub(super) index: u64,
    pub(super) records: Vec<SnapshotRecord>,
    pub(super) origin: ConsulOrigin,
}

impl ConsulCopy {
    /// Converts an archive. Blocks the thread.
    pub(super) fn read(archive: &[u8]) -> Result<Self, String> {
        let ArchiveContents { meta, records, consul } = read_archive(archive).map_err(|error| error.0)?;
        let origin = consul.ok_or("takeover.http is the address of a Tribune agent, not of Consul's")?;
        Ok(Self { index: meta.index, records, origin })
    }
}

impl TakeoverAttempt<'_> {
    pub(super) async fn check(&self) -> Result<(), String> {
        let copy = self.examine_consul().await?;
        self.begin_step("Reading the registrations of all agents");
        let (reports, missing) = self.survey().await?;
        self.note(findings::of_reports(&reports, &missing));
        let mut changes = findings::compare_registrations(&copy.records, &reports);

        // Requests are not held, so an instance may have come or gone between the snapshot and the survey.
        if changes.warnings().next().is_some() {
            self.begin_step("Confirming the differences");
            let records = self.copy_consul().await?.records;
            let (again, missing) = self.survey().await?;
            if missing.is_empty() && again.values().all(|report| report.error.is_none()) {
                changes.confirm(findings::compare_registrations(&records, &again));
            }
        }
        self.note(findings::of_registrations(&copy.origin, &reports, &changes));
        self.require_no_obstacle()
    }

    pub(super) async fn run(&self) -> Result<(), String> {
        let mut copy = self.examine_consul().await?;
        self.require_no_obstacle()?;
        // An agent that knows of an earlier switch has data here that must not be overwritten.
        self.begin_step("Reading the registrations of all agents");
        let (reports, _) = self.survey().await?;
        self.note(findings::of_reports(&reports, &[]));
        self.require_no_obstacle()?;
        self.begin_step("Copying the state, so that the agents' tokens work");

        // Sessions are renewed in Consul, so they would expire here.
        copy.records.retain(|record| !matches!(record, SnapshotRecord::Session(_)));
        self.restore(copy.records).await?;
        self.wait_until_ready().await?;
        Box::pin(self.create_refresh_token()).await?;
        Box::pin(self.announce_switch()).await?;
        self.mark_switching().await?;
        let index = self.switch(ActiveRegistry::Tribune, |reports| self.copy_in_pause(reports)).await?;
        self.begin_step("Looking for writes that bypassed the proxy");
        if let Err(reason) = self.report_later_writes(index).await {
            self.note([finding(Note, format!("Could not look for writes that bypassed the proxy: {reason}"))]);
        }
        Ok(())
    }

    async fn copy_consul(&self) -> Result<ConsulCopy, String> {
        let archive = self.fetch_snapshot().await?;
        compute(move || ConsulCopy::read(&archive)).await
    }

    /// Takes a snapshot, and notes what stands against importing it.
    async fn examine_consul(&self) -> Result<ConsulCopy, String> {
        self.begin_step("Reading a snapshot of Consul");
        self.wait_for_redirects().await;
        let started = Instant::now();
        let copy = self.copy_consul().await?;
        if self.request.action == TakeoverAction::Check {
            self.note([findings::of_expected_pause(started.elapsed())]);
        }
        self.note_uncovered_hosts().await?;
        self.note_hidden_members().await;
        let config = self.config;
        self.coordinator.update_job(|job| job.conversion = Some(copy.origin.report.clone()));
        self.note(findings::of_archive(&copy.origin, &(config.members)()));
        self.note(findings::of_peer_lookups(&copy.origin.report, &copy.records));

        let markers = Box::pin(config.consul.read_remote_markers(config.datacenter.as_str())).await?;
        self.note_remote_writes(ActiveRegistry::Tribune, &markers);

        let agent = self.describe_consul_agent().await?;
        // Root on an enrolled server needs none of Consul's tokens to manage Tribune.
        let has_operator = self.coordinator.replica.state().acl().hosts().any(|host| host.is_server);
        let needs_no_token = findings::lacks_acls(&agent) && has_operator;
        let archived = State::with_acl_of(&copy.records);
        let now = tribune_clock::now().into();
        let is_manager = archived.acl().management_accessor(&self.request.token, now).is_some();
        self.note(match config.authorizer.default_policy() {
            None if archived.acl().has_tokens() => Some(finding(
                Warning(TakeoverRisk::AclsDisabled),
                "Consul has ACL tokens, but acl.enabled is not set in Tribune.",
            )),
            Some(_) if !is_manager && !needs_no_token => Some(finding(
                Error,
                "Your token would not be a management token in Tribune. Both must have ACLs enabled, and a secondary \
                 datacenter needs acl.enable_token_replication in Consul.",
            )),
            _ => None,
        });

        self.note(findings::of_version(&agent));
        self.note(config.authorizer.default_policy().and_then(|policy| findings::of_default_policy(&agent, policy)));

        let own_name = config.datacenter.as_str();
        if copy.origin.datacenter != own_name || agent["Config"]["Datacenter"] != own_name {
            let theirs = &copy.origin.datacenter;
            self.note([finding(Error, format!("Consul's datacenter is {theirs:?}, but Tribune's is {own_name:?}."))]);
        }

        let others: Vec<_> = markers.keys().cloned().collect();
        let reachable = self.reachable_datacenters(&markers).await?;
        self.note(findings::of_federation(
            &Vec::from_iter(self.staying(&markers).into_keys()),
            &reachable,
            &copy.records,
        ));
        self.note(findings::of_local_tokens(&others, &archived));
        self.note((config.has_own_https_issuer)().then(findings::of_https_issuer));
        let state = self.confirmed_state().await?;
        self.note(of_written_copies(&state, &copy.records));
        self.note(findings::of_replaced_methods(&state, &archived));
        Box::pin(self.coordinator.note_sources_on_consul(self.term)).await;
        Box::pin(self.examine_acl_replication(&markers)).await;
        Ok(copy)
    }

    async fn describe_consul_agent(&self) -> Result<serde_json::Value, String> {
        let response = self.config.consul.get("/v1/agent/self", &self.request.token).await?;
        Ok(serde_json::from_slice(response.body()).unwrap_or_default())
    }

    async fn restore(&self, mut records: Vec<SnapshotRecord>) -> Result<(), String> {
        let state = self.confirmed_state().await?;
        state.complete_import(&mut records);
        // A Consul without ACLs ignores whatever token an application sends.
        if self.config.authorizer.default_policy() == Some(DefaultPolicy::Allow)
            && findings::lacks_acls(&self.describe_consul_agent().await?)
        {
            records.push(state.unknown_tokens_record());
        }
        if *state.federation().primary(&self.config.primary) != self.config.datacenter {
            hash_global_secrets(&mut records);
        }
        self.term.restore_state(records).await.map_err(|error| error.to_string())?;
        Box::pin(self.coordinator.repeat_copy_decisions(self.term, &state)).await;
        Ok(())
    }

    async fn wait_until_ready(&self) -> Result<(), String> {
        self.begin_step("Waiting until all agents are ready");
        let deadline = Instant::now() + READY_TIMEOUT;
        loop {
            let (reports, missing) = self.survey().await?;
            let without_dns: Vec<_> =
                reports.iter().filter(|(_, it)| !it.serves_dns).map(|(node, _)| node.clone()).collect();
            if missing.is_empty() && without_dns.is_empty() || Instant::now() >= deadline {
                self.note(findings::of_reports(&reports, &missing));
                self.note(about(
                    Warning(TakeoverRisk::DnsToken),
                    "Agents whose DNS token is unknown",
                    &without_dns,
                    "Set acl.tokens.dns.",
                ));
                return self.require_no_obstacle();
            }
            sleep(SURVEY_PAUSE).await;
        }
    }

    /// Replaces Tribune's state with Consul's, and returns the index of the snapshot.
    async fn copy_in_pause(&self, reports: AgentReports) -> Result<u64, String> {
        self.begin_step("Taking the final snapshot");
        let ConsulCopy { index, records, origin } = self.copy_consul().await?;
        self.note(findings::of_archive(&origin, &(self.config.members)()));
        self.note_uncovered_hosts().await?;
        self.note(findings::of_registrations(&origin, &reports, &findings::compare_registrations(&records, &reports)));
        self.note(of_written_copies(&self.coordinator.replica.state(), &records));
        self.coordinator.update_job(|job| job.conversion = Some(origin.report));
        self.require_no_obstacle()?;
        self.begin_step("Restoring it");
        self.restore(records).await?;
        if self.consul_indexes().await?.iter().any(|changed| *changed > index) {
            let text = "Keys or sessions changed in Consul while all agents held their requests. A client bypasses the \
                        proxy, or a session has expired.";
            self.note([finding(Warning(TakeoverRisk::BypassedProxy), text)]);
        }
        self.require_no_obstacle().map(|()| index)
    }

    /// Names the keys that have changed in Consul since the snapshot at `index`.
    async fn report_later_writes(&self, index: u64) -> Result<(), String> {
        let [keys, sessions] = self.consul_indexes().await?;
        if sessions > index {
            self.note([finding(Note, "Sessions have changed in Consul since the final snapshot, but not in Tribune.")]);
        }
        if keys <= index {
            return Ok(());
        }

        let in_consul = self.copy_consul().await?.records.into_iter().filter_map(|record| match record {
            SnapshotRecord::Kv(entry) => Some((entry.value.key, entry.modified.0)),
            _ => None,
        });
        let in_consul = in_consul.collect::<BTreeMap<_, _>>();
        let state = self.coordinator.replica.state();
        let everything = Authority::unrestricted();
        let written = in_consul.iter().filter(|(_, modified)| **modified > index).map(|(key, _)| key.to_string());
        let copied = state.view(&everything).keys_under("").filter(|entry| entry.created.0 <= index);
        let deleted =
            copied.filter(|it| !in_consul.contains_key(&it.value.key)).map(|it| format!("{} (deleted)", it.value.key));
        let description = "Keys that a client has changed directly in Consul since the final snapshot";
        self.note(about(
            Warning(TakeoverRisk::BypassedProxy),
            description,
            &written.chain(deleted).collect::<Vec<_>>(),
            "Tribune does not have these changes.",
        ));
        Ok(())
    }
}

/// Keeps the secrets of global tokens out of a secondary datacenter's log.
fn hash_global_secrets(records: &mut [SnapshotRecord]) {
    for record in records {
        if let SnapshotRecord::Acl(object) = record {
            object.value = object.value.with_hashed_secret().into_owned();
        }
    }
}
