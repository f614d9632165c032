//! Result output: a human-readable table and a JSON report.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use comfy_table::{Cell, CellAlignment, Color, Table, presets::UTF8_FULL_CONDENSED};
use serde_json::{Value, json};

use crate::machine::MachineInfo;
use crate::record::{Better, Measure, Records};
use crate::server::Program;

/// The machine, binaries and settings of a run.
pub(crate) struct RunInfo {
    pub(crate) machine: MachineInfo,
    /// Tribune, and the peer if there is one.
    pub(crate) programs: Vec<Program>,
    pub(crate) rounds: usize,
    pub(crate) seconds: f64,
    /// Benchmarks that failed, with the reason.
    pub(crate) failures: Vec<String>,
}

/// Prints the settings of a run, its table of results, and its failures.
pub(crate) fn print(run: &RunInfo, table: &Table) {
    println!("{}", run.machine.line());
    for program in &run.programs {
        println!("{}: {}", program.label, program.version);
    }
    println!(
        "medians of up to {} interleaved rounds of {} s; durable, all servers and clients on the same machine\n",
        run.rounds, run.seconds
    );
    println!("{table}");
    for failure in &run.failures {
        println!("not measured: {failure}");
    }
}

/// Writes the raw values of every round.
pub(crate) fn write(path: &Path, run: &RunInfo, records: &Records) -> Result<()> {
    let programs: Vec<_> =
        run.programs.iter().map(|program| json!({"label": program.label, "version": program.version})).collect();
    let report = json!({
        "machine": run.machine, "programs": programs, "rounds": run.rounds, "seconds": run.seconds,
        "series": records, "not_measured": run.failures,
    });
    write_json(path, &report)
}

/// Writes a machine-readable report.
pub(crate) fn write_json(path: &Path, report: &Value) -> Result<()> {
    let text = serde_json::to_string_pretty(report)?;
    fs::write(path, text).with_context(|| format!("failed to write {}", path.display()))
}

/// Returns the medians, and ratios when there is a peer.
pub(crate) fn table(run: &RunInfo, records: &Records) -> Table {
    let mut table = Table::new();
    table.load_style(UTF8_FULL_CONDENSED);
    let mut header = vec!["benchmark".to_owned(), "unit".to_owned(), "instances".to_owned()];
    header.extend(run.programs.iter().map(|program| program.label.clone()));
    if let [ours, peer] = &run.programs[..] {
        header.push(format!("{} ÷ {}", ours.label, peer.label));
    }

    table.set_header(header);
    for (measure, instances) in records.rows() {
        let mut row = vec![Cell::new(measure.name), Cell::new(measure.unit), right(instances.to_string())];
        let medians: Vec<_> = run
            .programs
            .iter()
            .map(|program| records.find(measure, instances, &program.label).map(|series| series.median))
            .collect();
        row.extend(medians.iter().map(|median| right(median.map_or("–".to_owned(), number))));
        if let [Some(ours), Some(peer)] = medians[..] {
            row.push(ratio(measure, ours, peer));
        }
        table.add_row(row);
    }
    table
}

/// Returns a cell that is aligned to the right.
pub(crate) fn right(text: String) -> Cell {
    Cell::new(text).set_alignment(CellAlignment::Right)
}

fn ratio(measure: Measure, ours: f64, peer: f64) -> Cell {
    if peer == 0.0 {
        return right(if ours == 0.0 { "=".to_owned() } else { "–".to_owned() });
    }
    let ratio = ours / peer;
    let better = match measure.better {
        Better::Higher => ratio > 1.0,
        Better::Lower => ratio < 1.0,
    };
    let color = if better { Color::Green } else { Color::Red };
    right(if ratio >= 10.0 { format!("{ratio:.1}") } else { format!("{ratio:.2}") }).fg(color)
}

/// Formats a value with three or four digits; the measurements are no more precise than that.
pub(crate) fn number(value: f64) -> String {
    match value.abs() {
        0.0 => "0".to_owned(),
        size if size >= 100.0 => grouped(value.round() as i64),
        size if size >= 10.0 => format!("{value:.1}"),
        _ => format!("{value:.2}"),
    }
}

fn grouped(value: i64) -> String {
    let digits = value.abs().to_string();
    let mut text = String::new();
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    if value < 0 { format!("-{text}") } else { text }
}
