//! Rejects a new check of which a part would never run: a second target, or a field of another kind of check.
//!
//! Checks that an agent has stored are not validated again. Fields that cannot weaken a check are allowed on every
//! kind, because clients such as Nomad always send them: the timeout, the thresholds and the TLS names.

use tribune_core::{CheckDefinition, CheckSpec};

use crate::error::ApiError;

/// Returns the reason if the agent would ignore a part of the check.
pub(super) fn refuse_ignored_fields(spec: &CheckSpec) -> Result<(), String> {
    let probe = &spec.definition;
    let is_http = !probe.http.is_empty();
    let has_args = !probe.script_args.is_empty();
    let has_container = !probe.docker_container_id.is_empty();

    let mut targets = list_targets(probe);
    targets.extend(spec.host.as_ref().map(|_| "Host"));
    refuse_second_target(&targets)?;

    // Some clients fill in the default method for every kind.
    let has_method = !probe.method.is_empty() && !probe.method.eq_ignore_ascii_case("GET");
    for (name, is_set, needed, has_needed) in [
        ("Method", has_method, "HTTP", is_http),
        ("Header", !probe.header.expose_secret().is_empty(), "HTTP", is_http),
        ("Body", !probe.body.is_empty(), "HTTP", is_http),
        ("TCPUseTLS", probe.tcp_use_tls, "TCP", !probe.tcp.is_empty()),
        ("GRPCUseTLS", probe.grpc_use_tls, "GRPC", !probe.grpc.is_empty()),
        ("DockerContainerID", has_container, "Args", has_args),
        // Consul's manual and Go client give every Docker check a shell, although Consul does not use it with `Args`.
        ("Shell", !probe.shell.is_empty(), "DockerContainerID", has_container),
        ("SlowWarning", spec.slow_warning.is_some(), "a target to probe", !targets.is_empty()),
        ("SlowCritical", spec.slow_critical.is_some(), "a target to probe", !targets.is_empty()),
    ] {
        if is_set && !has_needed {
            return Err(format!("{name} has no effect without {needed}; remove it"));
        }
    }

    if spec.failures_before_warning > spec.failures_before_critical.max(1) {
        return Err("FailuresBeforeWarning can't be higher than FailuresBeforeCritical".to_owned());
    }
    Ok(())
}

/// Rejects the definition of a new check in the catalog if the leader would probe only one of its targets.
pub fn require_single_target(definition: &CheckDefinition) -> Result<(), ApiError> {
    refuse_second_target(&list_targets(definition))
        .map_err(|reason| ApiError::bad_request(format!("Invalid check: {reason}")))
}

/// Returns the names of the fields that say what to probe.
fn list_targets(probe: &CheckDefinition) -> Vec<&'static str> {
    let mut targets = Vec::new();
    for (name, is_set) in [
        ("HTTP", !probe.http.is_empty()),
        ("TCP", !probe.tcp.is_empty()),
        ("UDP", !probe.udp.is_empty()),
        ("GRPC", !probe.grpc.is_empty()),
        ("H2PING", !probe.h2ping.is_empty()),
        ("Args", !probe.script_args.is_empty()),
        ("OSService", !probe.os_service.is_empty()),
    ] {
        if is_set {
            targets.push(name);
        }
    }
    targets
}

fn refuse_second_target(targets: &[&str]) -> Result<(), String> {
    if let [first, second, ..] = targets {
        return Err(format!("{first} and {second} cannot both be specified; define one check for each"));
    }
    Ok(())
}
