//! The environment variables with which Consul's container image is configured.

use std::ffi::OsString;
use std::path::PathBuf;

use tribune_api::hcl::{self, ConfigFormat, ConfigNode, ConfigValue, SourceLocation};

use super::sources::{ParsedSource, nest_at_path, parse_inline};

const LOCAL_CONFIG: &str = tribune_local::LOCAL_CONFIG_VARIABLE;
const CONFIG_DIR: &str = "CONSUL_CONFIG_DIR";
/// Sets `encrypt`. Surrounding whitespace is ignored, because a Kubernetes Secret often ends with a newline.
const GOSSIP_KEY: &str = tribune_local::GOSSIP_KEY_VARIABLE;

/// Sets `invitation`.
pub const INVITATION_VARIABLE: &str = "TRIBUNE_INVITATION";

/// Variables that name a network interface, with the key that is set to its first IPv4 address.
const INTERFACE_VARIABLES: [(&str, &str); 2] =
    [("CONSUL_BIND_INTERFACE", "bind_addr"), ("CONSUL_CLIENT_INTERFACE", "client_addr")];

/// The configuration in the environment. Empty variables count as not set.
#[derive(Clone, Default)]
pub struct ConfigEnvironment {
    /// `CONSUL_CONFIG_DIR`, which is read before the files of the command line.
    pub(super) directory: Option<PathBuf>,
    /// The other variables, which override files.
    pub(super) sources: Vec<ParsedSource>,
}

impl ConfigEnvironment {
    /// The names of all variables that are read.
    pub const VARIABLES: [&str; 6] =
        [LOCAL_CONFIG, CONFIG_DIR, GOSSIP_KEY, INVITATION_VARIABLE, INTERFACE_VARIABLES[0].0, INTERFACE_VARIABLES[1].0];

    /// Reads the environment of this process.
    pub fn of_process() -> Self {
        let variable = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty());
        let local = variable(LOCAL_CONFIG)
            .map(|value| parse_inline(value.as_encoded_bytes(), LOCAL_CONFIG, ConfigFormat::Json));
        let interfaces = INTERFACE_VARIABLES.into_iter().filter_map(|(name, key)| {
            Some(into_text(name, variable(name)?).map(|interface| interface_address(name, key, &interface)))
        });
        let secrets = [(GOSSIP_KEY, "encrypt"), (INVITATION_VARIABLE, "invitation")].into_iter();
        let secrets = secrets.filter_map(|(name, key)| {
            Some(into_text(name, variable(name)?).map(|text| {
                let value = ConfigValue::Text(text.trim().to_owned());
                nest_at_path(key, ConfigNode { location: location_of(name), value })
            }))
        });
        let sources = local.into_iter().chain(secrets).chain(interfaces).collect();
        Self { directory: variable(CONFIG_DIR).map(PathBuf::from), sources }
    }
}

/// Omits the sources, which may contain tokens and keys.
impl std::fmt::Debug for ConfigEnvironment {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ConfigEnvironment").field("directory", &self.directory).finish_non_exhaustive()
    }
}

fn interface_address(variable: &str, key: &str, interface: &str) -> ConfigNode {
    let pattern = format!("^{}$", interface.replace('.', "[.]"));
    let template = format!(
        r#"{{{{ GetAllInterfaces | include "name" {pattern:?} | include "type" "IPv4" | limit 1 | attr "address" }}}}"#
    );
    nest_at_path(key, ConfigNode { location: location_of(variable), value: ConfigValue::Text(template) })
}

fn into_text(variable: &str, value: OsString) -> Result<String, hcl::Diagnostic> {
    tribune_os::decode_text(value.as_encoded_bytes())
        .map_err(|_| location_of(variable).diagnostic("must be UTF-8 text"))
}

fn location_of(variable: &str) -> SourceLocation {
    SourceLocation { source: variable.into(), line: 0, column: 0 }
}
