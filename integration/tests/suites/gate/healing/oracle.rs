//! The rules that every answer must meet, and their exceptions. Errors are not judged here: they fail a deadline.
//!
//! Each instance is compared only with itself, because a list rightly loses its newest one when that host fails.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::time::Instant;

use super::moves::MoveReasons;
use super::readers::{Answer, Reader, Reply};
use super::workload::{LOCAL_DB, LOCAL_READERS};

/// One version of an instance of `app`. Its address is `10.INSTANCE.0.0` plus the generation.
#[derive(Clone, Copy)]
pub(super) struct Deployment {
    pub(super) instance: u8,
    pub(super) generation: u16,
}

/// What was deployed, what each reader has seen, and which exceptions apply now.
#[derive(Default)]
pub(super) struct Oracle {
    /// The last generation of any instance.
    pub(super) generation: u16,
    /// The generations of each instance that its agent has acknowledged.
    pub(super) acknowledged: BTreeMap<u8, BTreeSet<u16>>,
    /// The instances whose hosts have had no fault since all answers were last right.
    pub(super) undisturbed: BTreeSet<u8>,
    /// Whether a server may have a provisional catalog.
    pub(super) may_be_provisional: bool,
    /// Whether a backup was restored, and some host may not have registered again.
    pub(super) is_restoring: bool,
    /// Whether a backup was restored since the copies of shared keys last followed their sources.
    pub(super) may_have_diverged: bool,
    /// What explains a move to the standby.
    pub(super) moves: MoveReasons,
    /// The only address that a failover in dc1 may return for now.
    pub(super) pinned_failover: Option<Ipv4Addr>,
    /// The running readers. A history ends when the reader's agent stops.
    pub(super) histories: BTreeMap<Reader, ReaderHistory>,
    /// The first wrong answer of each reader.
    pub(super) violations: BTreeMap<Reader, String>,
}

/// What one reader has seen.
#[derive(Default)]
pub(super) struct ReaderHistory {
    pub(super) last: Option<Reply>,
    /// The last generation of each instance, with the reply that had it.
    seen: BTreeMap<u8, (u16, Reply)>,
}

impl Deployment {
    pub(super) fn at(address: Ipv4Addr) -> Self {
        let [_, instance, high, low] = address.octets();
        Self { instance, generation: u16::from_be_bytes([high, low]) }
    }

    pub(super) fn address(self) -> Ipv4Addr {
        let [high, low] = self.generation.to_be_bytes();
        Ipv4Addr::new(10, self.instance, high, low)
    }

    /// Returns whether the reply has this instance, in this generation or a later one.
    pub(super) fn is_reached_by(self, reply: &Reply) -> bool {
        let mut found = reply.addresses().iter().copied().map(Self::at);
        found.any(|found| found.instance == self.instance && found.generation >= self.generation)
    }
}

impl Oracle {
    /// Judges a reply, and adds it to the reader's history.
    pub(super) fn record(&mut self, reader: Reader, reply: Reply) {
        // A busy machine also has elections that no event has caused.
        self.may_be_provisional |= reply.is_provisional();
        if let Ok(answer) = &reply.answer
            && let Some((fault, before)) = self.find_fault(reader, answer, reply.received)
        {
            let before = before.map_or("nothing".to_owned(), ToString::to_string);
            let violation = format!("{reader} {fault}\n    before: {before}\n    then:   {reply}");
            self.violations.entry(reader).or_insert(violation);
        }

        let history = self.histories.entry(reader).or_default();
        for found in reply.addresses().iter().copied().map(Deployment::at) {
            history.seen.insert(found.instance, (found.generation, reply.clone()));
        }
        history.last = Some(reply);
    }

    /// Returns what is wrong with an answer, and the earlier reply to compare it with.
    fn find_fault(&self, reader: Reader, answer: &Answer, received: Instant) -> Option<(String, Option<&Reply>)> {
        // A backup has older instances, and the restored servers drop those whose hosts take long to find them.
        if self.is_restoring {
            return None;
        }
        let history = self.histories.get(&reader)?;
        if answer.addresses.is_empty() && !self.may_be_empty(reader, answer) {
            return Some(("got no instance, although one was always healthy".to_owned(), history.last.as_ref()));
        }
        if reader.fails_over() {
            return self.find_wrong_move(reader, answer, received).map(|fault| (fault, history.last.as_ref()));
        }

        for found in answer.addresses.iter().copied().map(Deployment::at) {
            let Some((generation, before)) = history.seen.get(&found.instance) else { continue };
            let seen = Deployment { generation: *generation, ..found };
            if found.generation < self.durable_generation(seen) && !self.may_go_back(reader, before, answer) {
                return Some((format!("went back from {} to {}", seen.address(), found.address()), Some(before)));
            }
        }
        None
    }

    fn find_wrong_move(&self, reader: Reader, answer: &Answer, received: Instant) -> Option<String> {
        if let Some(pinned) = self.pinned_failover
            && reader.host == LOCAL_READERS
            && answer.addresses != [pinned]
        {
            return Some(format!("flapped away from {pinned}"));
        }
        if !reader.is_led_to(LOCAL_DB, &answer.addresses) && !self.moves.explain(reader, received) {
            return Some("left the primary, although nothing has failed".to_owned());
        }
        None
    }

    fn may_be_empty(&self, reader: Reader, answer: &Answer) -> bool {
        // The instance of `db` in dc2 never fails.
        if reader.fails_over() { answer.is_incomplete } else { self.undisturbed.is_empty() }
    }

    /// Returns the oldest generation that may follow a deployment. An agent that is killed during a registration may
    /// have told the servers but not its disk, and then undoes it.
    fn durable_generation(&self, seen: Deployment) -> u16 {
        let Some(acknowledged) = self.acknowledged.get(&seen.instance) else { return 0 };
        acknowledged.range(..=seen.generation).next_back().copied().unwrap_or(0)
    }

    /// Returns whether a provisional catalog explains older data, as the manual allows in
    /// `docs/guarantees/outages-and-partitions.md`.
    fn may_go_back(&self, reader: Reader, before: &Reply, answer: &Answer) -> bool {
        if !reader.accepts_stale() {
            return false;
        }
        if reader.sees_provisional_mark() {
            return before.is_provisional() || answer.is_provisional;
        }
        self.may_be_provisional
    }
}
