//! Information about the machine, needed to interpret the results.

use std::fs;
use std::thread::available_parallelism;

use nix::sys::resource::{Resource, getrlimit};
use serde::Serialize;

/// The machine that ran the benchmarks.
#[derive(Debug, Serialize)]
pub(crate) struct MachineInfo {
    processor: String,
    cores: usize,
    memory_mib: u64,
    kernel: String,
    /// Open file limit of each server.
    open_files: u64,
    /// Shows whether other work was running, which would worsen the results.
    load_average_before: String,
}

impl MachineInfo {
    pub(crate) fn detect() -> Self {
        let cpu = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
        let memory = fs::read_to_string("/proc/meminfo").unwrap_or_default();
        let kernel = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
        let load = fs::read_to_string("/proc/loadavg").unwrap_or_default();
        Self {
            processor: after(&cpu, "model name").unwrap_or_else(|| "unknown".to_owned()),
            cores: available_parallelism().map_or(1, usize::from),
            memory_mib: after(&memory, "MemTotal").and_then(|text| kib(&text)).unwrap_or(0) / 1024,
            kernel: kernel.trim().to_owned(),
            open_files: getrlimit(Resource::RLIMIT_NOFILE).map_or(0, |(soft, _)| soft),
            load_average_before: load.trim().to_owned(),
        }
    }

    pub(crate) fn line(&self) -> String {
        let Self { processor, cores, memory_mib, kernel, open_files, load_average_before } = self;
        format!(
            "{cores} × {processor}, {memory_mib} MiB, {open_files} open files, Linux {kernel}, initial load average \
             {load_average_before}"
        )
    }
}

fn after(text: &str, label: &str) -> Option<String> {
    let line = text.lines().find(|line| line.starts_with(label))?;
    Some(line.split_once(':')?.1.trim().to_owned())
}

fn kib(text: &str) -> Option<u64> {
    text.split(' ').next()?.parse().ok()
}
