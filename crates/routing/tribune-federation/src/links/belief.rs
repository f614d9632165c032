//! What a server believes of the entries and restrictions that a peer sends. Time is an argument.
//!
//! With ACLs, a datacenter describes itself, the primary decides, and the rest is hearsay:
//!
//! | Peer | Removals, takeovers, restrictions | Servers and drain of a third datacenter |
//! |---|---|---|
//! | The primary | Replace the local ones | Believed |
//! | A hub in `federation.via` | Ignored | Believed, for those that it relays to |
//! | Any other that is not restricted | Ignored | Only addresses, until a better source is heard |
//!
//! Without ACLs there is no primary, and every trusted datacenter may write to all others anyway. Their decisions are
//! merged.

use tokio::time::Instant;
use tracing::debug;
use tribune_core::federation::{ClusterId, DatacenterEntry, DatacenterTrust};
use tribune_core::{DatacenterName, NAME_BYTES_MAX};

use super::message::LinkUpdate;
use super::table::LinkTable;

/// The sender of an update.
#[derive(Clone, Copy)]
pub(super) struct ReportingPeer<'a> {
    pub(super) name: &'a DatacenterName,
    pub(super) trust: DatacenterTrust,
    /// The primary of the receiver, or `None` if it has ACLs disabled.
    pub(super) primary: Option<&'a DatacenterName>,
    /// The receiver's `federation.via`.
    pub(super) via: &'a [DatacenterName],
}

impl ReportingPeer<'_> {
    /// Returns the peer's Raft cluster if both sides agree that it is the primary.
    fn primary_log<'u>(&self, update: &'u LinkUpdate) -> Option<&'u ClusterId> {
        let log = &update.primary.as_ref()?.log;
        (self.primary == Some(self.name) && log.0.len() <= NAME_BYTES_MAX).then_some(log)
    }

    fn is_hub_for(&self, subject: &DatacenterName) -> bool {
        self.via.contains(self.name) && !self.via.contains(subject) && self.primary != Some(subject)
    }
}

impl LinkTable {
    /// Takes from an update what its sender is entitled to say. The sender's claim to its name must have been accepted.
    pub(super) fn believe(&mut self, peer: ReportingPeer<'_>, update: &LinkUpdate, now: Instant) {
        self.believe_restrictions(peer, update);

        let is_linked = self.links.get(peer.name).is_some_and(|link| link.may_dial);
        let trust = if !is_linked {
            DatacenterTrust::Restricted
        } else if peer.trust == DatacenterTrust::NotAdded && peer.via.contains(peer.name) {
            // A spoke has no other source for the directory.
            DatacenterTrust::Trusted
        } else {
            peer.trust
        };
        for entry in update.entries.iter().filter(|entry| entry.is_within_limits()) {
            if *peer.name == self.directory.own {
                self.directory.learn(entry, now);
            } else {
                self.believe_entry(ReportingPeer { trust, ..peer }, peer.primary_log(update), entry, now);
            }
        }
    }

    fn believe_restrictions(&mut self, peer: ReportingPeer<'_>, update: &LinkUpdate) {
        let Some(reported) = &update.restrictions else { return };
        let mut believed = self.restrictions.clone();
        if *peer.name == self.directory.own {
            believed.merge(reported);
        } else if peer.primary.is_none() && peer.trust == DatacenterTrust::Trusted {
            believed.merge_report(reported, peer.name);
        } else if let Some(log) = peer.primary_log(update) {
            let origin = update.primary.as_ref().and_then(|primary| primary.acl_origin.as_ref());
            if self.acl_origin.is_none() || self.acl_origin.as_ref() == origin {
                believed.follow(reported, log);
            } else {
                // A primary that was rebuilt empty has no restrictions, while the old admissions still count here.
                debug!(dc = %peer.name, "lifting no restriction because the primary has unrelated ACL data");
                for pattern in reported.patterns() {
                    believed.set(pattern, true);
                }
            }
        }
        self.merge_restrictions(&believed);
    }

