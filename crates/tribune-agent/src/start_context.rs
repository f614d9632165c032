//! The shared context for starting a node's components.

use tokio::runtime::Handle;
use tribune_local::ProbeCredentials;

use crate::config::settings::Settings;
use crate::data_dir::DataDir;
use crate::membership::AdvertisedAddresses;

/// The inputs for starting a node's components.
pub(crate) struct StartContext<'a> {
    pub(crate) settings: &'a Settings,
    pub(crate) id: &'a str,
    pub(crate) advertised: &'a AdvertisedAddresses,
    pub(crate) data_dir: Option<&'a DataDir>,
    /// The trusted CAs and the client certificate for health checks.
    pub(crate) probe_credentials: &'a ProbeCredentials,
    /// Whether this is a server of a rehearsal copy.
    pub(crate) is_rehearsal: bool,
    /// Whether the last agent on the data directory has kept its records outside the log, unlike version 0.1.
    pub(crate) follows_recorded_run: bool,
    /// The runtime that serves client requests.
    pub(crate) request_runtime: &'a Handle,
}
