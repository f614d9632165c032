//! `init`, `invite` and `join` as a playbook runs them: several times, with prepared files.

use std::fs;
use std::process::Output;

use serde_json::{Value, json};
use tribune_integration::agent::contains;
use tribune_integration::machine::{
    AGENT_FILE, MANAGEMENT_FILE, Machine, OVERRIDES_FILE, has_text, succeeded, tribune,
};
use tribune_integration::step::step;

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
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

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn init_takes_a_prepared_management_token() {
    const SECRET: &str = "5f1d7c52-93b0-4c1e-8a44-0e6b2d9f7a13";
    let prepared = |name: &str, secret: &str| {
        Machine::new(name).configured(&json!({"acl": {"tokens": {"initial_management": secret}}}))
    };
    let server = prepared("server-1", SECRET).initialized();
    assert_eq!(server.management_token(), SECRET);
    let holders = server.files().into_iter().filter(|(_, content)| has_text(content, SECRET));
    assert_eq!(
        holders.map(|(path, _)| path).collect::<Vec<_>>(),
        [OVERRIDES_FILE, MANAGEMENT_FILE].map(|it| server.path(it))
    );

    let other = prepared("other", SECRET);
    step("a client must not have it", || other.is_refused("", &server.invite("-client"), "initial_management"));
    step("nor a site", || other.is_refused("-wan", &server.invite("-datacenter=dc2"), "initial_management"));
    step("another server may", || other.join("", &server.invite("-server")));

    let refusal = succeeded(prepared("reserved", "anonymous").host_command("init").output().unwrap());
    assert!(refusal.unwrap_err().to_string().contains("reserved value"));
    let pasted = prepared("pasted", &format!("{SECRET}\n"));
    step("a final line break is ignored", || succeeded(pasted.host_command("init").output()?));
    assert_eq!(pasted.management_token(), SECRET);
    let refusal = succeeded(prepared("doubled", &format!("{SECRET}\n{SECRET}")).host_command("init").output().unwrap());
    assert!(refusal.unwrap_err().to_string().contains("line break"));
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn json_output_reports_whether_anything_changed() {
    let parse = |output: Output| -> Value {
        assert!(output.status.success(), "{output:?}");
        serde_json::from_slice(&output.stdout).unwrap()
    };
    let mut server = Machine::new("server-1");
    for is_changed in [true, false] {
        let expected = json!({
            "Changed": is_changed, "Node": "server-1", "Datacenter": "dc1", "Server": true, "Address": server.address,
        });
        assert_eq!(parse(server.host_command("init -format=json").output().unwrap()), expected);
    }
    server.start();
    server.wait_for_management();
    let run = |command: &str, id: &str| {
        let flags = format!("-format=json -http-addr={} -token={}", server.http(), server.management_token());
        parse(tribune(&format!("{command} {flags} {id}")).output().unwrap())
    };

    let client = Machine::new("web1");
    for is_changed in [true, false] {
        let invitation = run("invite -client", "");
        assert_eq!(invitation["Changed"], true);
        let joined = parse(client.try_join("-format=json", invitation["Code"].as_str().unwrap()).unwrap());
        assert_eq!(joined["Changed"], is_changed, "{joined}");
    }

    let unused = run("invite -client", "");
    for is_changed in [true, false] {
        assert_eq!(run("invite revoke", unused["ID"].as_str().unwrap())["Changed"], is_changed);
    }
}
