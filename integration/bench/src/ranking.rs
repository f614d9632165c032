//! The table of ratios to the best peer, worst first.

use comfy_table::{Cell, Color, Table, presets::UTF8_FULL_CONDENSED};

use crate::record::{Better, Measure, Records};
use crate::report::{number, right};

/// The labels of the servers that only repeat Tribune's answers. They show the limit of the machine, and are no peers.
pub(crate) const KNOT: &str = "Knot";
pub(crate) const NGINX: &str = "nginx";

/// One measure, and how many times as good as the others Tribune is in it.
struct RankedRow {
    measure: Measure,
    instances: usize,
    standing: Standing,
    of_limit: Option<f64>,
}

/// Tribune's result against the best peer. The variants are in the order of the table.
#[derive(Debug, Clone, Copy, PartialEq, PartialOrd)]
enum Standing {
    NotMeasured,
    Ratio(f64),
    WithoutPeer,
}

/// Returns the medians of all products, and the ratios of the one with the label `ours`. Above 1 is always better.
pub(crate) fn table(records: &Records, ours: &str) -> Table {
    let mut labels = vec![ours];
    for series in &records.series {
        if !labels.contains(&series.server.as_str()) {
            labels.push(&series.server);
        }
    }
    labels.sort_by_key(|label| is_limit(label));
    let has_limits = labels.iter().any(|label| is_limit(label));

    let mut table = Table::new();
    table.load_style(UTF8_FULL_CONDENSED);
    let mut header = vec!["× best peer", "path", "unit"];
    header.extend(&labels);
    if has_limits {
        header.push("× limit");
    }
    table.set_header(header);

    for row in rank(records, ours) {
        let Measure { name, unit, .. } = row.measure;
        let name = if row.instances == 0 { name.to_owned() } else { format!("{name}, at {}", row.instances) };
        let mut cells = vec![row.standing.cell(), Cell::new(name), Cell::new(unit)];
        for label in &labels {
            let series = records.find(row.measure, row.instances, label);
            cells.push(right(series.map(|series| number(series.median)).unwrap_or_default()));
        }
        if has_limits {
            cells.push(right(row.of_limit.map(number).unwrap_or_default()));
        }
        table.add_row(cells);
    }
    table
}

impl Standing {
    fn cell(self) -> Cell {
        match self {
            Self::NotMeasured => right("failed".to_owned()).fg(Color::Red),
            Self::Ratio(ratio) => {
                let text = if ratio.is_finite() { number(ratio) } else { "∞".to_owned() };
                right(text).fg(if ratio < 1.0 { Color::Red } else { Color::Green })
            }
            Self::WithoutPeer => right("–".to_owned()),
        }
    }
}

fn rank(records: &Records, ours: &str) -> Vec<RankedRow> {
    let mut rows = Vec::new();
    for (measure, instances) in records.rows() {
        let mut row = RankedRow { measure, instances, standing: Standing::NotMeasured, of_limit: None };
        if let Some(own) = records.find(measure, instances, ours) {
            row.standing = Standing::WithoutPeer;
            let same = records.series.iter().filter(|it| it.measure == measure && it.instances == instances);
            for other in same.filter(|it| it.server != ours) {
                let ratio = advantage(measure.better, own.median, other.median);
                if is_limit(&other.server) {
                    row.of_limit = Some(ratio);
                } else if Standing::Ratio(ratio) < row.standing {
                    row.standing = Standing::Ratio(ratio);
                }
            }
        }
        rows.push(row);
    }
    rows.sort_by(|one, other| one.standing.partial_cmp(&other.standing).unwrap_or(std::cmp::Ordering::Equal));
    rows
}

/// Returns how many times as good as `theirs` the value `ours` is.
fn advantage(better: Better, ours: f64, theirs: f64) -> f64 {
    // Both may be zero.
    if ours == theirs {
        return 1.0;
    }
    match better {
        Better::Higher => ours / theirs,
        Better::Lower => theirs / ours,
    }
}

fn is_limit(label: &str) -> bool {
    [KNOT, NGINX].contains(&label)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_are_ranked_against_the_best_peer_and_not_against_a_limit() {
        let mut records = Records::default();
        let mut add = |measure, values: &[(&str, f64)]| {
            values.iter().for_each(|(label, value)| records.add(measure, 0, label, *value));
        };
        add(Measure::higher("alone", ""), &[("ours", 1.0), (KNOT, 4.0)]);
        add(Measure::higher("rate", ""), &[("ours", 12.0), ("consul", 2.0), ("etcd", 4.0), (NGINX, 24.0)]);
        add(Measure::lower("time", ""), &[("etcd", 1.0), ("consul", 8.0), ("ours", 2.0)]);
        add(Measure::lower("zero", ""), &[("ours", 0.0), ("etcd", 0.0)]);
        add(Measure::lower("failed", ""), &[("consul", 1.0)]);

        let rows: Vec<_> =
            rank(&records, "ours").iter().map(|it| (it.measure.name, it.standing, it.of_limit)).collect();
        let expected = [
            ("failed", Standing::NotMeasured, None),
            ("time", Standing::Ratio(0.5), None),
            ("zero", Standing::Ratio(1.0), None),
            ("rate", Standing::Ratio(3.0), Some(0.5)),
            ("alone", Standing::WithoutPeer, Some(0.25)),
        ];
        assert_eq!(rows, expected);
    }
}
