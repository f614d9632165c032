//! Resource usage of this process: memory, threads and open files.

use std::fmt::Write as _;
use std::sync::OnceLock;
use std::time::{Duration, Instant, SystemTime};

use metrics::gauge;
use nix::sys::resource::{Resource, UsageWho, getrlimit, getrusage};
use nix::sys::time::TimeVal;
use tribune_os::ProcessUsage;

/// Records the usage under the names that Consul's users graph. Alerts compare `sys_bytes` with the host's memory, so
/// it is the memory in use and not the address space. What the system does not report is left out.
pub(super) fn record_usage() {
    let usage = ProcessUsage::now();
    if let Some(allocated_bytes) = usage.allocated_bytes {
        gauge!("runtime.alloc_bytes").set(allocated_bytes as f64);
    }
    if let Some(resident_bytes) = usage.resident_bytes {
        gauge!("runtime.sys_bytes").set(resident_bytes as f64);
    }
    if let Some(threads) = usage.threads {
        gauge!("runtime.num_threads").set(threads as f64);
    }
    if let Some(open_files) = usage.open_files {
        gauge!("runtime.open_files").set(open_files as f64);
    }
    gauge!("runtime.uptime_seconds").set(process_start().0.elapsed().as_secs_f64());
}

/// Renders the standard Prometheus process metrics with their current values.
pub(super) fn render_process_metrics(text: &mut String) {
    let usage = ProcessUsage::now();
    let seconds = |time: TimeVal| time.tv_sec() as f64 + time.tv_usec() as f64 / 1e6;
    let processor_time = getrusage(UsageWho::RUSAGE_SELF).map(|it| seconds(it.user_time()) + seconds(it.system_time()));
    let limit = |resource| getrlimit(resource).map_or(f64::NAN, |(soft, _)| soft as f64);
    let measured = |value: Option<u64>| value.map_or(f64::NAN, |value| value as f64);
    let started = process_start().1.duration_since(SystemTime::UNIX_EPOCH).unwrap_or(Duration::ZERO);
    let metrics = [
        ("process_cpu_seconds_total", "counter", processor_time.unwrap_or(f64::NAN)),
        ("process_max_fds", "gauge", limit(Resource::RLIMIT_NOFILE)),
        ("process_open_fds", "gauge", measured(usage.open_files)),
        ("process_resident_memory_bytes", "gauge", measured(usage.resident_bytes)),
        ("process_start_time_seconds", "gauge", started.as_secs_f64()),
        ("process_virtual_memory_bytes", "gauge", measured(usage.virtual_bytes)),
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
