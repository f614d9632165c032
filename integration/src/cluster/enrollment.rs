//! Sets up the hosts of a datacenter with `init`, `invite` and `join`, as the manual does.

use std::fs;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::json;

use super::{ClusterSettings, FORM_LIMIT, NodeLocation, TestCluster};
use crate::node::{NodeSettings, Ready, TestNode};
use crate::wait::eventually;

impl TestCluster {
    /// Returns the token that `init` or `join -wan` gave the first server. It is local, except in the primary.
    pub fn management_token(&self) -> Result<String> {
        Ok(fs::read_to_string(self.management_file())?.trim().to_owned())
    }

    /// Returns a datacenter of which no host is set up yet.
    pub(crate) fn unenrolled(settings: ClusterSettings, locations: Vec<NodeLocation>) -> Self {
        Self { settings, nodes: Vec::new(), locations, advertised: Vec::new(), global_token: None }
    }

    /// Destroys all hosts, and sets up the first server: of a secondary with an invitation, or else of the primary.
    pub(crate) fn enroll_first(&mut self, invitation: Option<&str>, wan_address: Option<Ipv4Addr>) -> Result<()> {
        self.nodes.clear();
        if invitation.is_some() {
            self.start_host(0, "join -wan", invitation, wan_address)?;
        } else {
            let command = format!("init -datacenter={}", self.datacenter());
            self.start_host(0, &command, None, wan_address)?;
            self.global_token = Some(self.management_token()?);
        }
        self.wait_for_global_token()
    }

    /// Restores a snapshot at the first server, and puts back the tokens that were valid when it was saved.
    pub(crate) fn restore(&mut self, snapshot: &[u8], management: &str, global: Option<String>) -> Result<()> {
        self.send_until_ok(0, &self.request("PUT", "/v1/snapshot").body(snapshot))?;
        fs::write(self.management_file(), management)?;
        self.global_token = global;
        self.wait_for_global_token()
    }

    /// Invites and starts a host. Those with lower numbers must exist.
    pub(crate) fn enroll(&mut self, number: usize, wan_address: Option<Ipv4Addr>) -> Result<()> {
        let role = if self.servers().contains(&number) { "-server" } else { "-client" };
        // A destroyed host still owns the name.
        let invitation = self.invite(&format!("{role} -replace={}", self.name(number)))?;
        self.start_host(number, "join", Some(&invitation), wan_address)
    }

    /// Kills a host and deletes its disk. It must be enrolled again before any later host is used.
    pub(crate) fn destroy(&mut self, number: usize) {
        self.nodes.remove(number);
    }

    /// Makes room for another server, which must be enrolled next. Returns its number.
    pub(crate) fn reserve_server(&mut self, location: NodeLocation) -> usize {
        let number = self.settings.servers;
        self.locations.insert(number, location);
        self.settings.servers += 1;
        number
    }

    /// Returns the number of hosts, including those that are not set up yet.
    pub(crate) fn host_count(&self) -> usize {
        self.locations.len()
    }

    /// Waits until the datacenter has formed, and all servers vote and serve discovery.
    pub(crate) fn wait_enrolled(&mut self) -> Result<()> {
        self.wait_formed()?;
        for server in self.servers().skip(1) {
            self.wait_voting(server, FORM_LIMIT)?;
        }
        self.wait_for_followers()
    }

    /// Runs `invite` with these space-separated flags, and returns the invitation.
    pub(crate) fn invite(&self, flags: &str) -> Result<String> {
        let mut command = Command::new(self.settings.program.path()?);
        command.arg("invite").args(flags.split_whitespace());
        command.env("CONSUL_HTTP_ADDR", self.http(0).to_string()).env("CONSUL_HTTP_TOKEN", self.management_token()?);
        let output = command.output()?;
        ensure!(output.status.success(), "invite {flags}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8(output.stdout)?.trim().to_owned())
    }

    /// Makes the global management token the default token of every agent, also after a restart.
    pub(crate) fn set_default_token(&mut self) -> Result<()> {
        let token = self.global_token.clone().context("the datacenter was not set up by invitation")?;
        let request = self.request("PUT", "/v1/agent/token/default").body(json!({"Token": token}).to_string());
        for number in 0..self.nodes.len() {
            self.nodes[number].configure(&json!({"acl": {"tokens": {"default": token}}}))?;
            self.send_until_ok(number, &request)?;
        }
        Ok(())
    }

    fn start_host(
        &mut self,
        number: usize,
        command: &str,
        invitation: Option<&str>,
        wan_address: Option<Ipv4Addr>,
    ) -> Result<()> {
        let location = &self.locations[number];
        let mut configuration = self.settings.configuration_of(number, location, &self.locations);
        if let Some(keys) = configuration.as_object_mut() {
            // The commands decide how the cluster forms.
            keys.remove("retry_join");
            keys.remove("bootstrap_expect");
        }
        // By default, each further server would wait ten seconds for its vote.
        configuration["autopilot"]["server_stabilization_time"] = json!("1s");
        if let Some(address) = wan_address {
            configuration["advertise_addr_wan"] = json!(address);
        }

        let settings = NodeSettings {
            program: self.settings.program.clone(),
            host: location.host.clone(),
            arguments: Vec::new(),
            ready: Ready::Responding,
            configuration,
            is_enrolled: true,
            ..NodeSettings::default()
        };
        self.nodes.insert(number, TestNode::enroll(settings, command, invitation)?);
        self.nodes[number].wait_ready()
    }

    fn wait_for_global_token(&self) -> Result<()> {
        let is_valid = || Ok(self.get(0, "/v1/acl/token/self").is_ok_and(|response| response.status == 200));
        eventually("the global management token is valid", FORM_LIMIT, is_valid).with_context(|| self.log_tails())
    }

    fn management_file(&self) -> PathBuf {
        self.nodes[0].config_dir().join("management.token")
    }
}
