//! What a server announces about its provisional catalog in a gossip tag.

use std::fmt;
use std::str::FromStr;

/// The status of a provisional catalog. Its text form is the three fields, separated by colons.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProvisionalStatus {
    /// A random number that identifies the catalog. Agents reconcile with each new one.
    pub id: u64,
    /// When it started, in Unix seconds.
    pub since: u64,
    /// The number of nodes that agents have changed in it and that differ from the log.
    pub differing_nodes: usize,
}

/// A text that is not a [`ProvisionalStatus`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("expected the status of a provisional catalog as id:since:nodes")]
pub struct InvalidProvisionalStatus;

impl ProvisionalStatus {
    /// The name of the gossip tag.
    pub const TAG: &str = "provisional";
}

impl fmt::Display for ProvisionalStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}:{}", self.id, self.since, self.differing_nodes)
    }
}

/// Ignores further fields, which later versions may add.
impl FromStr for ProvisionalStatus {
    type Err = InvalidProvisionalStatus;

    fn from_str(text: &str) -> Result<Self, InvalidProvisionalStatus> {
        let mut fields = text.split(':');
        let mut next = || fields.next().and_then(|field| field.parse::<u64>().ok()).ok_or(InvalidProvisionalStatus);
        let id = next()?;
        let since = next()?;
        let nodes = next()?;
        Ok(Self { id, since, differing_nodes: usize::try_from(nodes).unwrap_or(usize::MAX) })
    }
}
