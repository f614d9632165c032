//! A stored value is shown as text in a real terminal.

use std::process::Command;

use tribune_integration::Program;
use tribune_integration::machine::Machine;

use crate::fixtures::terminal_text::{TEXT, assert_is_text, run};

#[test]
#[ignore = "needs script from util-linux; run .ci/run"]
fn a_value_is_text_in_a_terminal() {
    let server = Machine::new("server").initialized();
    run(&server, &["kv", "put", "k", TEXT]);
    let line = format!("{} kv get -http-addr={} k", Program::Tribune.path().unwrap().display(), server.http());
    let mut command = Command::new("script");
    command.args(["--quiet", "--command", &line, "/dev/null"]).env("CONSUL_HTTP_TOKEN", server.management_token());
    let output = command.output().expect("install script from util-linux");
    assert_is_text(&String::from_utf8(output.stdout).unwrap().replace("\r\n", "\n"));
}
