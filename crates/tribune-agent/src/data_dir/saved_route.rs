//! Reads the route that an agent has last followed in a migration from Consul.

use std::path::Path;
use std::{fs, io};

use anyhow::Context as _;
use tribune_api::takeover::TakeoverRoute;

use super::TAKEOVER_FILE;

/// Returns `None` if the agent has saved no route.
pub(crate) fn read_saved_route(data_dir: &Path) -> anyhow::Result<Option<TakeoverRoute>> {
    let file = data_dir.join(TAKEOVER_FILE);
    match fs::read(&file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        read => read.and_then(|json| Ok(serde_json::from_slice(&json)?)).with_context(|| {
            format!(
                "cannot read {}; if Tribune is in charge, remove the takeover block, and else the file",
                file.display()
            )
        }),
    }
}
