//! Checks of the shell blocks in `docs/` that run no guide. The suites `docs` and `consul` run the guides.

mod migration;
mod parser;
mod shortest_path;

use crate::fixtures::guides::{
    ALERTS, APPLICATIONS, ENROLLMENT, EXTERNAL_PKI, EXTERNAL_SERVICES, HTTP_API, KEY_REPLICATION, PRIMARY_LOSS,
    PRODUCTION, README, SERVER_LOSS, TOUR, TUTORIAL, UPGRADE,
};
use crate::fixtures::page;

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
    let guides =
        [README, TOUR, TUTORIAL, HTTP_API, PRODUCTION, SERVER_LOSS, ENROLLMENT, PRIMARY_LOSS, EXTERNAL_PKI, UPGRADE];
    for page in guides.concat().iter().chain(APPLICATIONS).chain(EXTERNAL_SERVICES).chain(KEY_REPLICATION).chain(ALERTS)
    {
        assert!(!page::read(page).is_empty(), "{page} has no steps");
    }
}
