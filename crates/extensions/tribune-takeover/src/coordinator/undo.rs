//! The switch from Tribune back to Consul.
//!
//! Consul takes seconds to restore a large snapshot, so that happens before the pause. The pause only sends the
//! changes since then. If Consul's API cannot express them, or its copy has drifted, it restores again.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use http::Method;
use serde_json::{Value, json};
use tokio::time::Instant;
use tribune_api::conversion_report::EXTERNAL_CHECKS;
use tribune_api::manual::manual_section;
use tribune_api::takeover::FindingSeverity::{Note, Warning};
use tribune_api::takeover::{TakeoverBarrier, TakeoverRisk};
use tribune_core::takeover::ActiveRegistry;
use tribune_core::{Authority, DatacenterName, State};
use tribune_snapshot::consul::{ConsulExport, ConsulPatch, ForeignRecords, export_archive};

use super::attempt::{TakeoverAttempt, compute};
use super::findings::{self, finding};
use super::run::ConsulCopy;
use crate::marker::RemoteMarkers;

/// Time reserved between the last look at a patched copy and the first renewal of a session in Consul.
const RESUME_ALLOWANCE: Duration = Duration::from_secs(2);

/// A state that Consul has restored.
struct RestoredCopy {
    state: Arc<State>,
    /// The index of each of Consul's tables after the restore.
    index: u64,
    /// When Consul started the TTLs of the sessions.
    restored: Instant,
}

