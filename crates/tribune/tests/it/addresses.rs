//! The spellings of keys and addresses that Consul accepts, against a running agent.

use std::process::Command;

use crate::daemon::{put, start};

#[tokio::test(flavor = "multi_thread")]
async fn watches_ignore_a_leading_slash() {
    let folder = tempfile::tempdir().unwrap();
    let daemon = start(folder.path(), "").await.unwrap();
    put(daemon.http_addresses[0], "/v1/kv/app/limit", "1").await;
    let address = format!("-http-addr=:{}", daemon.http_addresses[0].port());
    for subject in ["-type=key -key=/app/limit", "-type=keyprefix -prefix=/ap", "-type=keyprefix -prefix=/"] {
        let mut command = Command::new(env!("CARGO_BIN_EXE_tribune"));
        command.args(["watch", &address]).args(subject.split(' '));
        let output = tokio::task::block_in_place(|| command.output()).unwrap();
        assert!(String::from_utf8_lossy(&output.stdout).contains("\"app/limit\""), "{subject}: {output:?}");
    }
    daemon.stop(false).await;
}
