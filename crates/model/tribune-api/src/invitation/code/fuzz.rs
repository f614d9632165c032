//! Parses mutated invitations. The checksum is added after the mutation, so that the fields are reached.

use super::tests::examples;
use super::{InvitationCode, PREFIX, wrap_body};
use crate::fuzzer::fuzz_target;

#[test]
fn fuzz_invitation() {
    let seeds = examples().map(|code| code.to_body());
    fuzz_target!(seeds, "\n : . [ ] \" ${ * é 0 65536 _all", |body| {
        assert!(InvitationCode::parse(&format!("{PREFIX}{}", String::from_utf8_lossy(body))).is_err());
        let Ok(code) = InvitationCode::parse(&wrap_body(body)) else { return false };
        let names = format!("{}{}{}", code.datacenter, code.domain, code.addresses.concat());
        assert!(names.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.:[]%".contains(&byte)), "{names}");
        assert_eq!(InvitationCode::parse(&code.encode()), Ok(code));
        true
    });
}
