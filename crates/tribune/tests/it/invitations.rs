//! `tribune invite` and `tribune expel` against one agent with ACLs and without TLS.

use serde_json::json;
use tribune_core::acl::node_token_accessor;

use crate::cli::Node;

const ROOT: &str = "11111111-2222-3333-4444-555555555555";

/// Starts an agent whose default token is the management token.
fn start() -> Node {
    Node::start_with(&format!(
        r#"acl {{ enabled = true  default_policy = "deny"
                  tokens {{ initial_management = "{ROOT}"  default = "{ROOT}" }} }}"#
    ))
}

#[test]
fn invite_prints_nothing_to_stdout_when_it_fails() {
    let node = start();
    node.check("invite", 1, "", "Specify exactly one of");
    node.check("invite -server -client", 1, "", "Specify exactly one of");
    node.check("invite -client -restricted", 1, "", "-restricted can only be used with -datacenter");
    node.check("invite -client -uses=0", 1, "", "Error creating invitation: Unexpected response code: 400 (the number");
    node.check("invite -server", 1, "", "Error creating invitation");
    node.check("invite revoke tribune-invite-secret", 1, "", "Specify the ID of the invitation");
    node.check(&format!("invite revoke {ROOT}"), 1, "", "Error revoking invitation: Unexpected response code: 404");
    node.check("invite list", 0, "", "No invitations found");
    node.check("invite list -format=json", 0, "[]\n", "");
}

#[test]
fn expel_deletes_the_token_of_a_client_but_not_of_a_server() {
    let node = start();
    for name in ["alpha", "web-1"] {
        let token = json!({"AccessorID": node_token_accessor(name, "dc1").as_str(), "Local": true});
        node.send("PUT", "/v1/acl/token", &token.to_string());
    }

    node.check("expel ALPHA", 1, "", "ALPHA is a server");
    node.check("expel web-1", 0, "Expelled web-1: its token is deleted.\n", "Its certificate cannot be renewed");
    node.check("expel web-1", 1, "", "web-1 has no token from an invitation");

    let tokens = node.send("GET", "/v1/acl/tokens", "");
    assert_eq!(
        ["alpha", "web-1"].map(|name| tokens.contains(node_token_accessor(name, "dc1").as_str())),
        [true, false]
    );
}
