//! The configuration of the binary's memory allocator. The soak test measures its effect.

use std::fs;

use tribune_integration::{TestCluster, eventually};

use crate::LIMIT;

/// Without this thread, an agent can keep the memory of a burst of large responses indefinitely.
#[test]
fn an_agent_has_a_thread_that_returns_freed_memory() {
    let cluster = TestCluster::start(1, 0).unwrap();
    eventually("jemalloc runs a background thread", LIMIT, || {
        for task in fs::read_dir(format!("/proc/{}/task", cluster.node(0).pid()))? {
            // The thread may have exited by now.
            let name = fs::read_to_string(task?.path().join("comm")).unwrap_or_default();
            if name.trim() == "jemalloc_bg_thd" {
                return Ok(true);
            }
        }
        Ok(false)
    })
    .unwrap();
}
