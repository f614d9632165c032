//! Resource usage of this process: memory, threads and open files.

use std::fmt::Write as _;
use std::fs;
use std::sync::OnceLock;
use std::time::{Duration, Instant, SystemTime};

use metrics::gauge;
use nix::sys::resource::{Resource, UsageWho, getrlimit, getrusage};
use nix::sys::time::TimeVal;

/// Resources used by the running process.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ProcessUsage {
    /// Memory in use (resident), in bytes.
    pub resident_bytes: u64,
    /// The anonymous part of resident memory, excluding mapped files, in bytes.
    pub allocated_bytes: u64,
    /// Address space, in bytes.
    pub virtual_bytes: u64,
    /// Threads.
    pub threads: u64,
    /// Open files and sockets.
    pub open_files: u64,
}

impl ProcessUsage {
    /// The current usage; zeros where the system does not report it.
    pub fn now() -> Self {
        let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
        let open_files = fs::read_dir("/proc/self/fd").map_or(0, |entries| entries.count() as u64);
        Self { open_files, ..Self::parse_status(&status) }
    }

    fn parse_status(status: &str) -> Self {
        let field = |name: &str| -> u64 {
            let line = status.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
            line.and_then(|text| text.split_whitespace().next()?.parse().ok()).unwrap_or(0)
        };
        Self {
            resident_bytes: field("VmRSS") * 1024,
            allocated_bytes: field("RssAnon") * 1024,
            virtual_bytes: field("VmSize") * 1024,
            threads: field("Threads"),
            open_files: 0,
        }
    }
}

/// Records the usage under the names that Consul's users graph. Alerts compare `sys_bytes` with the host's memory, so
/// it is the memory in use and not the address space.
pub(super) fn record_usage() {
    let usage = ProcessUsage::now();
    gauge!("runtime.alloc_bytes").set(usage.allocated_bytes as f64);
    gauge!("runtime.sys_bytes").set(usage.resident_bytes as f64);
    gauge!("runtime.num_threads").set(usage.threads as f64);
    gauge!("runtime.open_files").set(usage.open_files as f64);
    gauge!("runtime.uptime_seconds").set(process_start().0.elapsed().as_secs_f64());
}

/// Renders the standard Prometheus process metrics with their current values.
pub(super) fn render_process_metrics(text: &mut String) {
    let usage = ProcessUsage::now();
    let seconds = |time: TimeVal| time.tv_sec() as f64 + time.tv_usec() as f64 / 1e6;
    let processor_time = getrusage(UsageWho::RUSAGE_SELF).map(|it| seconds(it.user_time()) + seconds(it.system_time()));
    let limit = |resource| getrlimit(resource).map_or(f64::NAN, |(soft, _)| soft as f64);
    let started = process_start().1.duration_since(SystemTime::UNIX_EPOCH).unwrap_or(Duration::ZERO);
    let metrics = [
        ("process_cpu_seconds_total", "counter", processor_time.unwrap_or(f64::NAN)),
        ("process_max_fds", "gauge", limit(Resource::RLIMIT_NOFILE)),
        ("process_open_fds", "gauge", usage.open_files as f64),
        ("process_resident_memory_bytes", "gauge", usage.resident_bytes as f64),
        ("process_start_time_seconds", "gauge", started.as_secs_f64()),
        ("process_virtual_memory_bytes", "gauge", usage.virtual_bytes as f64),
        ("process_virtual_memory_max_bytes", "gauge", limit(Resource::RLIMIT_AS)),
    ];
    for (name, kind, value) in metrics {
        let _ = writeln!(text, "# HELP {name} {name}\n# TYPE {name} {kind}\n{name} {value}");
    }
}

/// Returns the monotonic and wall-clock time of the first call, which the agent makes at startup.
pub(super) fn process_start() -> (Instant, SystemTime) {
    static STARTED: OnceLock<(Instant, SystemTime)> = OnceLock::new();
    *STARTED.get_or_init(|| (Instant::now(), SystemTime::now()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_metrics_are_read_from_the_system() {
        let usage = ProcessUsage::parse_status("VmSize:\t  2048 kB\nVmRSS:\t 1024 kB\nRssAnon:\t 1 kB\nThreads:\t7\n");
        assert_eq!((usage.virtual_bytes, usage.resident_bytes, usage.threads), (2 << 20, 1 << 20, 7));
        assert_eq!(usage.allocated_bytes, 1024);
        assert!(ProcessUsage::now().resident_bytes > 0);
    }
}
