//! Parser for scenario files.
//!
//! A step consists of a method and a path, then headers and a body, then `----` and the expected response. In a request
//! body, the line `@repeat 20000 [` expands to twenty thousand brackets and `@hex fffe` to those two bytes. Lines are
//! joined without a separator.

use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;

use super::entry_point::Condition;
use super::expect::Expected;
use super::{Scenario, Step, dns};
use crate::http::Request;

const METHODS: [&str; 9] = ["GET", "PUT", "POST", "DELETE", "HEAD", "OPTIONS", "PATCH", "BREW", dns::METHOD];
const EVENTUALLY: &str = "EVENTUALLY ";
const STEADILY: &str = "STEADILY ";
/// How many responses in a row must match for `STEADILY`.
const STEADY_MATCHES: usize = 10;

/// Parses one file.
pub(super) fn scenario(path: &Path, text: &str) -> Result<Scenario> {
    let lines: Vec<_> = text.lines().enumerate().map(|(number, line)| (number + 1, line)).collect();
    let starts: Vec<_> = (0..lines.len()).filter(|at| method(lines[*at].1).is_some()).collect();
    let first = *starts.first().context("no request in this file")?;
    ensure!(lines[0].1.starts_with("# "), "the first line must be a comment that describes the scenario");

    let mut scenario = Scenario {
        path: path.to_owned(),
        configuration: Value::Object(serde_json::Map::new()),
        skip_if: Vec::new(),
        steps: Vec::new(),
    };

    // Comments directly above the first request, with no blank line in between, belong to that step.
    let head = (0..first).rev().find(|at| lines[*at].1.is_empty()).unwrap_or(first);
    for (_, line) in &lines[..head] {
        if let Some(json) = line.strip_prefix("# config: ") {
            scenario.configuration = serde_json::from_str(json).context("config is not JSON")?;
        }
        scenario.skip_if.extend(skip_condition(line)?);
    }

    for (index, start) in starts.iter().enumerate() {
        let end = starts.get(index + 1).copied().unwrap_or(lines.len());
        let from = if index == 0 { head } else { starts[index - 1] };
        let marks = lines[from..*start].iter().rev().take_while(|(_, line)| line.starts_with('#'));
        let skip_if = marks.filter_map(|(_, line)| skip_condition(line).transpose()).collect::<Result<_>>()?;
        let number = lines[*start].0;
        let step = step(&lines[*start..end], skip_if).with_context(|| format!("line {number}"))?;
        scenario.steps.push(step);
    }
    Ok(scenario)
}

/// The condition of a `# tribune only:` or `# skip if` annotation, if the line is one.
fn skip_condition(line: &str) -> Result<Option<Condition>> {
    if line.starts_with("# tribune only: ") {
        return Ok(Some(Condition::Consul));
    }
    let Some(rest) = line.strip_prefix("# skip if ") else { return Ok(None) };
    let (word, _reason) = rest.split_once(": ").with_context(|| format!("`{line}` gives no reason"))?;
    Condition::parse(word).map(Some).with_context(|| format!("unknown condition `{word}`"))
}

fn method(line: &str) -> Option<(&str, &str)> {
    let line = line.strip_prefix(EVENTUALLY).or_else(|| line.strip_prefix(STEADILY)).unwrap_or(line);
    line.split_once(' ').filter(|(method, _)| METHODS.contains(method))
}

fn step(lines: &[(usize, &str)], skip_if: Vec<Condition>) -> Result<Step> {
    let (line, first) = lines[0];
    let (method, target) = method(first).context("not a request line")?;
    let cut = lines.iter().position(|(_, line)| *line == "----").context("a step without `----`")?;
    let mut request = Request::new(method, target);
    let mut in_headers = true;
    for (_, line) in &lines[1..cut] {
        in_headers &= header(line).is_some();
        match header(line) {
            Some((name, value)) if in_headers => request.headers.push((name.to_owned(), value.to_owned())),
            _ => request.body.extend(bytes(line)?),
        }
    }

    let rest: Vec<_> = lines[cut + 1..]
        .iter()
        .map(|(_, line)| *line)
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
        .collect();

    let is_steady = first.starts_with(STEADILY) || method == dns::METHOD;
    let matches_needed = is_steady.then_some(STEADY_MATCHES).or(first.starts_with(EVENTUALLY).then_some(1));
    Ok(Step { line, matches_needed, skip_if, request, expected: expected(&rest)? })
}

fn expected(lines: &[&str]) -> Result<Expected> {
    let status = lines.first().context("no status after `----`")?;
    let status = status.parse().ok().or_else(|| dns::parse_response_code(status)).context("not a status")?;
    let headers: Vec<_> = lines[1..]
        .iter()
        .map_while(|line| header(line))
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .collect();
    let body = lines[1 + headers.len()..].join("\n");
    Expected::new(status, headers, &body)
}

/// Parses `Name: value`, where the name consists of letters, digits and dashes. JSON never has that form.
fn header(line: &str) -> Option<(&str, &str)> {
    let (name, value) = line.split_once(':')?;
    let named = !name.is_empty() && name.chars().all(|character| character.is_ascii_alphanumeric() || character == '-');
    named.then_some((name, value.trim()))
}

fn bytes(line: &str) -> Result<Vec<u8>> {
    if let Some(repeated) = line.strip_prefix("@repeat ") {
        let (times, text) = repeated.split_once(' ').context("@repeat takes a number and a text")?;
        return Ok(text.repeat(times.parse()?).into_bytes());
    }
    if let Some(hex) = line.strip_prefix("@hex ") {
        if !hex.len().is_multiple_of(2) {
            bail!("@hex takes pairs of digits");
        }
        return (0..hex.len()).step_by(2).map(|at| Ok(u8::from_str_radix(&hex[at..at + 2], 16)?)).collect();
    }
    Ok(line.as_bytes().to_vec())
}
