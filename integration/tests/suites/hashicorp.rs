//! Nomad, Vault and consul-template as clients of an enrolled agent. `.ci/suite hashicorp` runs these tests. It
//! installs only open-source programs, so the test of Vault needs its path in `TRIBUNE_TEST_VAULT`.

mod nomad;
mod template;
mod vault;

use std::fs;
use std::path::PathBuf;

use tribune_integration::Client;

/// A running program. It prints its log if the test has failed.
struct RunningTool {
    _process: Client,
    log: PathBuf,
}

impl RunningTool {
    fn start(variable: &str, arguments: &[&str], log: PathBuf) -> Self {
        Self { _process: Client::start(&program(variable), arguments, &log).unwrap(), log }
    }

    fn output(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }
}

impl Drop for RunningTool {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}:\n{}", self.log.display(), self.output());
        }
    }
}

/// Returns the path in an environment variable.
fn program(variable: &str) -> PathBuf {
    std::env::var_os(variable)
        .unwrap_or_else(|| panic!("set {variable} to a binary; .ci/suite hashicorp installs all but Vault"))
        .into()
}
