//! The step of the demo in which the first datacenter loses its quorum and discovery continues.

use std::time::Instant;

use anyhow::Context;
use tribune_client::Error;
use tribune_client::agent::ServiceDefinition;

use super::plan::{DemoPlan, PlannedNode, REQUEST_TIMEOUT, WEB};
use super::running_demo::RunningDemo;
use super::screen::format_list;
use super::tour::{FIRST, STEP_TIMEOUT, offered_webs, ports_on, repeat_until, report_wait, running_webs};
use super::view::{DemoView, dns_name, on_ports};
use crate::dns_client;

/// The service that is registered during the outage. Nothing listens on its port.
const NEW_SERVICE: &str = "search";
const NEW_PORT: u16 = 9200;

/// Kills all servers of the first datacenter but one, changes the catalog there, and restarts them.
pub(super) async fn kill_quorum(demo: &mut RunningDemo) -> anyhow::Result<()> {
    let survivor = demo.first_running_node().clone();
    let others = demo.plan.servers(FIRST).filter(|node| node.name != survivor.name);
    let killed: Vec<String> = others.map(|node| node.name.clone()).collect();
    if killed.is_empty() {
        demo.screen.problem(FIRST, "has only one server; restart the demo with -servers=3");
        return Ok(());
    }
    for name in &killed {
        demo.process(name)?.kill().await?;
    }

    demo.screen.heading(&format!("Killed {}: {FIRST} has no quorum", format_list(&killed)));
    wait_for_removal(demo, &survivor).await?;
    register_without_leader(demo, &survivor).await?;
    for name in &killed {
        demo.process(name)?.start()?;
    }

    demo.screen.heading(&format!("Restarted {}", format_list(&killed)));
    let name = dns_name(WEB, None);
    let expected = offered_webs(demo);
    let condition = |_: &DemoPlan, view: &DemoView| {
        view.leaders.contains_key(FIRST) && view.dns_ports(FIRST, &name) == Some(&expected)
    };
    let waited = demo.wait_until(&format!("waiting for {FIRST} to recover"), STEP_TIMEOUT, condition).await?;
    report_wait(
        demo,
        FIRST,
        waited,
        &format!("has a leader again, and {name} {}", on_ports(&expected)),
        "has not recovered",
    );

    // An attempt that timed out may have removed the service, and the next one is then refused.
    let is_gone = |result: &Result<(), Error>| matches!(result, Ok(()) | Err(Error::Refused { status: 404, .. }));
    let (result, _) = repeat_until(|| survivor.client.deregister_service(NEW_SERVICE), is_gone).await;
    if is_gone(&result) {
        return Ok(());
    }
    result.with_context(|| format!("failed to deregister {NEW_SERVICE}"))
}

/// Waits until DNS returns only the instances on the surviving server.
async fn wait_for_removal(demo: &mut RunningDemo, survivor: &PlannedNode) -> anyhow::Result<()> {
    let name = dns_name(WEB, None);
    let mut expected = ports_on(demo, &survivor.name);
    expected.retain(|port| running_webs(demo).contains(port));
    if expected.is_empty() {
        demo.screen.done("DNS", "no instance of web is reachable, so the last known ones stay", None);
        return Ok(());
    }
    let condition = |_: &DemoPlan, view: &DemoView| view.dns_ports(FIRST, &name) == Some(&expected);
    let waited = demo.wait_until("waiting for gossip to detect the failures", STEP_TIMEOUT, condition).await?;
    let success = format!("their instances are gone: {name} {}", on_ports(&expected));
    report_wait(demo, "DNS", waited, &success, &format!("their instances are still in {name}"));
    Ok(())
}

async fn register_without_leader(demo: &mut RunningDemo, survivor: &PlannedNode) -> anyhow::Result<()> {
    let started_at = Instant::now();
    let name = dns_name(NEW_SERVICE, None);
    let service = ServiceDefinition { name: NEW_SERVICE.to_owned(), port: NEW_PORT, ..Default::default() };
    let (registered, _) = repeat_until(|| survivor.client.register_service(&service), Result::is_ok).await;
    registered.with_context(|| format!("failed to register {NEW_SERVICE}"))?;
    let mut waited = None;
    while waited.is_none() && started_at.elapsed() < STEP_TIMEOUT {
        let found = dns_client::query_srv(survivor.dns, &name, REQUEST_TIMEOUT).await;
        waited = found.is_ok_and(|found| found.ports == [NEW_PORT]).then(|| started_at.elapsed());
        demo.refresh_view().await?;
    }

    let success = format!("registered {NEW_SERVICE} without a leader: {name} {}", on_ports(&[NEW_PORT]));
    report_wait(demo, "DNS", waited, &success, &format!("{name} does not resolve"));
    demo.screen.done(
        "why",
        &format!("{} serves a provisional catalog; keys and locks wait for a quorum", survivor.name),
        None,
    );
    Ok(())
}