impl TakeoverAttempt<'_> {
    pub(super) async fn undo(&self) -> Result<(), String> {
        self.require_no_obstacle()?;
        if self.confirmed_state().await?.restored().at.0 == 0 {
            return Err("Tribune has lost its data and would erase Consul's: restore a snapshot first".to_owned());
        }
        let primary = Box::pin(self.find_primary_on_consul()).await;
        // The marker is among the records that only Consul has, so the restores below keep it.
        self.mark_switching().await?;
        self.begin_step("Reading what only Consul has, such as intentions");
        let archive = self.fetch_snapshot().await?;
        let read = compute(move || {
            let records = ConsulCopy::read(&archive)?.records;
            let imported = State::from_records(records).map_err(|error| error.to_string())?;
            Ok(Arc::new(ForeignRecords::read(archive.as_ref(), &imported).map_err(|error| error.0)?))
        });
        let foreign = read.await?;
        let markers = Box::pin(self.config.consul.read_remote_markers(self.config.datacenter.as_str())).await?;
        self.note_remote_writes(ActiveRegistry::Consul, &markers);
        Box::pin(self.note_finished_datacenters(&markers)).await;
        self.note_datacenters_without_consul(&markers);
        let response = self.config.consul.get("/v1/agent/self", &self.request.token).await?;
        let agent: Value = serde_json::from_slice(response.body()).unwrap_or_default();
        self.note(findings::of_templated_policies(&agent, &self.coordinator.replica.state()));
        self.note(findings::of_newer_fields(&agent, &self.coordinator.replica.state()));
        self.note_uncovered_hosts().await?;
        self.require_no_obstacle()?;

        // This removes services while Consul still has their tokens. Those with new tokens follow in the pause.
        self.begin_step("Reloading Consul's agents, and registering services with them");
        let (reports, missing) = self.survey().await?;
        self.note(findings::of_reports(&reports, &missing));
        // Warnings end the job only in the pause, so that the operator has seen all of them before accepting any.
        if !missing.is_empty() || reports.values().any(|report| report.error.is_some()) {
            self.require_no_obstacle()?;
        }
        self.require_not_canceled()?;
        if self.has_barriers() {
            // No datacenter goes back while another has a warning. Its restore comes later, because sessions expire.
            Box::pin(self.export_for_consul(&self.confirmed_state().await?, &foreign, primary.as_ref())).await?;
            self.wait_at(TakeoverBarrier::Prepared).await?;
        }
        self.begin_step("Restoring a snapshot in Consul");
        Box::pin(self.end_expiring_sessions()).await?;

        let copy = self.restore_in_consul(&foreign, primary.as_ref()).await?;
        self.switch(ActiveRegistry::Consul, |_| async {
            self.begin_step("Sending the latest changes");
            let Err(reason) = self.patch_consul(&copy).await else { return Ok(()) };
            let advice = format!("For a shorter pause, see {}.", manual_section("How a switch works"));
            self.note([finding(Note, format!("The pause included a second restore, because {reason}. {advice}"))]);
            self.begin_step("Restoring the final snapshot");
            self.restore_in_consul(&foreign, primary.as_ref()).await.map(drop)
        })
        .await
    }

    /// Warns of the members of Tribune's federation that are not in Consul's, such as one that was invited later.
    fn note_datacenters_without_consul(&self, markers: &RemoteMarkers) {
        let state = self.coordinator.replica.state();
        let members = state.federation().datacenters().filter(|entry| entry.is_member() && !entry.is_removed);
        let others = members.filter(|entry| entry.name != self.config.datacenter).map(|entry| entry.name.to_string());
        let names: Vec<_> = others.filter(|name| !markers.contains_key(name)).collect();
        self.note(findings::about(
            Warning(TakeoverRisk::UnreachableDatacenters),
            "Datacenters that are not in Consul's federation",
            &names,
            "Unless they are peers, they and this one would not reach each other.",
        ));
    }

    /// Ends the idle Consul's sessions that have a TTL, which nobody renews there. If one expired during the restore,
    /// Consul would end the restored session with the same ID.
    ///
    /// A second restore does not need this: the first restarts all TTLs, and the shortest outlasts a pause.
    async fn end_expiring_sessions(&self) -> Result<(), String> {
        let response = self.config.consul.get("/v1/session/list?consistent", &self.request.token).await?;
        for id in sessions_with_ttl(response.body())? {
            // The successor of a former leader may have put these sessions back in use.
            let takeover = self.confirmed_state().await?.takeover();
            if takeover.registry != ActiveRegistry::Tribune || takeover.is_paused {
                return Err("the state of the takeover has changed in the meantime".to_owned());
            }
            self.put(&format!("/v1/session/destroy/{id}"), &Value::Null).await?;
        }
        Ok(())
    }

    /// Converts `state`, and notes what Consul would not get.
    async fn export_for_consul(
        &self,
        state: &Arc<State>,
        foreign: &Arc<ForeignRecords>,
        primary: Option<&DatacenterName>,
    ) -> Result<ConsulExport, String> {
        let exported = Box::pin(self.with_secrets_of(primary, state)).await;
        let datacenter = self.config.datacenter.clone();
        let foreign = foreign.clone();
        let export = move || export_archive(&exported, datacenter.as_str(), &foreign, SystemTime::now().into());
        let mut export = compute(move || export().map_err(|error| error.0)).await?;
        if !(self.config.runs_external_checks)() {
            export.report.rows.retain(|row| row.kind != EXTERNAL_CHECKS);
        }
        self.note(findings::of_export(&export.report));
        self.coordinator.update_job(|job| job.conversion = Some(export.report.clone()));
        Ok(export)
    }

    async fn restore_in_consul(
        &self,
        foreign: &Arc<ForeignRecords>,
        primary: Option<&DatacenterName>,
    ) -> Result<RestoredCopy, String> {
        let state = self.confirmed_state().await?;
        let export = self.export_for_consul(&state, foreign, primary).await?;
        // Consul cannot reject the restore of a former leader, which would undo the work of its successor.
        if self.confirmed_state().await?.takeover() != state.takeover() {
            return Err("the state of the takeover has changed in the meantime".to_owned());
        }
        self.config.consul.call(Method::PUT, "/v1/snapshot", Some(&self.request.token), export.archive).await?;
        Ok(RestoredCopy { state, index: export.index, restored: Instant::now() })
    }

    /// Brings Consul from `copy` to the current state, or returns why that is not possible.
    async fn patch_consul(&self, copy: &RestoredCopy) -> Result<(), String> {
        let state = self.confirmed_state().await?;
        if state.index().0 >= copy.index || state.restored() != copy.state.restored() {
            return Err("Tribune's indexes have jumped".to_owned());
        }
        if self.consul_indexes().await? != [copy.index; 2] {
            return Err("keys or sessions have changed in Consul".to_owned());
        }

        let patch = ConsulPatch::between(&copy.state, &state, self.config.datacenter.as_str())?;
        for id in &patch.ended_sessions {
            self.put(&format!("/v1/session/destroy/{id}"), &Value::Null).await?;
        }
        for (target, bodies) in
            [("/v1/catalog/deregister", &patch.deregistrations), ("/v1/catalog/register", &patch.registrations)]
        {
            for body in bodies {
                self.put(target, body).await?;
            }
        }

        for key in &patch.keys {
            if !key.is_confirmed_by(&self.put("/v1/txn", &json!([key.operation])).await?) {
                return Err("a lock has changed hands".to_owned());
            }
        }

        // A session lasts for twice its TTL from the restore, and must last for one TTL from its last renewal here.
        let everything = Authority::unrestricted();
        let shortest_ttl = state.view(&everything).sessions().filter_map(|session| session.value.ttl).min();
        if shortest_ttl.is_some_and(|ttl| copy.restored.elapsed() + RESUME_ALLOWANCE > ttl) {
            return Err("sessions could have expired early".to_owned());
        }
        Ok(())
    }

    async fn put(&self, target: &str, body: &Value) -> Result<Value, String> {
        let response = self.config.consul.put_known_fields(target, Some(&self.request.token), body.clone()).await?;
        serde_json::from_slice(response.body()).map_err(|error| error.to_string())
    }
}

/// Returns the IDs of the sessions in Consul's `list` that have a TTL.
fn sessions_with_ttl(list: &[u8]) -> Result<Vec<String>, String> {
    let sessions: Vec<Value> = serde_json::from_slice(list).map_err(|error| error.to_string())?;
    let expiring = sessions.iter().filter(|session| session["TTL"].as_str().is_some_and(|ttl| !ttl.is_empty()));
    Ok(expiring.filter_map(|session| session["ID"].as_str().map(str::to_owned)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_session_that_holds_the_idle_locks_is_not_ended() {
        let list = br#"[{"ID": "a", "Name": "tribune-takeover", "TTL": ""}, {"ID": "b", "TTL": "15s"}]"#;
        assert_eq!(sessions_with_ttl(list).unwrap(), ["b"]);
    }
}
