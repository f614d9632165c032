//! OS service checks, using `systemctl is-active`.

use std::io::ErrorKind;
use std::process::Stdio;

use tokio::process::Command;

use super::{ProbeAttempt, ProbeResult};
use crate::child_environment::withhold_secrets;

pub(super) async fn probe(service: &str) -> ProbeAttempt {
    let mut command = Command::new("systemctl");
    withhold_secrets(command.as_std_mut());
    let result = command.args(["is-active", "--", service]).stdin(Stdio::null()).kill_on_drop(true).output().await;

    let response = match result {
        Ok(response) => response,
        Err(error) if error.kind() == ErrorKind::NotFound => {
            return Ok(ProbeResult::critical("systemctl was not found; os_service checks need a host with systemd"));
        }
        Err(error) => return ProbeResult::not_started("systemctl", &error),
    };

    let state = String::from_utf8_lossy(&response.stdout);
    let stderr = String::from_utf8_lossy(&response.stderr);
    let words = [state.trim(), stderr.trim()].into_iter().find(|words| !words.is_empty());
    let words = words.unwrap_or("no output");
    Ok(match (response.status.success(), words) {
        (true, _) => ProbeResult::passing(format!("service {service} is {words}")),
        (false, "activating" | "reloading") => ProbeResult::warning(format!("service {service} is {words}")),
        (false, _) => ProbeResult::critical(format!("service {service} is not active: {words}")),
    })
}
