//! The data directory of the container image, which is the default of `data_dir` there.

use std::path::Path;

use tribune_api::hcl::{ConfigNode, ConfigValue, SourceLocation};

use super::Config;
use super::sources::nest_at_path;
use crate::data_dir::NODE_ID_FILE;

const KEY: &str = "data_dir";

impl Config {
    /// Sets `data_dir` to `default`, unless the configuration names another directory.
    ///
    /// Consul's image ignores the configured directory, so the data of a container that ran it may be in `default`
    /// all the same. Starting on an empty directory would then abandon that data.
    pub(super) fn apply_image_data_dir(&mut self, default: &str) {
        let has_data = |directory: &str| Path::new(directory).join(NODE_ID_FILE).exists();
        let configured = self.peek::<String>(KEY).unwrap_or_default();
        if !configured.is_empty() {
            if has_data(&configured) || !has_data(default) {
                return;
            }
            self.warn(
                KEY,
                &format!("is not used, because the agent's data is in {default}: move it, or remove the key"),
            );
        }
        let location = SourceLocation::of_flag("default-data-dir");
        let node = ConfigNode { location, value: ConfigValue::Text(default.to_owned()) };
        self.sources.push(Ok(nest_at_path(KEY, node)));
    }
}
