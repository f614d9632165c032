//! Loads the rules of `-from-consul` in a network namespace, and sends connections through them. Needs no Consul.

use std::ffi::OsStr;
use std::net::SocketAddr;
use std::process::Command;

use tribune_agent::setup::from_consul::RedirectRules;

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
    let listener = |ip: [u8; 4], port| [SocketAddr::from((ip, port))];
    let rules =
        RedirectRules::new(&listener([127, 0, 0, 1], 8500), &listener([0; 4], 8501), &listener([127, 0, 0, 1], 8600));
    let mut command = Command::new("unshare");
    command.args(["--net", "python3", "-c", include_str!("redirect_rules.py")]).arg(nft);
    command.args([rules.way_to_consul(), rules.complete()]);
    let output = command.output().expect("failed to run unshare");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}
