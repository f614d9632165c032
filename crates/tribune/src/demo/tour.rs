//! The steps of the demo. Each changes one thing, waits for the effect, and prints how long it took. Keys run single
//! steps, and the script runs all of them.
//!
//! On a busy machine, any request may time out, a check may fail for a moment, and the leader may change. A step
//! therefore repeats its requests until they have the expected result, and fails only at its deadline.

use std::cell::Cell;
use std::time::{Duration, Instant};

use anyhow::{anyhow, bail};
use futures::StreamExt;
use hickory_proto::op::ResponseCode;
use tribune_api::duration_text::DurationPrecision::Fractional;
use tribune_api::duration_text::format_duration;
use tribune_client::health::{self, HealthEntry};
use tribune_client::{ApiQuery, ApiQueryResponse, Client, Error, Watch};

use super::guide::STALE_MAX;
use super::plan::{BILLING, DATACENTERS, DemoPlan, REQUEST_TIMEOUT, WEB};
use super::running_demo::RunningDemo;
use super::screen::{format_count, format_list};
use super::view::{DemoView, dns_name, on_ports};
use crate::dns_client::{self, SrvPorts};

/// Timeout for startup, with room for a small, busy machine.
const READY_TIMEOUT: Duration = Duration::from_secs(180);
/// Timeout for a step's effect, with room for several requests that time out.
pub(super) const STEP_TIMEOUT: Duration = Duration::from_secs(90);
/// A request to a datacenter that is known to be unreachable must fail within this time.
const FAILURE_MAX: Duration = Duration::from_secs(2);
/// Delay after cutting the link, to show cached responses aging.
const CUT_WAIT: Duration = Duration::from_secs(3);
/// Interval between the attempts at a request.
const PAUSE: Duration = Duration::from_millis(50);

pub(super) const FIRST: &str = DATACENTERS[0];
const SECOND: &str = DATACENTERS[1];

/// A query for the instances of a service.
type InstancesQuery = ApiQuery<Vec<HealthEntry>>;
/// The result of such a query.
type InstancesResult = Result<ApiQueryResponse<Vec<HealthEntry>>, Error>;
/// A query's result and latency.
type TimedResponse = (InstancesResult, Duration);

