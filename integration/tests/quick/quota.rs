//! What an operator sees as the state approaches its quota. `resilience::quota` has real shortages.

use std::process::Command;

use serde_json::{Value, json};
use tribune_integration::{NodeSettings, Program, Request, TestNode, eventually};

use crate::LIMIT;

fn status(node: &TestNode) -> String {
    let mut command = Command::new(Program::under_test().path().unwrap());
    let output = command.args(["status", &format!("-http-addr={}", node.http())]).output().unwrap();
    String::from_utf8(output.stdout).unwrap().split_whitespace().collect::<Vec<_>>().join(" ")
}

#[test]
fn status_names_the_largest_prefix_and_a_deletion_ends_the_refusals() {
    let mut settings = NodeSettings::with_access_control();
    settings.configuration["limits"] = json!({"state_max_bytes": 1 << 20});
    let node = TestNode::start_with(settings).unwrap();
    let operator = node.token("operator", r#"operator = "read""#).unwrap();
    let put = |number: usize| {
        Request::new("PUT", &format!("/v1/kv/jobs/results/{number}"))
            .body(vec![0; 100 << 10])
            .send(node.http())
            .unwrap()
    };
    let refusal = (0..20).map(put).find(|response| response.status != 200).expect("nothing stops the writer");
    assert!(refusal.text().contains("limits.state_max_bytes"), "{}", refusal.text());

    eventually("status warns", LIMIT, || Ok(status(&node).contains("above all jobs/results/"))).unwrap();
    let hidden = Request::new("GET", "/v1/tribune/state-size").header("X-Consul-Token", &operator);
    let hidden: Value = hidden.send(node.http()).unwrap().json().unwrap();
    assert!(hidden["KeyBytes"].as_u64().unwrap() > 900 << 10 && hidden["Prefixes"] == json!([]), "{hidden}");

    Request::new("DELETE", "/v1/kv/jobs/?recurse").send(node.http()).unwrap();
    assert_eq!(put(0).status, 200);
}
