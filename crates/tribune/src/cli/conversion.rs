//! The table of what a conversion from or to Consul's format keeps and skips.

use tribune_api::conversion_report::{ConversionOutcome, ConversionReport, ConversionRow};

use super::output::{align_columns, replace_controls, row};
use crate::columns::wrap_text;

/// Width of the column of reasons, with which the table fits into 100 columns.
const REASON_COLUMNS: usize = 56;

/// Formats a report. `converted` is the word for the records that are kept.
pub(super) fn format_conversion(report: &ConversionReport, converted: &str) -> String {
    let mut rows = vec![row(["Type", "Count", "Result", "Reason"])];
    for line @ ConversionRow { kind, outcome, count, .. } in &report.rows {
        let result = match outcome {
            ConversionOutcome::Converted => converted,
            ConversionOutcome::Skipped => "skipped",
            ConversionOutcome::Rejected => "REJECTED",
        };
        let mut reason = wrap_text(&replace_controls(&line.explanation()), REASON_COLUMNS).into_iter();
        rows.push(row([&replace_controls(kind), &count.to_string(), result, &reason.next().unwrap_or_default()]));
        rows.extend(reason.map(|rest| row(["", "", "", &rest])));
    }
    align_columns(&rows)
}
