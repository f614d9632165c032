//! Host resource checks: CPU, memory and disk usage.

use std::time::Duration;

use sysinfo::{MINIMUM_CPU_UPDATE_INTERVAL, System};
use tribune_core::HealthStatus;
use tribune_core::check::{HostCheck, HostResource};
use tribune_os::{FileSystemSpace, HostMemory};

use super::shortage::ResourceShortage;
use super::{ProbeAttempt, ProbeResult};

/// CPU sampling period, long enough not to depend on a single timer tick.
const CPU_SAMPLE_TIME: Duration = Duration::from_secs(1);

pub(super) async fn probe(check: &HostCheck) -> ProbeAttempt {
    let (name, used) = match &check.resource {
        HostResource::Cpu => ("cpu".to_owned(), cpu_percent().await),
        HostResource::Memory => {
            ("memory".to_owned(), HostMemory::read().map(|it| it.used_percent()).map_err(|it| it.to_string()))
        }
        HostResource::Disk(path) => (format!("disk {path}"), disk_percent(path.to_string()).await),
    };
    // CPU and memory are read from files, and sysinfo reports zero for one that it cannot open.
    if !matches!(check.resource, HostResource::Disk(_))
        && let Some(shortage) = ResourceShortage::of_descriptors()
    {
        return Err(shortage);
    }
    match used {
        Ok(percent) => Ok(compare_with_limits(check, &name, percent)),
        Err(reason) => Ok(ProbeResult::critical(format!("failed to measure {name}: {reason}"))),
    }
}

fn compare_with_limits(check: &HostCheck, name: &str, percent: f64) -> ProbeResult {
    let reached = |limit: u8| limit > 0 && percent >= f64::from(limit);
    let status = match () {
        () if reached(check.critical_percent) => HealthStatus::Critical,
        () if reached(check.warning_percent) => HealthStatus::Warning,
        () => HealthStatus::Passing,
    };
    ProbeResult { status, output: format!("{name} {percent:.0} % used") }
}

async fn cpu_percent() -> Result<f64, String> {
    let mut system = System::new().map_err(|error| error.to_string())?;
    system.refresh_cpu_usage();
    tokio::time::sleep(CPU_SAMPLE_TIME.max(MINIMUM_CPU_UPDATE_INTERVAL)).await;
    system.refresh_cpu_usage();
    Ok(f64::from(system.global_cpu_usage()))
}

/// Returns used space as a percentage of the space available to unprivileged processes, as `df` computes it. Runs on a
/// blocking thread, because a file system can hang.
async fn disk_percent(path: String) -> Result<f64, String> {
    let result = tokio::task::spawn_blocking(move || FileSystemSpace::read(path.as_ref())).await;
    let found = result.map_err(|error| error.to_string())?.map_err(|error| error.to_string())?;
    let usable = found.used_bytes.saturating_add(found.available_bytes);
    if usable == 0 {
        return Err("the file system has zero capacity".into());
    }
    Ok(found.used_bytes as f64 / usable as f64 * 100.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usage_thresholds_set_warning_and_critical() {
        let check = HostCheck { resource: HostResource::Memory, warning_percent: 80, critical_percent: 90 };
        let statuses = [79.0, 80.0, 90.0].map(|percent| compare_with_limits(&check, "memory", percent).status);
        assert_eq!(statuses, [HealthStatus::Passing, HealthStatus::Warning, HealthStatus::Critical]);
    }
}
