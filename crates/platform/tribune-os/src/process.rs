//! This process: its resource usage, limits, priority and inherited signal settings.

use std::process::{self, Command, Stdio};
use std::{fs, io};

use nix::sys::resource::{RLIM_INFINITY, Resource, getrlimit, setrlimit};
use nix::sys::signal::Signal;
use sysinfo::{Pid, Process, ProcessRefreshKind, ProcessesToUpdate, System};

use crate::IS_LINUX;
use crate::host::{HostMemory, table_bytes, table_field, unreported};

/// The `nice` value of background threads, so that other work takes precedence.
const BACKGROUND_NICENESS: i32 = 10;

/// The highest open file limit that every version of macOS accepts (`OPEN_MAX`).
const PORTABLE_OPEN_FILES_MAX: u64 = 10_240;

/// Exits with 0 if the signal named `$1` is ignored, and else with 7. A shell cannot trap a signal that was ignored
/// when it started.
const SIGNAL_PROBE_SCRIPT: &str = r#"trap 'exit 7' "$1"; kill -s "$1" $$ && exit 0"#;

/// Resources used by this process. A value is `None` if the system does not report it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProcessUsage {
    /// Memory in use (resident), in bytes.
    pub resident_bytes: Option<u64>,
    /// The anonymous part of resident memory, excluding mapped files, in bytes. Only Linux reports it.
    pub allocated_bytes: Option<u64>,
    /// Address space, in bytes.
    pub virtual_bytes: Option<u64>,
    /// Threads. Only Linux reports them.
    pub threads: Option<u64>,
    /// Open files and sockets.
    pub open_files: Option<u64>,
}

impl ProcessUsage {
    /// Returns the current usage.
    pub fn now() -> Self {
        if IS_LINUX { Self::read_on_linux() } else { Self::read_portably() }
    }

    fn read_on_linux() -> Self {
        // An empty table has no fields, so all of them are then unknown.
        let status = read_status("self").unwrap_or_default();
        Self {
            resident_bytes: table_bytes(&status, "VmRSS"),
            allocated_bytes: table_bytes(&status, "RssAnon"),
            virtual_bytes: table_bytes(&status, "VmSize"),
            threads: table_field(&status, "Threads").and_then(|count| count.parse().ok()),
            open_files: count_entries("/proc/self/fd"),
        }
    }

    fn read_portably() -> Self {
        let memory = read_own_process(|process| (process.memory(), process.virtual_memory()));
        Self {
            resident_bytes: memory.map(|(resident, _)| resident),
            allocated_bytes: None,
            virtual_bytes: memory.map(|(_, mapped)| mapped),
            threads: None,
            open_files: count_entries("/dev/fd"),
        }
    }
}

/// Returns the most memory that this process can use, in bytes: that of the host, or the lowest limit among its cgroups.
pub fn memory_limit() -> io::Result<u64> {
    match read_own_process(Process::cgroup_limits).flatten() {
        Some(limits) => Ok(limits.total_memory),
        None => Ok(HostMemory::read()?.total),
    }
}

fn read_own_process<T>(read: impl FnOnce(&Process) -> T) -> Option<T> {
    let pid = Pid::from_u32(process::id());
    let mut system = System::new().ok()?;
    let memory_only = ProcessRefreshKind::nothing().without_tasks().with_memory();
    system.refresh_processes_specifics(ProcessesToUpdate::Some(&[pid]), false, memory_only);
    system.process(pid).map(read)
}

/// Raises the open file limit as far as the hard limit allows, and returns the resulting limit.
pub fn raise_open_file_limit() -> io::Result<u64> {
    let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    let wanted = highest_open_file_limit(soft, hard);
    // A sandbox may forbid the change, which leaves a limit that is still valid.
    let is_raised = setrlimit(Resource::RLIMIT_NOFILE, wanted, hard).is_ok();
    Ok(if is_raised { wanted } else { soft })
}

/// Permanently lowers the priority of the current thread. Other systems than Linux would lower that of the whole
/// process, so it does nothing there.
pub fn lower_thread_priority() {
    if IS_LINUX {
        // Lowering it needs no privilege, so it does not fail.
        let _ = rustix::process::setpriority_process(None, BACKGROUND_NICENESS);
    }
}

