//! The memory limit of the caches, measured in a process of its own.

use hickory_proto::rr::RecordType;

use crate::harness::{Server, config, question};

/// Memory limit for the caches of all workers, including allocator and socket overhead.
const GROWTH_BYTES_MAX: usize = 96 << 20;

/// Set in the process that has nothing but the following test, so that it can look at its memory.
const ALONE: &str = "TRIBUNE_DNS_TEST_ALONE";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; run .ci/suite load"]
async fn unique_names_keep_cache_memory_bounded() {
    if std::env::var_os(ALONE).is_none() {
        let mut child = std::process::Command::new(std::env::current_exe().unwrap());
        child
            .args(["--include-ignored", "--exact", "memory::unique_names_keep_cache_memory_bounded", "--nocapture"])
            .env(ALONE, "yes");
        let output = child.output().unwrap();
        let text = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success() && text.contains("1 passed"), "{output:?}");
        return;
    }
    let resident_bytes = || {
        let status = std::fs::read_to_string("/proc/self/status").unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap();
        line.trim().trim_end_matches(" kB").parse::<usize>().unwrap() << 10
    };
    let server = Server::start(config());
    let grown = server
        .client(move |client| {
            let name = format!("{}.service.consul.", "x".repeat(60));
            let mut packet = question(&name, RecordType::SRV).to_vec().unwrap();
            let mut buffer = [0; 4096];
            let before = resident_bytes();
            for number in 0..200_000_u32 {
                packet[20..28].copy_from_slice(format!("{number:08}").as_bytes());
                client.socket.send(&packet).unwrap();
                client.receive(&mut buffer).unwrap();
            }
            resident_bytes().saturating_sub(before)
        })
        .await;
    assert!(grown < GROWTH_BYTES_MAX, "grown by {grown} bytes");
    server.stop().await;
}