/// A readiness condition: its name, and a function that describes it once it is met.
type Milestone = (&'static str, fn(&DemoPlan, &DemoView) -> Option<String>);

const MILESTONES: [Milestone; 4] = [
    (FIRST, |plan, view| describe_cluster(plan, view, FIRST)),
    (SECOND, |plan, view| describe_cluster(plan, view, SECOND)),
    ("services", |plan, view| {
        let seen = |datacenter| {
            let ports = plan.service_ports(WEB, datacenter);
            (view.dns_ports(datacenter, &dns_name(WEB, None)) == Some(&ports))
                .then(|| format!("{} in {datacenter}", format_count(ports.len(), "instance")))
        };
        Some(format!("web has {} and {}", seen(FIRST)?, seen(SECOND)?))
    }),
    ("federation", |plan, view| {
        let ports = plan.service_ports(BILLING, SECOND);
        let is_found = view.dns_ports(FIRST, &dns_name(BILLING, Some(SECOND))) == Some(&ports);
        (view.is_joined() && is_found).then(|| format!("billing in {SECOND} resolves from {FIRST}"))
    }),
];

fn describe_cluster(plan: &DemoPlan, view: &DemoView, datacenter: &'static str) -> Option<String> {
    let leader = view.leaders.get(datacenter)?;
    let count = plan.servers(datacenter).count();
    let all = match count {
        1 => String::new(),
        _ => format!("; all {count} servers are alive"),
    };
    (view.alive_count(plan, datacenter) == count).then(|| format!("{leader} is the leader{all}"))
}

/// Waits until everything is ready, and reports each part as soon as it is.
pub(super) async fn wait_until_ready(demo: &mut RunningDemo) -> anyhow::Result<()> {
    let mut missing = MILESTONES.to_vec();
    while !missing.is_empty() {
        let left = READY_TIMEOUT.saturating_sub(demo.started_at.elapsed());
        let names: Vec<&str> = missing.iter().map(|(name, _)| *name).collect();
        let some = missing.clone();
        let any = move |plan: &DemoPlan, view: &DemoView| some.iter().any(|(_, seen)| seen(plan, view).is_some());
        let waited = demo.wait_until(&format!("waiting for {}", format_list(&names)), left, any).await?;
        if waited.is_none() {
            demo.show_logs();
            bail!(
                "not ready after {}: {} still missing",
                format_duration(demo.started_at.elapsed(), Fractional),
                format_list(&names)
            );
        }

        missing.retain(|(name, seen)| {
            let text = seen(&demo.plan, &demo.view);
            if let Some(text) = &text {
                demo.screen.done(name, text, Some(demo.started_at.elapsed()));
            }
            text.is_none()
        });
    }
    demo.shows_events = true;
    Ok(())
}

/// Runs all steps in order. Unexpected results are recorded in the demo's problems.
pub(super) async fn run_script(demo: &mut RunningDemo) -> anyhow::Result<()> {
    demo.screen.heading("Queries");
    query_services(demo).await;
    toggle_instance(demo).await?;
    toggle_instance(demo).await?;
    toggle_failover(demo).await?;
    toggle_failover(demo).await?;
    toggle_link(demo).await?;
    toggle_link(demo).await?;
    kill_leader(demo).await
}

/// Looks up a service of each datacenter, by DNS and by HTTP.
async fn query_services(demo: &mut RunningDemo) {
    check_dns(demo, WEB, FIRST).await;
    let agent = demo.first_running_node().client.clone();
    let webs = expected_count(demo, WEB, FIRST);
    let billings = expected_count(demo, BILLING, SECOND);
    let response = query_until_count(&agent, &healthy(WEB), webs).await;
    report_response(demo, "HTTP", &format!("web in {FIRST}"), response, webs);
    check_dns(demo, BILLING, SECOND).await;

    let response = query_until_count(&agent, &healthy(BILLING).datacenter(SECOND), billings).await;
    report_response(demo, "HTTP", &format!("billing in {SECOND}"), response, billings);
    let remote = demo.plan.servers(SECOND).next().map(|node| node.client.clone());
    if let Some(remote) = remote {
        let response = query_until_count(&remote, &healthy(WEB).datacenter(FIRST), webs).await;
        report_response(demo, "HTTP", &format!("web in {FIRST}, queried from {SECOND}"), response, webs);
    }

    let query = healthy(BILLING).datacenter(SECOND).cached();
    // The first query fills the cache if it is still empty.
    let _ = query_until_count(&agent, &query, billings).await;
    let response = query_until_count(&agent, &query, billings).await;
    report_response(demo, "HTTP cached", &format!("billing in {SECOND}"), response, billings);
}

fn healthy(service: &str) -> InstancesQuery {
    health::service(service).passing()
}

/// Repeats a request until its result is the expected one, for at most [`STEP_TIMEOUT`]. Returns the last result and
/// the latency of that attempt.
pub(super) async fn repeat_until<F: Future>(
    request: impl Fn() -> F,
    is_expected: impl Fn(&F::Output) -> bool,
) -> (F::Output, Duration) {
    let started_at = Instant::now();
    loop {
        let sent_at = Instant::now();
        let result = request().await;
        if is_expected(&result) || started_at.elapsed() > STEP_TIMEOUT {
            return (result, sent_at.elapsed());
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Repeats a query until it returns the expected number of instances.
async fn query_until_count(agent: &Client, query: &InstancesQuery, expected: usize) -> TimedResponse {
    let is_found = |result: &InstancesResult| result.as_ref().is_ok_and(|response| response.value.len() == expected);
    repeat_until(|| agent.query(query), is_found).await
}

fn expected_count(demo: &RunningDemo, service: &str, datacenter: &str) -> usize {
    demo.plan.service_ports(service, datacenter).len()
}

fn report_response(
    demo: &mut RunningDemo,
    subject: &str,
    description: &str,
    (response, took): TimedResponse,
    expected: usize,
) {
    let (is_right, text) = match response {
        Ok(response) => {
            let age = response.cache_age.map(|age| format!(", from the cache, {} s old", age.as_secs()));
            let count = response.value.len();
            (count == expected, format_count(count, "instance") + &age.unwrap_or_default())
        }
        Err(error) => (false, failure_text(&error)),
    };
    demo.report_result(is_right, subject, &format!("{description}: {text}"), Some(took));
}

/// Returns the agent's error response if there is one, and otherwise the client error.
fn failure_text(error: &Error) -> String {
    match error.error_response() {
        Some((status, message)) => format!("{status} {message}"),
        None => error.to_string(),
    }
}

/// Looks up a service from the first datacenter.
async fn check_dns(demo: &mut RunningDemo, service: &str, datacenter: &str) {
    let mut expected = demo.plan.service_ports(service, datacenter);
    if datacenter == FIRST {
        // A plain name fails over if the user has stopped all local instances.
        expected.extend(demo.plan.service_ports(service, SECOND));
    }
    let name = dns_name(service, (datacenter != FIRST).then_some(datacenter));
    let server = demo.first_running_node().dns;
    // The user may have stopped some instances.
    let is_expected = |result: &anyhow::Result<SrvPorts>| {
        let Ok(found) = result else { return false };
        found.code == ResponseCode::NoError && found.ports.iter().all(|port| expected.contains(port))
    };
    let (result, took) = repeat_until(|| dns_client::query_srv(server, &name, REQUEST_TIMEOUT), is_expected).await;
    let text = match &result {
        Ok(found) if found.code == ResponseCode::NoError => format!("{name} {}", on_ports(&found.ports)),
        Ok(found) => format!("{name}: code {}", u16::from(found.code)),
        Err(error) => format!("{name}: {error}"),
    };
    demo.report_result(is_expected(&result), "DNS", &text, Some(took));
}

/// Stops or restarts the first instance of web, and waits until DNS and a blocking query reflect that.
pub(super) async fn toggle_instance(demo: &mut RunningDemo) -> anyhow::Result<()> {
    let mut changes = demo.first_running_node().client.watch(healthy(WEB));
    let Some(web) = demo.instances.first_mut() else { return Ok(()) };
    let id = web.id.clone();
    let address = web.address;
    let stops = web.is_running();
    // Only the requests after the first response block.
    let before = watch_until_listed(&mut changes, &id, stops).await;
    let (verb, seen) = if stops {
        web.stop().await;
        ("stopped", "gone from")
    } else {
        web.start().await?;
        ("started", "back in")
    };
    demo.screen.heading(&format!("{id} at {address} {verb}"));

    let name = dns_name(WEB, None);
    let condition = |_: &DemoPlan, view: &DemoView| {
        view.dns_ports(FIRST, &name).is_some_and(|ports| ports.contains(&address.port()) != stops)
    };
    let description = format!("waiting for {id} to be {seen} DNS");
    let (woken, waited) = tokio::join!(
        watch_until_listed(&mut changes, &id, !stops),
        demo.wait_until(&description, STEP_TIMEOUT, condition)
    );
    report_wait(demo, "DNS", waited?, &format!("{id} is {seen} {name}"), &format!("{id} is not {seen} {name}"));

    let (is_right, message, took) = match before.and(woken) {
        Ok((count, took)) => (true, format!("returned {}", format_count(count, "instance")), Some(took)),
        Err(error) => (false, format!("failed: {error}"), None),
    };
    demo.report_result(is_right, "HTTP", &format!("a blocking query {message}"), took);
    Ok(())
}

/// Stops all instances of web in the first datacenter, or restarts them if none runs, and waits until the same DNS name
/// fails over to the second datacenter, or back.
pub(super) async fn toggle_failover(demo: &mut RunningDemo) -> anyhow::Result<()> {
    let local = demo.plan.service_ports(WEB, FIRST);
    let stops = !running_webs(demo).is_empty();
    for web in demo.instances.iter_mut().filter(|instance| local.contains(&instance.address.port())) {
        if stops {
            web.stop().await;
        } else {
            web.start().await?;
        }
    }

    let (verb, direction, target) = if stops { ("stopped", "over", SECOND) } else { ("started", "back", FIRST) };
    demo.screen.heading(&format!("All instances of web in {FIRST} {verb}"));
    let name = dns_name(WEB, None);
    let expected = offered_webs(demo);
    let condition = |_: &DemoPlan, view: &DemoView| view.dns_ports(FIRST, &name) == Some(&expected);
    let waited = demo.wait_until(&format!("waiting for {name} to fail {direction}"), STEP_TIMEOUT, condition).await?;
    let success = format!("{name} failed {direction} to {target} and {}", on_ports(&expected));
    report_wait(demo, "DNS", waited, &success, &format!("{name} has not failed {direction} to {target}"));
    if stops {
        demo.screen.done("why", "the sameness group \"demo\" sets DefaultForFailover", None);
    }
    Ok(())
}

/// Reports whether an effect appeared within [`STEP_TIMEOUT`], and how long it took.
pub(super) fn report_wait(
    demo: &mut RunningDemo,
    subject: &str,
    waited: Option<Duration>,
    success: &str,
    missing: &str,
) {
    match waited {
        Some(_) => demo.report_result(true, subject, success, waited),
        None => {
            let text = format!("{missing} after {}", format_duration(STEP_TIMEOUT, Fractional));
            demo.report_result(false, subject, &text, None);
        }
    }
}

/// Follows a watch until it lists the instance `id`, or no longer does. Returns the number of instances then, and how
/// long that took.
async fn watch_until_listed(
    changes: &mut Watch<Vec<HealthEntry>>,
    id: &str,
    is_listed: bool,
) -> anyhow::Result<(usize, Duration)> {
    let started_at = Instant::now();
    let deadline = tokio::time::Instant::now() + STEP_TIMEOUT;
    let mut failure = anyhow!("timed out");
    while let Ok(Some(change)) = tokio::time::timeout_at(deadline, changes.next()).await {
        match change {
            Ok(response) if response.value.iter().any(|entry| entry.service.id == id) == is_listed => {
                return Ok((response.value.len(), started_at.elapsed()));
            }
            Ok(_) => {}
            // The watch retries by itself, for example after an election.
            Err(error) => failure = anyhow!("timed out; the last error was: {error}"),
        }
    }
    Err(failure)
}

/// Cuts the link between the datacenters, or heals it.
pub(super) async fn toggle_link(demo: &mut RunningDemo) -> anyhow::Result<()> {
    if demo.link.is_cut() { heal_link(demo).await } else { cut_link(demo).await }
}

async fn cut_link(demo: &mut RunningDemo) -> anyhow::Result<()> {
    let agent = demo.first_running_node().client.clone();
    let expected = expected_count(demo, BILLING, SECOND);
    // Fill the cache first, in case nothing has queried this service yet.
    let _ = query_until_count(&agent, &healthy(BILLING).datacenter(SECOND).cached(), expected).await;
    demo.link.cut();
    demo.screen.heading(&format!("The link between {FIRST} and {SECOND} is cut"));

    // The first request may wait 3 s for the partition to be detected.
    let query = healthy(BILLING).datacenter(SECOND);
    let fails_fast = || async {
        let sent_at = Instant::now();
        let Err(error) = agent.query(&query).await else { return (false, format!("?dc={SECOND} still responds")) };
        let is_reported = error.error_response().is_some_and(|(status, _)| status >= 500);
        (is_reported && sent_at.elapsed() <= FAILURE_MAX, format!("?dc={SECOND} fails: {}", failure_text(&error)))
    };
    let ((is_right, text), took) = repeat_until(fails_fast, |(is_right, _)| *is_right).await;
    demo.report_result(is_right, "HTTP", &text, Some(took));
    check_dns(demo, BILLING, SECOND).await;
    check_dns(demo, WEB, FIRST).await;
    demo.wait_until("waiting for the cached response to age", CUT_WAIT, |_, _| false).await?;

    let query = healthy(BILLING).datacenter(SECOND).cached_if_error(STALE_MAX);
    let response = query_until_count(&agent, &query, expected).await;
    report_response(demo, "HTTP cached", &format!("billing in {SECOND}"), response, expected);
    Ok(())
}

async fn heal_link(demo: &mut RunningDemo) -> anyhow::Result<()> {
    demo.link.heal();
    demo.screen.heading(&format!("The link between {FIRST} and {SECOND} is restored"));
    let started_at = Instant::now();
    let agent = demo.first_running_node().client.clone();
    let responded = loop {
        if agent.query(&healthy(BILLING).datacenter(SECOND)).await.is_ok() {
            break Some(started_at.elapsed());
        }
        if started_at.elapsed() > STEP_TIMEOUT {
            break None;
        }
        demo.screen.waiting(&format!("waiting for {SECOND}"), started_at.elapsed());
        tokio::time::sleep(PAUSE).await;
    };

    let success = format!("?dc={SECOND} responds again");
    let missing = format!("?dc={SECOND} does not respond");
    report_wait(demo, "HTTP", responded, &success, &missing);
    let description = "waiting for the datacenters to reconnect";
    let joined = demo.wait_until(description, STEP_TIMEOUT, |_, view| view.is_joined()).await?;
    let took = joined.map(|_| started_at.elapsed());
    report_wait(demo, "federation", took, "the datacenters have reconnected", "still disconnected");
    Ok(())
}

/// Kills the leader of the first datacenter, waits for a new one, and restarts the killed server.
pub(super) async fn kill_leader(demo: &mut RunningDemo) -> anyhow::Result<()> {
    let leads = |_: &DemoPlan, view: &DemoView| view.leaders.contains_key(FIRST);
    demo.wait_until(&format!("waiting for a leader of {FIRST}"), STEP_TIMEOUT, leads).await?;
    let Some(killed) = demo.view.leaders.get(FIRST).cloned() else {
        demo.report_result(false, FIRST, "has no leader to kill; try again", None);
        return Ok(());
    };
    demo.process(&killed)?.kill().await?;
    demo.screen.heading(&format!("Killed {killed}, the leader of {FIRST}"));
    if demo.plan.servers(FIRST).count() > 1 {
        wait_for_successor(demo, &killed).await?;
    } else {
        demo.screen.problem(FIRST, "has no other server to take over");
    }

    demo.process(&killed)?.start()?;
    let name = dns_name(WEB, None);
    let expected = offered_webs(demo);
    let condition = |plan: &DemoPlan, view: &DemoView| {
        let is_offered = view.dns_ports(FIRST, &name) == Some(&expected);
        describe_cluster(plan, view, FIRST).is_some() && view.informed.contains(&killed) && is_offered
    };
    let waited = demo.wait_until(&format!("waiting for {killed} to rejoin"), STEP_TIMEOUT, condition).await?;
    let success = format!("{killed} restarted and rejoined with its instance");
    report_wait(demo, FIRST, waited, &success, &format!("{killed} has not rejoined"));
    Ok(())
}

/// Returns the ports that the plain name of web should resolve to in the first datacenter.
pub(super) fn offered_webs(demo: &RunningDemo) -> Vec<u16> {
    let running = running_webs(demo);
    if running.is_empty() { demo.plan.service_ports(WEB, SECOND) } else { running }
}

/// Returns the ports of the running web instances in the first datacenter.
pub(super) fn running_webs(demo: &RunningDemo) -> Vec<u16> {
    let mut ports = demo.plan.service_ports(WEB, FIRST);
    ports
        .retain(|port| demo.instances.iter().any(|instance| instance.address.port() == *port && instance.is_running()));
    ports
}

/// Returns the ports of all instances on a server.
pub(super) fn ports_on(demo: &RunningDemo, server: &str) -> Vec<u16> {
    let node = demo.plan.nodes.iter().find(|node| node.name == server);
    let instances = node.into_iter().flat_map(|node| &node.instances);
    instances.map(|instance| instance.address.port()).collect()
}

/// Waits for a new leader while counting successful DNS lookups, then until the killed server is marked as failed.
async fn wait_for_successor(demo: &mut RunningDemo, killed: &str) -> anyhow::Result<()> {
    let started_at = Instant::now();
    let polls = Cell::new(0);
    let responses = Cell::new(0);
    let name = dns_name(WEB, None);
    let condition = |_: &DemoPlan, view: &DemoView| {
        polls.set(polls.get() + 1);
        responses.set(responses.get() + u32::from(view.dns_ports(FIRST, &name).is_some_and(|ports| !ports.is_empty())));
        view.leaders.get(FIRST).is_some_and(|leader| leader != killed)
    };
    let waited =
        demo.wait_until(&format!("waiting for {FIRST} to elect a new leader"), STEP_TIMEOUT, condition).await?;
    let leader = demo.view.leaders.get(FIRST).cloned().unwrap_or_default();
    report_wait(demo, FIRST, waited, &format!("{leader} is the new leader"), "no new leader");

    let polls = polls.get();
    let responses = responses.get();
    let text = format!("{name} resolved in {responses} of {polls} lookups during the election");
    demo.report_result(responses == polls, "DNS", &text, None);
    let lost: Vec<u16> = ports_on(demo, killed);
    let condition = |_: &DemoPlan, view: &DemoView| {
        view.dns_ports(FIRST, &name).is_some_and(|ports| !ports.iter().any(|port| lost.contains(port)))
    };
    let waited =
        demo.wait_until(&format!("waiting for {killed} to be marked as failed"), STEP_TIMEOUT, condition).await?;
    let success = format!("{killed} is marked as failed: its instance is gone from {name}");
    let missing = format!("the instance on {killed} is still in {name}");
    report_wait(demo, "DNS", waited.map(|_| started_at.elapsed()), &success, &missing);
    Ok(())
}
