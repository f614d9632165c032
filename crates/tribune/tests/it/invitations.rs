//! `tribune invite` and `tribune expel` against one agent with ACLs and without TLS.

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
    node.check(&format!("invite -uses=tribune-invite-{}", "a".repeat(200)), 1, "", "Argument 2 contains an invitation");
    node.check("invite list", 0, "", "No invitations found");
    node.check("invite list -format=json", 0, "[]\n", "");
}

#[test]
fn expel_fails_for_a_node_that_has_not_enrolled() {
    let error = "Error expelling node: Unexpected response code: 404 (no host has enrolled with this name";
    start().check("expel alpha", 1, "", error);
}
