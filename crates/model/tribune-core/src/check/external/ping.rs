//! Finds the nodes whose health depends on the ping of consul-esm, which the servers do not send.

use super::is_external_node;
use crate::check::CheckKind;
use crate::model::{Check, Versioned};
use crate::state::NodeView;

/// The metadata key that asks consul-esm to ping a node, if its value is `true`.
const EXTERNAL_PROBE_KEY: &str = "external-probe";

/// The ID of the check in which consul-esm reports the result.
const PING_CHECK: &str = "externalNodeHealth";

/// Returns whether a node has the result of an earlier ping, or asks for pings and has nothing else that notices its
/// failure. Registrations often have the key next to real checks, and those need no warning.
pub(super) fn relies_on_ping(node: NodeView<'_>) -> bool {
    let record = &node.node().value;
    if !is_external_node(record) {
        return false;
    }
    if node.check(PING_CHECK).is_some_and(|ping| !has_probe(ping.check)) {
        return true;
    }
    if record.meta.get(EXTERNAL_PROBE_KEY).is_none_or(|value| value != "true") {
        return false;
    }
    if node.checks().any(|it| it.service.is_none() && has_probe(it.check)) {
        return false;
    }
    node.instances().next().is_none() || node.instances().any(|instance| !instance.own_checks().any(has_probe))
}

/// Returns whether a check has a definition that somebody should run.
pub(super) fn has_probe(check: &Versioned<Check>) -> bool {
    check.value.definition.as_ref().is_some_and(|definition| definition.kinds().any(CheckKind::is_probed))
}