    fn believe_entry(
        &mut self,
        peer: ReportingPeer<'_>,
        primary_log: Option<&ClusterId>,
        reported: &DatacenterEntry,
        now: Instant,
    ) {
        let name = &reported.name;
        let known = self.directory.get(name);
        let is_own = *name == self.directory.own;
        let is_trusted = peer.trust == DatacenterTrust::Trusted;
        let is_unknown = known.is_none_or(|entry| entry.is_awaited);

        if (peer.primary.is_none() && is_trusted) || (is_own && primary_log.is_some()) {
            let term = known.map(|entry| entry.term.clone()).unwrap_or_default();
            self.directory.learn(&DatacenterEntry { term, ..reported.clone() }, now);
        } else if is_own {
            self.directory.refute(reported, peer.trust);
            if is_trusted && let Some(applied) = self.loaded {
                self.directory.edit(name, |entry| entry.drain = entry.drain.supersede_lost(reported.drain, applied));
            }
        } else if name == peer.name {
            // Its claim has described it, and not even the primary decides about its own name here.
        } else if let Some(log) = primary_log {
            self.directory.edit(name, |entry| entry.follow(reported, log));
        } else if is_trusted && peer.is_hub_for(name) {
            self.directory.edit(name, |entry| entry.merge_description(reported));
        } else if is_trusted || (peer.trust == DatacenterTrust::NotAdded && is_unknown) {
            self.directory.edit(name, |entry| entry.merge_description(&reported.to_hearsay()));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use tribune_core::Index;
    use tribune_core::federation::{WanServer, WanServerStatus};

    use super::*;

    fn name(text: &str) -> DatacenterName {
        DatacenterName::new(text).unwrap()
    }

    /// Returns an entry with one server. It is drained if the version is odd.
    fn entry(datacenter: &str, drain_version: u64) -> DatacenterEntry {
        let server = WanServer {
            version: 1,
            status: WanServerStatus::Alive,
            address: ([10, 0, 0, 1], 8302).into(),
            tags: BTreeMap::new(),
            via: Vec::new(),
            primary: None,
            is_primary_by_default: false,
            log_id: None,
        };
        DatacenterEntry {
            cluster: Some(ClusterId(datacenter.into())),
            servers: [("s1".into(), server)].into(),
            drain: rmp_serde::from_slice(&rmp_serde::to_vec(&drain_version).unwrap()).unwrap(),
            ..DatacenterEntry::new(name(datacenter))
        }
    }

    /// Returns what `own`, at log index 100, holds after a report of `hub` about a datacenter that it knows.
    fn believed(reported: &DatacenterEntry, trust: DatacenterTrust, via: &[DatacenterName]) -> DatacenterEntry {
        let now = Instant::now();
        let mut table = LinkTable::new(name("own"), None);
        table.loaded = Some(Index(100));
        for known in ["own", "hub", reported.name.as_str()] {
            table.directory.edit(&name(known), |empty| *empty = entry(known, 0));
        }
        table.refresh(via, |_, _| trust, now);
        let update = LinkUpdate { entries: vec![reported.clone()], ..LinkUpdate::default() };
        table.believe(ReportingPeer { name: &name("hub"), trust, primary: Some(&name("primary")), via }, &update, now);
        table.directory.get(&reported.name).unwrap().clone()
    }

    #[test]
    fn a_hub_describes_only_those_behind_it_and_decides_nothing() {
        let via = ["hub", "hub2"].map(name);
        for (subject, trust, is_believed) in [
            ("spoke", DatacenterTrust::Trusted, true),
            ("spoke", DatacenterTrust::NotAdded, true),
            ("spoke", DatacenterTrust::Restricted, false),
            ("hub2", DatacenterTrust::Trusted, false),
            ("primary", DatacenterTrust::Trusted, false),
        ] {
            let mut reported = entry(subject, 1);
            assert_eq!(believed(&reported, trust, &via).drain.is_drained(), is_believed, "{subject} {trust}");
            assert_eq!(believed(&reported, trust, &[]), entry(subject, 0));
            reported.remove();
            assert_eq!(believed(&reported, trust, &via), entry(subject, 0));
        }
    }

    #[test]
    fn an_entry_without_a_cluster_id_claims_no_name() {
        let mut update = LinkUpdate { entries: vec![entry("hub", 0)], ..LinkUpdate::default() };
        assert!(update.claim_of(&name("hub")).is_some());
        update.entries[0].cluster = None;
        assert_eq!(update.claim_of(&name("hub")), None);
    }

    #[test]
    fn a_drain_that_was_lost_in_a_restore_is_superseded() {
        for (reported, expected) in [(7, 8), (101, 0), (u64::MAX, 0)] {
            assert_eq!(believed(&entry("own", reported), DatacenterTrust::Trusted, &[]), entry("own", expected));
        }
    }
}
