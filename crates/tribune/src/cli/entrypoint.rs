//! The entry point of the container image, which has no shell. Under the name of the script in Consul's image, the
//! binary treats its arguments as that script does, so that a deployment needs to change only the image name.

use std::ffi::{OsStr, OsString};
use std::path::Path;

/// The name under which the image runs the binary.
const ENTRYPOINT_NAME: &str = "docker-entrypoint.sh";

/// The default data directory unless `CONSUL_DATA_DIR` is set. It is a volume of the image.
const DATA_DIR: &str = "/consul/data";

/// Returns the arguments to run, given those of the binary `program`.
pub(super) fn apply_entrypoint(program: &OsStr, mut words: Vec<OsString>) -> Vec<OsString> {
    if !Path::new(program).ends_with(ENTRYPOINT_NAME) {
        return words;
    }
    match words.first().map(Path::new) {
        // A complete command line gets no defaults.
        Some(first) if first.ends_with("consul") || first.ends_with("tribune") => drop(words.remove(0)),
        Some(first) if first == Path::new("agent") => {
            let mut flag = OsString::from("-default-data-dir=");
            let configured = std::env::var_os("CONSUL_DATA_DIR").filter(|it| !it.is_empty());
            flag.push(configured.unwrap_or_else(|| DATA_DIR.into()));
            words.insert(1, flag);
        }
        _ => {}
    }
    words
}
