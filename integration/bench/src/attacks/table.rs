//! The table of attack results, which marks every exceeded limit.

use comfy_table::{Cell, CellAlignment, Color, ContentArrangement, Table, presets::UTF8_FULL_CONDENSED};

use super::AttackRow;
use super::outcome::{Change, MEDIAN_MAX, MEMORY_MAX, Outcome, P99_RATIO_MAX};
use crate::report::number;

const HEADER: [&str; 10] = [
    "attack",
    "server",
    "tries",
    "HTTP median\nms",
    "HTTP p99\nms",
    "DNS p99\nms",
    "others\nfailed",
    "memory\nMiB",
    "elections",
    "recovered",
];

/// Prints the impact of each attack on other clients.
pub(crate) fn print(rows: &[AttackRow]) {
    let mut table = Table::new();
    // On a narrow terminal, wrap within cells instead of breaking rows at arbitrary points.
    table.load_style(UTF8_FULL_CONDENSED).set_content_arrangement(ContentArrangement::Dynamic);
    table.set_header(HEADER);
    let mut last = "";
    for row in rows {
        let about = if row.attack.name == last { String::new() } else { row.attack.about.to_owned() };
        last = row.attack.name;
        let mut cells = vec![Cell::new(about), Cell::new(&row.server)];
        match &row.outcome {
            Ok(outcome) => cells.extend(columns(outcome)),
            Err(_) => cells.push(Cell::new("–").set_alignment(CellAlignment::Right)),
        }
        table.add_row(cells);
    }

    println!("{table}");
    println!(
        "✗ marks harm to other clients: p99 above {P99_RATIO_MAX} × baseline, median above {} ms, a failure, {} MiB \
         of memory growth, or an election",
        MEDIAN_MAX.as_millis(),
        MEMORY_MAX >> 20
    );
    rows.iter().filter_map(footnote).for_each(|footnote| println!("{footnote}"));
}

/// Returns a footnote for anything that the row's numbers do not show.
fn footnote(row: &AttackRow) -> Option<String> {
    let which = format!("{} on {}", row.attack.name, row.server);
    match &row.outcome {
        Err(error) => Some(format!("not measured: {which}: {error:#}")),
        Ok(outcome) if outcome.undisturbed.failures() > 0 => {
            let failed = outcome.undisturbed.failures();
            let tries = outcome.undisturbed.tries();
            Some(format!("{which}: {failed} of {tries} requests already failed before the attack"))
        }
        Ok(_) => None,
    }
}

fn columns(outcome: &Outcome) -> [Cell; 8] {
    let median = outcome.http(0.5);
    let ratio = |change: Change| {
        let text = format!("{} ({}×)", arrow(change), number(change.ratio()));
        marked(text, change.ratio() <= P99_RATIO_MAX)
    };
    let failures = outcome.attacked.failures();
    let memory = match outcome.memory {
        Some(memory) => marked(format!("+{}", memory >> 20), memory <= MEMORY_MAX),
        None => marked("exited".to_owned(), false),
    };
    [
        marked(outcome.tries.to_string(), true),
        marked(arrow(median), median.is_short()),
        ratio(outcome.http(0.99)),
        ratio(outcome.dns(0.99)),
        marked(format!("{failures} of {}", outcome.attacked.tries()), failures == 0),
        memory,
        marked(outcome.elections.to_string(), outcome.elections == 0),
        marked(if outcome.serves { "yes" } else { "no" }.to_owned(), outcome.serves),
    ]
}

fn arrow(change: Change) -> String {
    format!("{} → {}", number(change.before), number(change.during))
}

/// Formats a cell, padding it if there is no mark so that the numbers line up.
fn marked(text: String, good: bool) -> Cell {
    let cell = Cell::new(format!("{text} {}", if good { ' ' } else { '✗' }));
    let cell = cell.set_alignment(CellAlignment::Right);
    if good { cell } else { cell.fg(Color::Red) }
}
