//! A federation under test, which prints the logs of its agents when the test fails.

use std::ops::{Deref, DerefMut};

use serde_json::{Value, json};
use tribune_integration::agent::Agent;
use tribune_integration::step::step;
use tribune_integration::{Federation, FederationSettings, Member, Program};

/// The management token with an external PKI. It is also the default token, because the harness and DNS send none.
const MANAGEMENT: &str = "5a7a0c1e-8b0c-4f0e-9d2e-0d4c3b2a1f00";

/// Running datacenters, connected through links.
pub(crate) struct Lab(Federation);

impl Lab {
    /// Sets up the datacenters by invitation, with the tokens that the commands create and no others. The first is the
    /// primary. Unless one is restricted, waits until all reach each other.
    pub(crate) fn invite(members: impl Into<Vec<Member>>) -> Self {
        let settings = FederationSettings { program: Program::Tribune, ..FederationSettings::linked(members.into()) };
        let lab = Self(step("invite the datacenters", || Federation::invite(&settings)));
        if !settings.members.iter().any(|member| member.is_restricted) {
            step("the datacenters join", || lab.wait_joined());
        }
        lab
    }

    /// Like `invite`, with shared configuration. HTTP requests without a token use the global management token.
    pub(crate) fn start(members: impl Into<Vec<Member>>, shared: &Value) -> Self {
        let members: Vec<Member> = members.into();
        let members: Vec<Member> = members.into_iter().map(|member| member.configured(shared)).collect();
        let mut lab = Self::invite(members);
        step("set the default tokens", || lab.set_default_tokens());
        lab
    }

    /// Starts the datacenters with an external PKI, and waits until each has formed. Unless a member says otherwise,
    /// the first joins no other datacenter, and the others join the first.
    pub(crate) fn launch_with_pki(members: impl Into<Vec<Member>>, shared: &Value) -> Self {
        let mut members: Vec<Member> = members.into();
        for (number, member) in members.iter_mut().enumerate() {
            member.joins.get_or_insert(if number == 0 { vec![] } else { vec![0] });
        }
        let members = members.into_iter().map(|member| member.configured(shared)).collect();
        let settings = FederationSettings { program: Program::Tribune, ..FederationSettings::linked(members) };
        let mut lab = Self(step("launch the datacenters", || Federation::launch(settings)));
        for number in 0..lab.dcs().len() {
            step("the datacenter forms", || lab.dc_mut(number).wait_formed());
        }
        lab
    }

    /// Like `launch_with_pki`, and waits until all datacenters reach each other.
    pub(crate) fn start_with_pki(members: impl Into<Vec<Member>>, shared: &Value) -> Self {
        let lab = Self::launch_with_pki(members, shared);
        step("the datacenters join", || lab.wait_joined());
        lab
    }

    /// Returns the first server of each of the first `N` datacenters.
    pub(crate) fn servers<const N: usize>(&self) -> [Agent; N] {
        std::array::from_fn(|number| Agent::new(self.dc(number), 0))
    }

    /// Returns all agents of a datacenter, servers first.
    pub(crate) fn agents(&self, number: usize) -> Vec<Agent> {
        let cluster = self.dc(number);
        cluster.servers().chain(cluster.clients()).map(|agent| Agent::new(cluster, agent)).collect()
    }

    /// Like `servers`, each with the management token of its own datacenter.
    pub(crate) fn operators<const N: usize>(&self) -> [Agent; N] {
        std::array::from_fn(|number| Agent::new(self.dc(number), 0).with_secret(&self.management_token(number)))
    }

    /// Like `agents`, with the management token of their datacenter.
    pub(crate) fn managed_agents(&self, number: usize) -> Vec<Agent> {
        let secret = self.management_token(number);
        self.agents(number).iter().map(|agent| agent.with_secret(&secret)).collect()
    }

    /// Returns the management token of an invited datacenter. Only that of the primary is global.
    pub(crate) fn management_token(&self, number: usize) -> String {
        step("read the management token", || self.dc(number).management_token())
    }

    /// Kills all agents of a datacenter.
    pub(crate) fn kill(&mut self, number: usize) {
        let cluster = self.dc_mut(number);
        let mut agents = cluster.servers().chain(cluster.clients());
        step("kill the datacenter", || agents.try_for_each(|agent| cluster.kill(agent)));
    }

    /// Kills all agents of a datacenter and starts them with these configuration changes, without waiting for them.
    pub(crate) fn restart(&mut self, number: usize, changes: &Value) {
        self.kill(number);
        let cluster = self.dc_mut(number);
        for agent in cluster.servers().chain(cluster.clients()) {
            let node = cluster.node_mut(agent);
            step("restart the agent", || node.configure(changes).and_then(|()| node.relaunch()));
        }
    }

    /// Changes the configuration of a datacenter's servers and reloads it.
    pub(crate) fn reload(&mut self, number: usize, changes: &Value) {
        for server in self.dc(number).servers() {
            let node = self.dc_mut(number).node_mut(server);
            step("reload", || node.configure(changes).and_then(|()| node.put("/v1/agent/reload", &Value::Null)));
        }
    }
}

impl Deref for Lab {
    type Target = Federation;

    fn deref(&self) -> &Federation {
        &self.0
    }
}

impl DerefMut for Lab {
    fn deref_mut(&mut self) -> &mut Federation {
        &mut self.0
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.dcs().iter().for_each(|cluster| println!("{}", cluster.log_tails()));
        }
    }
}

/// Returns a datacenter with one server.
pub(crate) fn single(name: &str) -> Member {
    Member::new(name, 1, 0)
}

/// Returns a datacenter with one server and one client agent.
pub(crate) fn with_client(name: &str) -> Member {
    Member::new(name, 1, 1)
}

/// Returns the configuration that changes nothing.
pub(crate) fn defaults() -> Value {
    json!({})
}

/// Returns the configuration for default-deny ACLs with an external PKI. The replication token admits the secondaries.
pub(crate) fn acls(primary: Option<&str>) -> Value {
    let tokens = json!({"initial_management": MANAGEMENT, "default": MANAGEMENT, "replication": MANAGEMENT});
    let mut configuration = json!({"acl": {"enabled": true, "default_policy": "deny", "tokens": tokens}});
    if let Some(primary) = primary {
        configuration["primary_datacenter"] = json!(primary);
    }
    configuration
}
