//! The files of a host that comes from Consul, which `init -from-consul` and `join -from-consul` add to the usual ones.
//!
//! ```text
//!   00-agent.hcl              as on every enrolled host
//!   01-from-consul.hcl        ports
//!   01-https-from-consul.hcl  Consul's certificate for HTTPS, if it has one
//!   01-open-acls.hcl          if Consul allows requests without a token
//!   (Consul's files)          read in place, until `takeover clean-up` copies them to 02-consul-*
//!   02-takeover.hcl           the proxy and its ports, until `takeover clean-up`
//!   03-consul-flags.hcl       the flags of Consul's command line
//! ```
//!
//! Nothing here runs a program. The CLI finds Consul's process, loads the rules and starts the units.

mod clean_up;
mod consul_agent;
mod converted_host;
mod redirect_rules;
mod takeover_config;
#[cfg(test)]
mod tests;

pub use clean_up::LastingConfig;
pub use consul_agent::InstalledConsul;
pub use converted_host::ConvertedHost;
pub use redirect_rules::{OWN_SOURCES, RULES_TABLE, RedirectRules, RedirectedPort};

const PORTS_FILE: &str = "01-from-consul.hcl";
const HTTPS_FILE: &str = "01-https-from-consul.hcl";
const OPEN_ACLS_FILE: &str = "01-open-acls.hcl";
const COPY_PREFIX: &str = "02-consul-";
const TAKEOVER_CONFIG_FILE: &str = "02-takeover.hcl";
const FLAGS_FILE: &str = "03-consul-flags.hcl";

/// Precedes the name of a key, such as `cert_file`, in the name of the copy of its file.
const HTTPS_COPY_PREFIX: &str = "consul-https-";

/// The only file that is added to Consul's directory. It has the token with which Tribune inspects and reloads Consul.
const RECOVERY_TOKEN_FILE: &str = "00-tribune-takeover.hcl";

/// A file for the configuration directory.
#[derive(Debug)]
struct ConfigFileText {
    name: String,
    text: String,
}

impl ConfigFileText {
    fn new(name: &str, text: String) -> Self {
        Self { name: name.to_owned(), text }
    }
}
