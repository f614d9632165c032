//! Facts about the host: its current boot, kernel, memory and processors.

use std::time::Duration;
use std::{fs, io};

use sysinfo::{CpuRefreshKind, System};

use crate::IS_LINUX;

/// The memory of the host, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HostMemory {
    /// All memory. It is never zero.
    pub total: u64,
    /// What programs can get without swapping, including caches that the kernel would drop.
    pub available: u64,
    /// What nothing uses.
    pub free: u64,
    /// The kernel's cache of block devices. Only Linux reports it.
    pub buffers: Option<u64>,
    /// The kernel's cache of files. Only Linux reports it.
    pub cached: Option<u64>,
    /// All swap space.
    pub swap_total: u64,
    /// Unused swap space.
    pub swap_free: u64,
}

impl HostMemory {
    /// Reads the current values.
    pub fn read() -> io::Result<Self> {
        let mut system = System::new().map_err(io::Error::other)?;
        system.refresh_memory();
        // sysinfo reports a failure as zero.
        if system.total_memory() == 0 {
            return Err(unreported("total memory"));
        }
        let table = fs::read_to_string("/proc/meminfo").ok();
        let linux_only = |name| table_bytes(table.as_deref()?, name);
        Ok(Self {
            total: system.total_memory(),
            available: system.available_memory(),
            free: system.free_memory(),
            buffers: linux_only("Buffers"),
            cached: linux_only("Cached"),
            swap_total: system.total_swap(),
            swap_free: system.free_swap(),
        })
    }

    /// Returns the bytes that are not available.
    pub fn used(&self) -> u64 {
        self.total.saturating_sub(self.available)
    }

    /// Returns the share that is not available, from 0 to 100.
    pub fn used_percent(&self) -> f64 {
        self.used() as f64 * 100.0 / self.total as f64
    }
}

/// Returns a text that changes with every boot of the host. Outside Linux, it also changes when the clock is set.
pub fn boot_id() -> io::Result<String> {
    // Agents store this text with its final newline, so trimming it would make an upgrade look like a reboot.
    if IS_LINUX { fs::read_to_string("/proc/sys/kernel/random/boot_id") } else { portable_boot_id() }
}

/// Returns the time since the host has booted, in whole seconds.
pub fn host_uptime() -> io::Result<Duration> {
    System::uptime().map(Duration::from_secs).map_err(io::Error::other)
}

/// Returns the kernel's release, as `uname -r` prints it.
pub fn kernel_version() -> io::Result<String> {
    System::kernel_version().map_err(io::Error::other)
}

/// Returns the model name of each logical processor.
pub fn processor_models() -> io::Result<Vec<String>> {
    let mut system = System::new().map_err(io::Error::other)?;
    system.refresh_cpu_list(CpuRefreshKind::nothing());
    if system.cpus().is_empty() {
        return Err(unreported("processors"));
    }
    Ok(system.cpus().iter().map(|cpu| cpu.brand().to_owned()).collect())
}

fn portable_boot_id() -> io::Result<String> {
    System::boot_time().map(|seconds| seconds.to_string()).map_err(io::Error::other)
}

/// Returns the first word of a field in one of Linux's tables with lines such as `VmRSS:  1024 kB`.
pub(crate) fn table_field<'a>(table: &'a str, name: &str) -> Option<&'a str> {
    let value = table.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))?;
    value.split_whitespace().next()
}

/// Like [`table_field`], for a size. The table has kilobytes.
pub(crate) fn table_bytes(table: &str, name: &str) -> Option<u64> {
    table_field(table, name)?.parse::<u64>().ok()?.checked_mul(1024)
}

pub(crate) fn unreported(what: &str) -> io::Error {
    io::Error::other(format!("the operating system reports no {what}"))
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use super::*;

    #[test]
    fn table_sizes_are_bytes_and_missing_ones_are_unknown() {
        let table = "SwapCached: 9 kB\nCached:\t 4 kB\nBuffers:\n";
        assert_eq!(["Cached", "Buffers", "Swap"].map(|name| table_bytes(table, name)), [Some(4096), None, None]);
    }

    #[test]
    fn portable_boot_id_is_the_time_of_the_boot() {
        let booted: u64 = portable_boot_id().unwrap().parse().unwrap();
        let before = host_uptime().unwrap().as_secs();
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs();
        let after = host_uptime().unwrap().as_secs();
        // Each value is rounded down.
        assert!((before..=after + 2).contains(&(now + 1 - booted)), "{booted} {now} {before} {after}");
    }

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "compares with /proc")]
    fn facts_match_the_tables_of_linux() {
        let read = |path| fs::read_to_string(path).unwrap();
        let memory = HostMemory::read().unwrap();
        assert_eq!(Some(memory.total), table_bytes(&read("/proc/meminfo"), "MemTotal"));
        assert!(memory.cached.is_some() && memory.buffers.is_some(), "{memory:?}");
        assert_eq!(kernel_version().unwrap(), read("/proc/sys/kernel/osrelease").trim());
        assert_eq!(boot_id().unwrap(), read("/proc/sys/kernel/random/boot_id"));

        let processors = read("/proc/cpuinfo").lines().filter(|line| line.starts_with("processor")).count();
        assert_eq!(processor_models().unwrap().len(), processors);
    }
}
