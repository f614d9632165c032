//! Waits until an agent that `init` or `join` has started is a member of its datacenter.
//!
//! The questions go through the operator socket to the leader. The agent derives their credential from the host's
//! token, so a response also proves that token, the certificate and the RPC port.

use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use tokio::time::{sleep, timeout};
use tribune_agent::config::settings::Settings;
use tribune_agent::membership::TAKEOVER_TAG;
use tribune_api::diagnosis::is_alive;
use tribune_api::takeover::CLEAN_UP_TAG;
use tribune_client::circuit_breaker::BreakerThresholds;
use tribune_client::retry::RetryPolicy;
use tribune_client::{AgentAddress, Client, Config, agent, catalog, federation, health, operator, takeover};
use tribune_core::DatacenterName;
use tribune_core::takeover::ActiveRegistry;

use super::{SETUP_POLL_INTERVAL, SETUP_TIMEOUT};

/// The check in which the leader records whether gossip reaches a node.
const LIVENESS_CHECK: &str = "serfHealth";

/// Timeout of one question. It is longer than an agent holds a request without a leader, so that the reason arrives.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

/// Returns a client for the agent, unless it has no operator socket.
pub(in crate::cli) fn agent_client(settings: &Settings) -> anyhow::Result<Option<Client>> {
    let Some(socket) = settings.operator_socket_path() else { return Ok(None) };
    Ok(Some(Client::new(impatient_config(&format!("unix://{}", socket.display()))?)?))
}

/// Returns the configuration of a client that reports each failure at once, for [`repeat_check`].
pub(in crate::cli) fn impatient_config(address: &str) -> anyhow::Result<Config> {
    Ok(Config {
        addresses: vec![address.parse::<AgentAddress>()?],
        retry: RetryPolicy::without_retries(),
        breaker: BreakerThresholds::disabled(),
        request_timeout: REQUEST_TIMEOUT,
        fallback_responses_max: 0,
        ..Config::default()
    })
}

pub(in crate::cli) async fn wait_for_membership(client: &Client, settings: &Settings) -> anyhow::Result<()> {
    let Err(failure) = repeat_check(|| check_membership(client, settings)).await else { return Ok(()) };
    if settings.takeover.agent.is_none() && has_migrating_members(client).await {
        bail!(
            "{0} is migrating from Consul, and does not serve this host: {failure:#}. Until `tribune takeover finish`, \
             each host needs a Consul agent: run `sudo tribune reset`, start Consul, and join with -from-consul",
            settings.datacenter
        );
    }
    bail!(
        "the agent is running, but is not a working member of {}: {failure:#}. Check `journalctl -u tribune`, the \
         address {} (-advertise), and that ports {} (TCP and UDP) and {} (TCP) are open, and run this again. If this \
         host was expelled, it needs a new invitation",
        settings.datacenter,
        settings.network.advertise,
        settings.network.lan.port(),
        settings.network.rpc.port()
    )
}

pub(super) async fn wait_for_link(client: &Client, inviter: &DatacenterName) -> anyhow::Result<()> {
    let Err(failure) = repeat_check(|| check_link(client, inviter)).await else { return Ok(()) };
    bail!(
        "the agent is running, but has no link to {inviter}: {failure:#}. `sudo tribune status` shows why. If this \
         datacenter was removed, it needs a new invitation"
    )
}

async fn has_migrating_members(client: &Client) -> bool {
    let members = client.query(&agent::members()).await.map(|response| response.value).unwrap_or_default();
    members.iter().any(|member| member.tags.contains_key(TAKEOVER_TAG) && !member.tags.contains_key(CLEAN_UP_TAG))
}

/// Repeats a check until it passes or the time is up, and returns its last result.
pub(in crate::cli) async fn repeat_check<F: Future<Output = anyhow::Result<()>>>(
    check: impl Fn() -> F,
) -> anyhow::Result<()> {
    let mut failure = anyhow!("it does not respond");
    let polling = async {
        while let Err(error) = Box::pin(check()).await {
            failure = error;
            sleep(SETUP_POLL_INTERVAL).await;
        }
    };
    let has_passed = timeout(SETUP_TIMEOUT, polling).await.is_ok();
    if has_passed { Ok(()) } else { Err(failure) }
}

/// An inviter that has been removed since is not cut off, because no link to it is needed.
async fn check_link(client: &Client, inviter: &DatacenterName) -> anyhow::Result<()> {
    // Datacenters link only after their switches. Until then, this proves the same certificates and ports.
    if client.query(&takeover::route()).await.is_ok_and(|route| route.value.registry == ActiveRegistry::Consul) {
        client.query(&takeover::site(Some(inviter.as_str()))).await?;
        return Ok(());
    }
    let datacenters = client.query(&federation::status()).await?.value.datacenters;
    let found = datacenters.iter().find(|datacenter| datacenter.name == inviter.as_str());
    let datacenter = found.context("that datacenter is unknown")?;
    ensure!(!datacenter.is_cut_off(), "that datacenter is {}", datacenter.state);
    Ok(())
}

async fn check_membership(client: &Client, settings: &Settings) -> anyhow::Result<()> {
    let name = settings.identity.name.as_str();
    if settings.takeover.agent.is_some()
        && client.query(&takeover::route()).await?.value.registry == ActiveRegistry::Consul
    {
        return check_idle_membership(client, settings).await;
    }
    let checks = client.query(&health::node(name)).await?.value;
    let is_alive = checks.iter().any(|check| check.check_id == LIVENESS_CHECK && check.status == "passing");
    ensure!(is_alive, "the leader does not see it in gossip");

    let entry = client.query(&catalog::node(name)).await?.value.context("it is not in the catalog")?;
    let address = entry.node.address;
    ensure!(address == settings.network.advertise.to_string(), "the catalog still has the address {address}");
    Ok(())
}

/// While Consul is in charge, the catalog is Consul's, so only Raft and gossip tell of Tribune's members.
async fn check_idle_membership(client: &Client, settings: &Settings) -> anyhow::Result<()> {
    let name = settings.identity.name.as_str();
    let report = client.query(&operator::autopilot_state()).await?.value;
    let leader = report.servers.get(&report.leader).context("the leader has not checked the servers yet")?;
    let is_in_raft = report.servers.values().any(|server| server.name == name);
    ensure!(is_in_raft || !settings.cluster.is_server(), "the leader has not added it to the servers");

    let members = client.query(&agent::members()).await?.value;
    let sees_leader = members.iter().any(|member| member.name == leader.name && is_alive(member));
    ensure!(sees_leader, "it does not see the leader in gossip");
    Ok(())
}
