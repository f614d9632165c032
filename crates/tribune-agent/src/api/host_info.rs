//! Host information for `/v1/agent/host`: memory, CPUs, operating system and disk.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use serde_json::{Value, json};
use tribune_os::{FileSystemSpace, HostMemory, host_uptime, kernel_version, processor_models};

use crate::config::settings::Settings;

/// Describes the host. A section that cannot be read is null, and `Errors` has the reason.
pub(super) fn describe_machine(settings: &Settings) -> BTreeMap<String, Value> {
    let nanos = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos();
    let dir = settings.data_dir.as_deref().unwrap_or(Path::new("/"));
    let sections = [
        ("Memory", memory_usage()),
        ("CPU", processors()),
        ("Host", operating_system(&settings.identity.host_name)),
        ("Disk", disk_usage(dir)),
    ];

    let mut machine = BTreeMap::new();
    let mut errors = Vec::new();
    for (name, section) in sections {
        if let Err(error) = &section {
            errors.push(format!("{name}: {error}"));
        }
        machine.insert(name.to_owned(), section.unwrap_or(Value::Null));
    }
    machine.insert("CollectionTime".to_owned(), json!(u64::try_from(nanos).unwrap_or(u64::MAX)));
    machine.insert("Errors".to_owned(), if errors.is_empty() { Value::Null } else { json!(errors) });
    machine
}

fn memory_usage() -> io::Result<Value> {
    let memory = HostMemory::read()?;
    Ok(json!({
        "total": memory.total, "available": memory.available, "used": memory.used(),
        "usedPercent": memory.used_percent(), "free": memory.free, "buffers": memory.buffers, "cached": memory.cached,
        "swaptotal": memory.swap_total, "swapfree": memory.swap_free,
    }))
}

fn processors() -> io::Result<Value> {
    let models = processor_models()?.into_iter().enumerate();
    Ok(models.map(|(number, name)| json!({ "cpu": number, "modelName": name })).collect())
}

fn operating_system(host_name: &str) -> io::Result<Value> {
    Ok(json!({
        "hostname": host_name, "os": std::env::consts::OS, "kernelArch": std::env::consts::ARCH,
        "kernelVersion": kernel_version()?, "uptime": host_uptime()?.as_secs_f64(),
    }))
}

fn disk_usage(dir: &Path) -> io::Result<Value> {
    let FileSystemSpace { total_bytes: total, used_bytes: used, available_bytes: free } = FileSystemSpace::read(dir)?;
    let percent = if total == 0 { 0.0 } else { used as f64 * 100.0 / total as f64 };
    Ok(json!({ "path": dir, "total": total, "free": free, "used": used, "usedPercent": percent }))
}
