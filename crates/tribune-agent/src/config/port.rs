//! The value of a key in `ports`.

use tribune_api::hcl::ConfigValue;

use super::value::whole_number;
use super::{ConfigType, PORTS};

/// A port number, off (-1 or 0, as in Consul), or `"auto"`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ConfiguredPort {
    /// The listener is disabled.
    #[default]
    Off,
    /// The OS chooses a free port.
    Auto,
    /// A fixed port.
    Number(u16),
}

impl ConfiguredPort {
    /// The configuration value that selects [`Self::Auto`].
    pub const AUTO: &str = "auto";

    /// The port to bind, or `None` if it is off.
    pub(crate) fn to_bind(self) -> Option<u16> {
        match self {
            Self::Off => None,
            Self::Auto => Some(0),
            Self::Number(port) => Some(port),
        }
    }
}

impl ConfigType for ConfiguredPort {
    fn accept(&mut self, written: &ConfigValue) -> Result<(), String> {
        *self = match written.unwrap_single_item() {
            ConfigValue::Text(text) if text == Self::AUTO => Self::Auto,
            _ => u16::try_from(whole_number(written, &PORTS)?)
                .ok()
                .filter(|port| *port > 0)
                .map_or(Self::Off, Self::Number),
        };
        Ok(())
    }

    fn show(&self) -> String {
        match self {
            Self::Off => "-1".to_owned(),
            Self::Auto => Self::AUTO.to_owned(),
            Self::Number(port) => port.to_string(),
        }
    }
}
