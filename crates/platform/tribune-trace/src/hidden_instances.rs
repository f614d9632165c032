//! The debug event that explains why a caller sees fewer instances than a service has. `tribune-core`, which filters
//! them, cannot log, and every protocol should report this in the same words.

use tracing::{Level, debug, enabled};
use tribune_core::FoldedName;
use tribune_core::state::View;

/// Logs a permission that the caller lacks, if ACLs hide an instance of `service`. Does nothing unless debug logging is
/// on, because it visits every instance.
#[inline]
pub fn log_hidden_instances(view: View<'_>, service: &FoldedName) {
    if enabled!(Level::DEBUG)
        && let Some(missing) = view.missing_permission(service.as_str())
    {
        let needs = format_args!("{}:{}", missing.resource, missing.access.as_str());
        debug!(%service, caller = %view.authority(), %needs, on = %missing.name, "ACLs hide instances from the caller");
    }
}
