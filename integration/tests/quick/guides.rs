//! Checks of the shell blocks in `docs/` that run no guide. The suites `docs` and `consul` run the guides.

mod migration;
mod parser;
mod shortest_path;

use std::collections::BTreeSet;

use crate::fixtures::migration_guides::{LIVE, OFFLINE};
use crate::fixtures::{guides, page};

#[test]
fn an_assertion_cannot_change_the_cluster() {
    for (program, arguments) in [
        ("tribune", "takeover run"),
        ("consul", "kv put a b"),
        ("ssh", "web1 sudo systemctl restart tribune"),
        ("ssh", "web1 dig a; tribune leave"),
    ] {
        let mut shell = std::process::Command::new("bash");
        let output = shell
            .args(["-c", include_str!("../suites/docs/guides/read-only.sh"), program, arguments])
            .output()
            .unwrap();
        assert!(output.stderr.starts_with(b"not allowed"), "{program} {arguments}");
    }
}

#[test]
fn every_shell_block_is_run_or_has_a_skip_reason() {
    let steps = page::read_all();
    let written: BTreeSet<&str> = steps.iter().map(|step| step.guide.as_str()).collect();
    let run: BTreeSet<&str> = guides::ALL.concat().into_iter().chain([LIVE, OFFLINE]).collect();
    assert_eq!(written, run, "each guide of the manual needs a test, and a list in fixtures/guides.rs");
}
