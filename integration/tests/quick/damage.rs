//! A server rejects a data directory of another format.

use std::fs;

use serde_json::json;
use tribune_integration::{Program, TestCluster, skip};

use crate::fixtures::damage::read_files;

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn data_directory_of_older_format_is_rejected_and_left_untouched() {
    if Program::under_test() != Program::Tribune {
        return skip("another program has other files");
    }
    let mut cluster = TestCluster::start(1, 1).unwrap();

    for agent in [1, 0] {
        let node = cluster.node_mut(agent);
        node.kill().unwrap();
        let directory = node.data_dir();
        fs::write(directory.join("tribune.json"), r#"{"format":1,"datacenter":"dc1"}"#).unwrap();

        // A start would create or replace each of these files.
        fs::remove_file(directory.join("lock")).unwrap();
        fs::write(directory.join("pid"), "1").unwrap();
        node.configure(&json!({"pid_file": directory.join("pid"), "log_file": directory.join("agent.log")})).unwrap();
        let before = read_files(&directory);

        let (status, output) = node.start_refused().unwrap();
        assert_eq!(status.code(), Some(78), "{output}");
        assert!(output.contains("has format 1") && output.contains("use an empty data_dir"), "{output}");
        assert!(read_files(&directory) == before, "the directory of agent {agent} was modified");
    }
}
