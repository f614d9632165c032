//! The state of the link to a datacenter, in the words of the API.

use std::fmt;

use serde::{Deserialize, Serialize};
use tribune_core::federation::LinkState;

/// The words before the name of a relay.
const RELAYED_PREFIX: &str = "relayed via ";

/// How a server reaches a datacenter. It is displayed as in JSON.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub enum DatacenterState {
    /// It is the server's own datacenter.
    Local,
    /// The server connects to it.
    Direct,
    /// Requests go through this other datacenter.
    Relayed(String),
    /// Requests go through a reverse tunnel that it has opened.
    InboundOnly,
    /// None of its servers responds, or one side rejects the other.
    Unreachable,
    /// An operator has removed it.
    Removed,
    /// No server has reported the state.
    #[default]
    Unknown,
    /// A state that a later version has added.
    Other(String),
}

impl fmt::Display for DatacenterState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Local => f.write_str("local"),
            Self::Direct => f.write_str("direct"),
            Self::Relayed(relay) => write!(f, "{RELAYED_PREFIX}{relay}"),
            Self::InboundOnly => f.write_str("inbound only"),
            Self::Unreachable => f.write_str("unreachable"),
            Self::Removed => f.write_str("removed"),
            Self::Unknown => f.write_str("unknown"),
            Self::Other(text) => f.write_str(text),
        }
    }
}

impl From<DatacenterState> for String {
    fn from(state: DatacenterState) -> Self {
        state.to_string()
    }
}

impl From<String> for DatacenterState {
    fn from(text: String) -> Self {
        if let Some(relay) = text.strip_prefix(RELAYED_PREFIX) {
            return Self::Relayed(relay.to_owned());
        }
        let plain = [Self::Local, Self::Direct, Self::InboundOnly, Self::Unreachable, Self::Removed, Self::Unknown];
        let known = plain.into_iter().find(|state| state.to_string() == text);
        known.unwrap_or(Self::Other(text))
    }
}

impl From<&LinkState> for DatacenterState {
    fn from(state: &LinkState) -> Self {
        match state {
            LinkState::Local => Self::Local,
            LinkState::Direct => Self::Direct,
            LinkState::Relayed(relay) => Self::Relayed(relay.to_string()),
            LinkState::InboundOnly => Self::InboundOnly,
            LinkState::Unreachable | LinkState::Rejected => Self::Unreachable,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn states_keep_their_released_words_and_unknown_ones() {
        for (state, text) in [
            (DatacenterState::Local, "local"),
            (DatacenterState::Direct, "direct"),
            (DatacenterState::Relayed("hub".to_owned()), "relayed via hub"),
            (DatacenterState::InboundOnly, "inbound only"),
            (DatacenterState::Unreachable, "unreachable"),
            (DatacenterState::Removed, "removed"),
            (DatacenterState::Unknown, "unknown"),
            (DatacenterState::Other("outbound only".to_owned()), "outbound only"),
        ] {
            assert_eq!(json!(state), json!(text));
            assert_eq!(serde_json::from_value::<DatacenterState>(json!(text)).unwrap(), state);
        }
    }
}
