//! The open alerts that the files of a release contain.

use anyhow::{Result, ensure};
use serde_json::Value;
use tribune_integration::Backend;
use tribune_integration::agent::Agent;
use tribune_integration::step::wait;

use super::records;

/// The address of the instances whose failures cause the alerts.
const ADDRESS: &str = "10.1.0.4";

/// Leaves an alert in each stage, with this name. The webhook first accepts those that an earlier call has left queued,
/// which removes the resolved one.
pub(super) fn write(agent: &Agent, webhook: &mut Backend, name: &str) -> Result<()> {
    let [firing, posted, resolved] = ["firing", "posted", "resolved"].map(|stage| format!("{stage}-in-{name}"));
    webhook.revive()?;
    agent.set_health(&posted, ADDRESS, "critical")?;
    agent.set_health(&resolved, ADDRESS, "critical")?;
    wait_for_stage(agent, &posted, &["Posted"]);
    wait_for_stage(agent, &resolved, &["Posted"]);

    webhook.kill();
    agent.set_health(&firing, ADDRESS, "critical")?;
    agent.set_health(&resolved, ADDRESS, "passing")?;
    wait_for_stage(agent, &firing, &["Firing"]);
    wait_for_stage(agent, &resolved, &["Resolved"]);
    Ok(())
}

/// Waits for the alert about the failing webhook itself, which could otherwise open after the records have been read.
/// On a slow machine it opens during the first outage of the webhook, and is posted when that returns.
pub(super) fn wait_for_last_alert(agent: &Agent) {
    wait_for_stage(agent, "server", &["Firing", "Posted"]);
}

fn wait_for_stage(agent: &Agent, service: &str, stages: &[&str]) {
    wait(&format!("the alert for {service} is in one of {stages:?}"), || {
        let alerts = records::read(agent)?["Alert"].take();
        let mut open = alerts.as_array().into_iter().flatten().map(|record| &record["alert"]);
        let has_stage = |alert: &Value| stages.iter().any(|stage| alert["stage"] == *stage);
        ensure!(open.any(|alert| alert["subject"] == service && has_stage(alert)), "{alerts}");
        Ok(())
    });
}
