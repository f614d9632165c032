//! Kernel statistics of a running process: CPU time, memory and bytes written.
//!
//! Everything is read from `/proc/PID`, so the measured binary needs no instrumentation.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result};

/// Returns the CPU time that the process and its threads have used since it started.
pub(crate) fn processor_time(pid: u32) -> Result<Duration> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).context("the server process has exited")?;
    // The command name is in parentheses and may contain spaces, so count fields from the last parenthesis.
    let fields = stat.rsplit_once(')').map(|(_, rest)| rest).context("unexpected /proc/PID/stat")?;
    let mut fields = fields.split_ascii_whitespace().skip(11);
    let mut next = || -> Result<u64> { Ok(fields.next().context("short /proc/PID/stat")?.parse()?) };
    let ticks = next()? + next()?;
    Ok(Duration::from_secs_f64(ticks as f64 / ticks_per_second()))
}

/// Returns how often the threads of the process have been switched out, voluntarily or not. Omits threads that have
/// ended, which the kernel no longer lists.
pub(crate) fn context_switches(pid: u32) -> Result<u64> {
    let mut switches = 0;
    for thread in fs::read_dir(format!("/proc/{pid}/task")).context("the server process has exited")? {
        let status = format!("{}/status", thread?.path().display());
        for label in ["voluntary_ctxt_switches:", "nonvoluntary_ctxt_switches:"] {
            // The thread may have ended since it was listed.
            switches += labelled(&status, label).unwrap_or(0);
        }
    }
    Ok(switches)
}

/// Returns the number of calls of `write` and its variants, which includes the wake-ups through an eventfd.
pub(crate) fn write_calls(pid: u32) -> Result<u64> {
    labelled(&format!("/proc/{pid}/io"), "syscw:")
}

/// Resident memory in bytes.
pub(crate) fn resident_bytes(pid: u32) -> Result<u64> {
    Ok(labelled(&format!("/proc/{pid}/status"), "VmRSS:")? * 1024)
}

/// Peak resident memory since the start or the last [`forget_peak`], in bytes.
pub(crate) fn peak_bytes(pid: u32) -> Result<u64> {
    Ok(labelled(&format!("/proc/{pid}/status"), "VmHWM:")? * 1024)
}

/// Resets the peak to the current resident size.
pub(crate) fn forget_peak(pid: u32) -> Result<()> {
    const PEAK: &str = "5";
    fs::write(format!("/proc/{pid}/clear_refs"), PEAK).context("failed to reset peak memory")
}

/// Bytes that the process caused to be written to disk.
pub(crate) fn written_bytes(pid: u32) -> Result<u64> {
    labelled(&format!("/proc/{pid}/io"), "write_bytes:")
}

fn labelled(path: &str, label: &str) -> Result<u64> {
    let text = fs::read_to_string(path).with_context(|| format!("failed to read {path}"))?;
    let line = text.lines().find(|line| line.starts_with(label));
    let value = line.and_then(|line| line.split_ascii_whitespace().nth(1));
    Ok(value.with_context(|| format!("no {label} in {path}"))?.parse()?)
}

fn ticks_per_second() -> f64 {
    let ticks = nix::unistd::sysconf(nix::unistd::SysconfVar::CLK_TCK).ok().flatten();
    ticks.map_or(100.0, |ticks| ticks as f64)
}
