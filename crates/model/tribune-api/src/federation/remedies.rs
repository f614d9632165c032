//! Chooses what to do about a datacenter that is cut off or not added, and says where to do it.
//!
//! Only the primary removes and invites, it cannot be removed itself, and only an invitation makes a CA trusted.

use std::collections::BTreeSet;

use tribune_core::DatacenterName;
use tribune_core::federation::{DatacenterStatus, DatacenterTrust, FederationStatus, LinkState, NameConflict};

use crate::diagnosis::list_names;
use crate::manual::manual_section;

/// Returns the steps that exchange the CAs of `site` and its primary, as part of a sentence.
pub fn invitation_steps(site: &DatacenterName, primary: &DatacenterName) -> String {
    format!(
        "run `sudo tribune invite -datacenter={site}` on a server of {primary}, and then `sudo tribune join -wan \
         -invite-file=FILE` on a server of {site}"
    )
}

/// The position in the federation from which an operator acts.
pub(super) struct FederationRemedies<'a> {
    pub(super) status: &'a FederationStatus,
    pub(super) local: &'a DatacenterStatus,
    /// `None` if ACLs are disabled.
    pub(super) primary: Option<&'a DatacenterName>,
}

impl FederationRemedies<'_> {
    /// Returns the remedy for one datacenter that is unreachable or rejected.
    pub(super) fn for_cut_off(&self, other: &DatacenterStatus) -> String {
        if other.state == LinkState::Rejected {
            let general = "Fix the cause on either side; the servers then reconnect by themselves.";
            return self.for_rejected(other).unwrap_or_else(|| general.to_owned());
        }
        let steps = self.steps_after_loss(&other.entry.name);
        format!("Check its servers and the network to their {}; {steps}.", describe_ports([other]))
    }

    /// Returns the remedy if all other datacenters are cut off for the same cause.
    pub(super) fn for_isolation(&self, others: &[&DatacenterStatus]) -> String {
        let check = format!(
            "Check the network to their {}, and the certificates of this datacenter; `tribune federation` lists each \
             reason",
            describe_ports(others.iter().copied())
        );
        let primary = others.iter().find(|other| Some(&other.entry.name) == self.primary);
        if let Some(rejected) = primary.or(others.first()).filter(|other| other.state == LinkState::Rejected) {
            return self.for_rejected(rejected).unwrap_or_else(|| format!("{check}."));
        }
        // A spoke loses all others with its hub.
        match primary.map(|primary| &primary.entry.name) {
            Some(name) => format!("{check}; {}.", self.steps_after_loss(name)),
            None => format!("{check}."),
        }
    }

    /// Returns the remedy for a datacenter that is known only from a restored snapshot.
    pub(super) fn for_awaited(&self, name: &DatacenterName) -> String {
        let reconnect = match self.inviting_primary() {
            Some(primary) if primary == name => invitation_steps(&self.local.entry.name, primary),
            Some(primary) => invitation_steps(name, primary),
            None => "set retry_join_wan or, if it has another CA, use a new invitation".to_owned(),
        };
        format!("If {name} does not reconnect, {reconnect}; {}.", self.steps_after_loss(name))
    }

    /// Returns the remedy for a secondary that this datacenter, the primary, has not added.
    pub(super) fn for_not_added(&self, name: &DatacenterName) -> String {
        match self.inviting_primary() {
            Some(primary) => format!("If it is yours, {}.", invitation_steps(name, primary)),
            None => format!("If it is yours, run `tribune federation add {name}`."),
        }
    }

    /// Returns the remedy for two clusters with one name. It is the same on both sides and in third datacenters, because
    /// only the operator knows which of the two has the data that counts.
    pub(super) fn for_conflict(&self, conflict: &NameConflict) -> String {
        if !conflict.owner.supersedes(&conflict.claimant) {
            return format!("See {}.", manual_section("Name conflicts"));
        }
        let tribune = if self.status.has_builtin_ca { "sudo tribune" } else { "tribune" };
        format!(
            "Was that rebuild intended? If not, erase nothing: stop the new servers. Once the former servers have a \
             leader, run `{tribune} snapshot save latest.snap` and then `{tribune} snapshot restore latest.snap` on \
             one of them, which makes their data the latest. If they have no leader or stay rejected, see {}. If it \
             was intended, stop the former servers and, unless you need their data, which may be newer, run `sudo \
             tribune reset -force` on each, with its -config-dir unless that is the default.",
            manual_section("Going back to the lost servers")
        )
    }

    /// Returns `None` if there is no conflict and no invitation would help. A removed datacenter sees only that its CA
    /// is rejected.
    fn for_rejected(&self, other: &DatacenterStatus) -> Option<String> {
        if let Some(conflict) = &other.conflict {
            return Some(self.for_conflict(conflict));
        }
        let primary = self.inviting_primary()?;
        let own = &self.local.entry.name;
        let name = &other.entry.name;
        Some(if name == primary {
            let steps = invitation_steps(own, primary);
            format!("If {own} was removed from the federation, or one of the two has a new CA, {steps}.")
        } else if own == primary {
            format!(
                "If you have promoted another datacenter, see {}; otherwise, if a CA is not trusted, {}.",
                manual_section("Loss of the primary"),
                invitation_steps(name, primary)
            )
        } else {
            format!("The primary decides whom both trust, so {}.", self.run_in("status", primary))
        })
    }

    /// Returns the steps for a datacenter whose servers will not return, with their conditions, as part of a sentence.
    fn steps_after_loss(&self, lost: &DatacenterName) -> String {
        let own = &self.local.entry.name;
        if self.primary != Some(lost) {
            // A removal would lock the rebuilt datacenter out.
            let remove = self.run_in(&format!("federation remove {lost}"), self.primary.unwrap_or(own));
            return format!("if its servers are lost, restore its backup; only if it is retired, {remove}");
        }
        let condition = format!("only if {lost} is gone for good");
        // Any datacenter can claim to be the primary, so the operator must supply that name.
        if self.local.trust != DatacenterTrust::Trusted || self.has_other_primary() {
            let follow = self.run_in("federation primary NAME", own);
            return format!(
                "{condition}, {follow}, with the name of the trusted datacenter that you have promoted in its place"
            );
        }
        let promote = self.run_in(&format!("federation primary {own}"), own);
        format!("{condition}, promote one datacenter in its place: to choose this one, {promote}")
    }

    /// Returns whether a reachable, trusted datacenter regards itself as the primary.
    fn has_other_primary(&self) -> bool {
        self.status.datacenters.iter().any(|DatacenterStatus { entry, state, trust, .. }| {
            let is_primary = entry.current_servers().any(|(_, server)| server.primary.as_ref() == Some(&entry.name));
            is_primary && state.is_reachable() && *trust == DatacenterTrust::Trusted
        })
    }

    fn inviting_primary(&self) -> Option<&DatacenterName> {
        if self.status.has_builtin_ca { self.primary } else { None }
    }

    fn run_in(&self, command: &str, datacenter: &DatacenterName) -> String {
        if self.status.has_builtin_ca {
            format!("run `sudo tribune {command}` on a server of {datacenter}")
        } else {
            format!("run `tribune {command}` in {datacenter}")
        }
    }
}

/// Names the ports that the servers of some datacenters advertise, which are those that a firewall must let pass.
fn describe_ports<'a>(datacenters: impl IntoIterator<Item = &'a DatacenterStatus>) -> String {
    let servers = datacenters.into_iter().flat_map(|datacenter| datacenter.entry.current_servers());
    let ports: BTreeSet<u16> = servers.map(|(_, server)| server.address.port()).collect();
    let list = list_names(ports.iter().map(u16::to_string).collect());
    match ports.len() {
        0 => "WAN port".to_owned(),
        1 => format!("port {list}"),
        _ => format!("ports {list}"),
    }
}
