//! Reading, running and rewriting transcripts.

use std::fs;
use std::path::Path;

use tribune_core::{HealthStatus, State};

/// The `expect` message for a step that cannot be parsed.
pub(crate) const WELL_FORMED: &str = "a well-formed transcript";

/// An interpreter of transcript steps.
pub(crate) trait Script {
    fn step(&mut self, words: &str) -> String;
}

/// Runs every file of `testdata/<directory>` with a fresh script and compares the output.
pub(crate) fn run<S: Script>(directory: &str, fresh: impl Fn() -> S) {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata").join(directory);
    let mut files: Vec<_> =
        fs::read_dir(&directory).expect(WELL_FORMED).map(|entry| entry.expect(WELL_FORMED).path()).collect();
    files.sort();
    assert!(!files.is_empty(), "no transcripts in {}", directory.display());

    let mut differing = Vec::new();
    for file in files {
        let expected = fs::read_to_string(&file).expect(WELL_FORMED);
        let actual = replay(&expected, &mut fresh());
        if actual == expected {
            continue;
        }
        if std::env::var_os("UPDATE").is_some() {
            fs::write(&file, &actual).expect(WELL_FORMED);
        } else {
            differing.push(format!("{}:\n{}", file.display(), first_difference(&expected, &actual)));
        }
    }
    assert!(differing.is_empty(), "transcripts differ; UPDATE=1 accepts\n{}", differing.join("\n"));
}

/// Returns the transcript with its results replaced by the script's output. Preserves comments and blank lines.
fn replay(text: &str, script: &mut impl Script) -> String {
    let mut out = String::new();
    for line in text.lines() {
        if let Some(words) = line.strip_prefix("> ") {
            let result = script.step(words);
            out.push_str(line);
            out.push('\n');
            for result in result.lines() {
                out.push_str(&format!("  {result}\n"));
            }
        } else if line.starts_with('#') || line.is_empty() {
            out.push_str(line);
            out.push('\n');
        }
    }
    out
}

fn first_difference(expected: &str, actual: &str) -> String {
    let pair = expected.lines().zip(actual.lines()).enumerate().find(|(_, (a, b))| a != b);
    match pair {
        Some((at, (a, b))) => format!("line {}:\n  expected {a}\n  actual   {b}", at + 1),
        None => format!("expected {} lines, got {}", expected.lines().count(), actual.lines().count()),
    }
}

/// The value of `key=value` among these words.
pub(crate) fn word<'a>(words: &'a str, key: &str) -> Option<&'a str> {
    words.split(' ').find_map(|word| word.strip_prefix(key)?.strip_prefix('='))
}

pub(crate) fn status(word: &str) -> HealthStatus {
    match word {
        "passing" => HealthStatus::Passing,
        "warning" => HealthStatus::Warning,
        "critical" => HealthStatus::Critical,
        other => panic!("no such status: {other}"),
    }
}

/// Round-trips the state through its records and reports whether it is unchanged.
pub(crate) fn restore(state: &mut State) -> String {
    let restored = State::from_records(state.records()).expect(WELL_FORMED);
    let same = restored == *state;
    *state = restored;
    format!("same: {same}")
}
