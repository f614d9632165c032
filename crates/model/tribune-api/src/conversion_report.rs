//! The account of a conversion from or to Consul's snapshot format: what was converted, what was skipped, and why.

use serde::{Deserialize, Serialize};

/// Maximum number of records that a row names.
const EXAMPLES_MAX: usize = 10;

/// The same for what depends on a peering, because the operator has to set up each of these again.
const PEERING_EXAMPLES_MAX: usize = 500;

/// Maximum length of an example, in characters.
const EXAMPLE_CHARS_MAX: usize = 200;

/// The kind of the catalog records of Consul's servers. Skipping them loses no data: servers register themselves.
pub const CONSUL_SERVERS: &str = "Consul servers";
/// The kind of the lock delays. Skipping them loses no data: they last for seconds.
pub const LOCK_DELAYS: &str = "Lock delays";
/// The kind of what `init`, `join` and `invite` create. Skipping it loses no data: only Tribune can use it.
pub const OWN_CREDENTIALS: &str = "Tribune's credentials";
/// The kind of the checks that a leader runs. Skipping them loses nothing unless it has `external_checks.networks`.
pub const EXTERNAL_CHECKS: &str = "Probes of external services";
/// The kind of the cluster peerings.
pub const PEERINGS: &str = "Peerings";

/// The reason for skipping the records of a service mesh.
pub const NO_MESH: &str = "Tribune has no service mesh";
/// The reason for skipping peerings and what depends on them.
pub const NO_PEERING: &str = "Tribune has no cluster peering";
/// The reason for skipping records that have no effect, which is not a loss.
pub const UNUSED: &str = "no proxy or peer uses them";

/// Record counts by kind and outcome.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ConversionReport {
    /// The rows, with converted records first.
    pub rows: Vec<ConversionRow>,
}

/// The records of one kind that had the same outcome for the same reason.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ConversionRow {
    /// The kind of record, in the plural.
    pub kind: String,
    /// What happened to the records.
    pub outcome: ConversionOutcome,
    /// The number of records.
    pub count: u64,
    /// Why they were skipped, or a caveat. Usually empty for converted records.
    pub reason: String,
    /// The names of the first ones, if there is a reason. They contain no secrets.
    pub examples: Vec<String>,
}

/// What happened to a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum ConversionOutcome {
    /// It is part of the result.
    Converted,
    /// The target has no use for it.
    Skipped,
    /// The target should have it but does not accept it, so a restore must be forced.
    Rejected,
}

impl ConversionReport {
    /// Returns the rows that make a restore require `force`.
    pub fn rejected(&self) -> impl Iterator<Item = &ConversionRow> {
        self.rows.iter().filter(|row| row.outcome == ConversionOutcome::Rejected)
    }

    /// Returns the rows of data that the target does not get, whether skipped or rejected.
    pub fn losses(&self) -> impl Iterator<Item = &ConversionRow> {
        let missing = self.rows.iter().filter(|row| row.outcome != ConversionOutcome::Converted);
        let harmless = [CONSUL_SERVERS, LOCK_DELAYS, OWN_CREDENTIALS];
        missing.filter(move |row| row.reason != UNUSED && !harmless.contains(&row.kind.as_str()))
    }

    /// Returns whether the source has cluster peerings.
    pub fn has_peerings(&self) -> bool {
        self.rows.iter().any(|row| row.kind == PEERINGS)
    }

    /// Counts converted records.
    pub fn count(&mut self, kind: &str, count: usize) {
        if count > 0 {
            self.row(kind, ConversionOutcome::Converted, "").count += count as u64;
        }
    }

    /// Counts one record, and names it unless `example` is empty. `kind` and `reason` must be constants, so that the
    /// number of rows is bounded.
    pub fn note(&mut self, kind: &'static str, outcome: ConversionOutcome, reason: &'static str, example: &str) {
        let row = self.row(kind, outcome, reason);
        row.count += 1;
        let examples_max = if reason == NO_PEERING { PEERING_EXAMPLES_MAX } else { EXAMPLES_MAX };
        if !example.is_empty() && row.examples.len() < examples_max {
            row.examples.push(example.chars().take(EXAMPLE_CHARS_MAX).collect());
        }
    }

    fn row(&mut self, kind: &str, outcome: ConversionOutcome, reason: &str) -> &mut ConversionRow {
        let found = self.rows.iter().position(|row| row.kind == kind && row.outcome == outcome && row.reason == reason);
        let at = found.unwrap_or_else(|| {
            let at =
                self.rows.partition_point(|row| (row.outcome, !row.reason.is_empty()) <= (outcome, !reason.is_empty()));
            let kind = kind.to_owned();
            let reason = reason.to_owned();
            self.rows.insert(at, ConversionRow { kind, outcome, count: 0, reason, examples: Vec::new() });
            at
        });
        &mut self.rows[at]
    }
}

impl ConversionRow {
    /// Returns the reason with the examples, as one line.
    pub fn explanation(&self) -> String {
        let more = if self.count > self.examples.len() as u64 { ", …" } else { "" };
        if self.examples.is_empty() {
            self.reason.clone()
        } else {
            format!("{}: {}{more}", self.reason, self.examples.join(", "))
        }
    }
}
