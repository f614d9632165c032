//! Refuses a configuration that contradicts what this host has enrolled as. The agent would start, and then be cut off.

use super::Settings;
use crate::config::Config;
use crate::config::reset_advice::reset_command_of;
use crate::data_dir::host_file::HostKeyFile;

pub(super) fn check_enrolled_host(config: &mut Config, settings: &Settings) {
    if config.text_only || !settings.tls.trust.is_enrolled() {
        return;
    }
    // A file that is missing or damaged is reported when the agent starts.
    let Some(Ok(Some(host))) = settings.data_dir.as_deref().map(HostKeyFile::read) else { return };

    if !settings.has_domain(&host.domain) {
        let reason = format!(
            "must stay {:?}, which is in the certificates of this datacenter. To serve DNS under another domain, set \
             alt_domain instead",
            host.domain
        );
        config.refuse("domain", &reason);
    }
    if settings.identity.name != host.node {
        let reason = format!(
            "must stay {:?}, as which this host has enrolled. To rename it, restore that name, run `{}`, and join \
             with -node",
            host.node.as_str(),
            reset_command_of(settings)
        );
        config.refuse("node_name", &reason);
    }
}
