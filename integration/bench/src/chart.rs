//! A bar chart of one measure at increasing sizes: two bars per size, with Tribune's on top.

use std::fmt::Write;
use std::fs;
use std::path::Path;

use anyhow::{Context, Result};

use crate::record::{Measure, Records};
use crate::report::{RunInfo, number};

const WIDTH: usize = 720;
/// Left edge of the bars, after the size labels, and the width of the longest bar.
const BARS_LEFT: usize = 150;
const BARS_WIDTH: usize = 470;
const BAR_HEIGHT: usize = 16;
const SIZE_HEIGHT: usize = 52;
const HEAD_HEIGHT: usize = 64;

/// Tribune's colors, legible on both white and black.
const STYLE: &str = "text{font:13px system-ui,sans-serif;fill:#444}.title{font-size:16px;font-weight:600}\
                     .ours{fill:#0f8a6d}.peer{fill:#9aa3ad}@media(prefers-color-scheme:dark){text{fill:#ccc}}";

/// Writes the chart of a measure as SVG.
pub(crate) fn write(path: &Path, run: &RunInfo, records: &Records, measure: Measure, title: &str) -> Result<()> {
    let sizes: Vec<usize> = records.rows().into_iter().filter(|row| row.0 == measure).map(|row| row.1).collect();
    let median = |size, label: &str| records.find(measure, size, label).map(|series| series.median);
    let all = sizes.iter().flat_map(|size| run.programs.iter().filter_map(|it| median(*size, &it.label)));
    let longest = all.fold(f64::MIN_POSITIVE, f64::max);
    let height = HEAD_HEIGHT + sizes.len() * SIZE_HEIGHT;
    let mut svg = format!(
        r#"<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" role="img"><style>{STYLE}</style>"#
    );
    write!(svg, r#"<text class="title" x="0" y="20">{title}</text>"#)?;
    for (position, program) in run.programs.iter().enumerate() {
        let x = BARS_LEFT + position * 150;
        let class = class_of(position);
        write!(svg, r#"<rect class="{class}" x="{x}" y="36" width="12" height="12" rx="2"/>"#)?;
        let name = program.version.split(" (").next().unwrap_or_default();
        write!(svg, r#"<text x="{}" y="47">{name}</text>"#, x + 18)?;
    }

    for (row, size) in sizes.iter().enumerate() {
        let top = HEAD_HEIGHT + row * SIZE_HEIGHT;
        write!(svg, r#"<text x="0" y="{}">{} instances</text>"#, top + 20, number(*size as f64))?;
        for (position, program) in run.programs.iter().enumerate() {
            let y = top + position * (BAR_HEIGHT + 2);
            let Some(value) = median(*size, &program.label) else {
                write!(svg, r#"<text x="{BARS_LEFT}" y="{}">not measured</text>"#, y + 13)?;
                continue;
            };
            let width = (value / longest * BARS_WIDTH as f64).max(2.0);
            let class = class_of(position);
            write!(
                svg,
                r#"<rect class="{class}" x="{BARS_LEFT}" y="{y}" width="{width:.0}" height="{BAR_HEIGHT}" rx="2"/>"#
            )?;
            write!(svg, r#"<text x="{:.0}" y="{}">{}</text>"#, BARS_LEFT as f64 + width + 6.0, y + 13, number(value))?;
        }
    }
    svg.push_str("</svg>\n");
    fs::write(path, svg).with_context(|| format!("failed to write {}", path.display()))
}

fn class_of(position: usize) -> &'static str {
    if position == 0 { "ours" } else { "peer" }
}
