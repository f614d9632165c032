//! Loads `configs/takeover/redirect.nft` in a network namespace, and sends connections through it. Needs no Consul.

use std::ffi::OsStr;
use std::process::Command;

#[test]
#[ignore = "needs root and network namespaces; run .ci/suite docs"]
fn the_rules_work_with_the_installed_nft() {
    check_rules(OsStr::new("nft"));
}

#[test]
#[ignore = "needs root and network namespaces; run .ci/suite docs"]
fn the_rules_work_with_the_nft_of_debian_13() {
    check_rules(&newer_nft());
}

/// Returns the program that `unpack_newer_nft` in `.ci/apt.sh` provides.
pub(crate) fn newer_nft() -> std::ffi::OsString {
    std::env::var_os("TRIBUNE_TEST_NFT").expect("set TRIBUNE_TEST_NFT to the path of nft 1.1.3 or later")
}

fn check_rules(nft: &OsStr) {
    let rules = crate::repository().join("configs/takeover/redirect.nft");
    let mut command = Command::new("unshare");
    command.args(["--net", "python3", "-c", include_str!("redirect_rules.py")]).arg(nft).arg(rules);
    let output = command.output().expect("failed to run unshare");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}
