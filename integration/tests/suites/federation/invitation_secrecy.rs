//! An invitation stays out of logs, child processes and error messages, wherever it is typed.

use std::fs;

use anyhow::ensure;
use serde_json::{Value, json};
use tribune_integration::machine::{Machine, tribune};
use tribune_integration::step::wait;

/// Checks for the end of the invitation in any letter case, because names are converted to lowercase.
fn assert_hidden(invitation: &str, place: &str, text: &str) {
    let end = invitation[invitation.len() - 40..].to_lowercase();
    assert!(!text.to_lowercase().contains(&end), "{place} shows the invitation: {text}");
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn a_misplaced_invitation_is_refused_without_being_repeated() {
    let server = Machine::new("server-1").configured(&json!({"log_level": "debug"})).initialized();
    let invitation = server.invite("-client");
    let operator = server.operator();
    let fill = |pattern: &str| pattern.replace('@', &invitation);

    for line in ["@", "join @", "join -wan @", "join -invite-file=@", "join -@", "members @", "invite -uses=@"] {
        let (code, output) = operator.try_run(&fill(line)).unwrap();
        assert_hidden(&invitation, line, &output);
        assert!(code == Some(1) && output.contains("-invite-file=FILE"), "{line}: {output}");
    }
    for variable in ["CONSUL_HTTP_ADDR", "CONSUL_HTTP_TOKEN_FILE"] {
        let output = tribune("members").env(variable, &invitation).output().unwrap();
        assert_hidden(&invitation, variable, &format!("{output:?}"));
        assert!(String::from_utf8_lossy(&output.stderr).contains("contains an invitation"), "{output:?}");
    }
    for text in ["@", "invitation = @", "invitation_file = \"@\"", "retry_join = [\"@\"]"] {
        let file = server.path("wrong.hcl");
        fs::write(&file, fill(text)).unwrap();
        let output = tribune("validate").arg(file).output().unwrap();
        assert_hidden(&invitation, text, &format!("{output:?}"));
        assert!(String::from_utf8_lossy(&output.stderr).contains("wrong.hcl:1:"), "{text}: {output:?}");
    }
    for (method, target, body) in [
        ("PUT", "/v1/agent/join/@", Value::Null),
        ("DELETE", "/v1/tribune/invitations/@", Value::Null),
        ("GET", "/v1/catalog/nodes?filter=@", Value::Null),
        ("PUT", "/v1/agent/check/register", json!({"Name": "a", "TCP": fill("@:80"), "Interval": "1s"})),
    ] {
        let response = operator.send(method, &fill(target), &body).unwrap();
        let text = response.text();
        assert_hidden(&invitation, target, &text);
        assert!(response.status == 400 && text.contains("contains an invitation"), "{target}: {text}");
    }
    server.with_token(&invitation).fails("GET", "/v1/acl/token/self", 400, "contains an invitation").unwrap();
    assert_hidden(&invitation, "the log", &server.read("log"));
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn an_agent_shows_its_invitation_to_no_child_process_log_or_client() {
    let server = Machine::new("server-1").initialized();
    let invitation = server.invite("-client");
    let client = Machine::unattended("client-1");
    fs::write(client.path("dump.sh"), r#"env > "$1.new" && mv "$1.new" "$1""#).unwrap();
    let dump = |file: &str| format!("sh {} {}", client.path("dump.sh").display(), client.path(file).display());
    let configuration = json!({
        "log_level": "debug",
        "enable_local_script_checks": true,
        "checks": [{"name": "dump", "args": ["sh", "-c", dump("check")], "interval": "1s"}],
        "watches": [{"type": "nodes", "args": ["sh", "-c", dump("watch")]}],
        "retry_join": [format!("exec={}", dump("auto-join"))],
    });
    let mut client = client.configured(&configuration);
    let user_data = format!("invitation: {invitation}");
    client.start_with_environment(&[
        ("TRIBUNE_INVITATION", invitation.as_str()),
        ("USER_DATA", user_data.as_str()),
        // Empty, because an enrollment refuses a key of the host's own.
        ("TRIBUNE_GOSSIP_KEY", ""),
        ("CONSUL_LOCAL_CONFIG", "{}"),
        ("UNRELATED", "kept"),
    ]);
    client.wait_for_dns();

    for child in ["check", "watch", "auto-join"] {
        wait("the child has run with the other variables", || {
            ensure!(client.path(child).exists(), "{child} has not run");
            ensure!(client.read(child).contains("UNRELATED=kept"), "{child} lacks a variable");
            Ok(())
        });
        assert_hidden(&invitation, child, &client.read(child));
        assert!(!client.read(child).contains("TRIBUNE_GOSSIP_KEY"), "{child} inherits the gossip key");
        assert!(!client.read(child).contains("CONSUL_LOCAL_CONFIG"), "{child} inherits the configuration");
    }
    // These and the log are what `tribune debug` collects.
    let operator = client.with_token(&server.management_token());
    for target in ["/v1/agent/self", "/v1/agent/host", "/v1/agent/members", "/v1/agent/metrics"] {
        assert_hidden(&invitation, target, &operator.get(target).unwrap().text());
    }
    assert_hidden(&invitation, "the log", &client.read("log"));
}