/// Returns whether this process ignores a signal, as it does SIGHUP under `nohup`. `sigaction` would tell, but has no
/// safe interface.
pub fn is_signal_ignored(signal: Signal) -> io::Result<bool> {
    if IS_LINUX { is_ignored_on_linux(signal) } else { is_ignored_by_a_child(signal) }
}

/// Reads Linux's status table of a process, given as its ID or as `self`.
pub(crate) fn read_status(process: &str) -> io::Result<String> {
    // The table includes the name of the process, which can have any bytes.
    Ok(String::from_utf8_lossy(&fs::read(format!("/proc/{process}/status"))?).into_owned())
}

fn count_entries(directory: &str) -> Option<u64> {
    Some(fs::read_dir(directory).ok()?.count() as u64)
}

fn highest_open_file_limit(soft: u64, hard: u64) -> u64 {
    // macOS has no hard limit by default, yet refuses an unlimited soft one, or silently applies a lower one.
    if hard == RLIM_INFINITY { soft.max(PORTABLE_OPEN_FILES_MAX) } else { hard }
}

fn is_ignored_on_linux(signal: Signal) -> io::Result<bool> {
    let status = read_status("self")?;
    let mask = table_field(&status, "SigIgn").and_then(|mask| u64::from_str_radix(mask, 16).ok());
    let mask = mask.ok_or_else(|| unreported("ignored signals"))?;
    Ok(mask & (1 << (signal as i32 - 1)) != 0)
}

/// Tries the signal on a shell, which inherits the ignored signals.
fn is_ignored_by_a_child(signal: Signal) -> io::Result<bool> {
    let name = signal.as_str().trim_start_matches("SIG");
    let mut shell = Command::new("/bin/sh");
    shell.args(["-c", SIGNAL_PROBE_SCRIPT, "sh", name]).env_clear().stdin(Stdio::null());
    let status = shell.output()?.status;
    match status.code() {
        Some(0) => Ok(true),
        Some(7) => Ok(false),
        _ => Err(io::Error::other(format!("the shell that tests {signal} has ended with {status}"))),
    }
}

#[cfg(test)]
mod tests {
    use std::env;

    use super::*;

    #[test]
    fn usage_counts_touched_memory_and_open_files() {
        const BYTES: usize = 64 << 20;
        let _memory = std::hint::black_box(vec![1_u8; BYTES]);
        let _files: Vec<_> = (0..50).map(|_| fs::File::open("/dev/null").unwrap()).collect();

        for usage in [ProcessUsage::now(), ProcessUsage::read_portably()] {
            assert!((BYTES..4 * BYTES).contains(&(usage.resident_bytes.unwrap() as usize)), "{usage:?}");
            assert!(usage.virtual_bytes >= usage.resident_bytes, "{usage:?}");
            assert!(usage.open_files > Some(50), "{usage:?}");
        }
        if IS_LINUX {
            let usage = ProcessUsage::now();
            assert!(usage.allocated_bytes >= Some(BYTES as u64) && usage.threads >= Some(1), "{usage:?}");
        }
    }

    #[test]
    fn open_file_limit_is_finite_without_a_hard_limit() {
        assert_eq!(highest_open_file_limit(1024, 524_288), 524_288);
        assert_eq!(highest_open_file_limit(256, RLIM_INFINITY), 10_240);
        assert_eq!(highest_open_file_limit(65_536, RLIM_INFINITY), 65_536);
    }

    /// Runs itself again below a shell that ignores SIGUSR1.
    #[test]
    fn inherited_ignored_signal_is_recognized() {
        const IS_CHILD: &str = "TRIBUNE_TEST_IGNORES_SIGNAL";
        if env::var_os(IS_CHILD).is_some() {
            for is_ignored in [is_signal_ignored, is_ignored_by_a_child] {
                assert!(is_ignored(Signal::SIGUSR1).unwrap());
                assert!(!is_ignored(Signal::SIGUSR2).unwrap());
            }
        } else {
            let script = r#"trap '' USR1; exec "$0" inherited_ignored_signal_is_recognized"#;
            let mut shell = Command::new("/bin/sh");
            let output = shell.args(["-c", script]).arg(env::current_exe().unwrap()).env(IS_CHILD, "1").output();
            let report = String::from_utf8(output.unwrap().stdout).unwrap();
            assert!(report.contains("ok. 1 passed"), "{report}");
        }
    }
}
