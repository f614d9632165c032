//! `init`, `invite` and `join` as a playbook runs them: several times, with prepared files.

use std::fs;

use crate::enrollment::machine::{AGENT_FILE, Machine, succeeded};
use crate::wan_acceptance::agent::contains;
use crate::wan_acceptance::step::step;

#[test]
fn a_repeated_init_compares_values_and_not_their_spelling() {
    let mut server = Machine::new("server-1");
    step("init", || succeeded(server.host_command("init").output()?));
    let reformatted = server.read(AGENT_FILE).replace(" = ", "=").replace("\nadvertise_addr", "\n  advertise_addr");
    fs::write(server.path(AGENT_FILE), &reformatted).unwrap();
    step("repeat it", || contains(&succeeded(server.host_command("init").output()?)?, &["already"]));
    assert_eq!(server.read(AGENT_FILE), reformatted);

    server.address = [127, 0, 0, 1].into();
    step("correct the address", || succeeded(server.host_command("init").output()?));
    assert_eq!(server.read(AGENT_FILE).matches("advertise_addr").count(), 1);

    // The file has this value too, for another key.
    let mut server = Machine::new("server-1");
    step("init", || succeeded(server.host_command("init").output()?));
    server.name = "dc1".to_owned();
    let refusal = succeeded(server.host_command("init").output().unwrap()).unwrap_err().to_string();
    assert!(refusal.contains("another -node"), "{refusal}");
}
