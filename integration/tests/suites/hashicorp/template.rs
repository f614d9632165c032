//! consul-template follows keys, nodes and instances.

use std::fs;

use anyhow::ensure;
use serde_json::json;
use tribune_integration::machine::Machine;
use tribune_integration::step::{step, wait};

use super::RunningTool;

const TEMPLATE: &str = r#"{{ datacenters }} {{ with node }}{{ .Node.Node }}{{ end }} {{ keyOrDefault "limit" "none" }}
{{- range service "web" }} {{ .Address }}{{ end }}"#;

#[test]
#[ignore = "needs consul-template; run .ci/suite hashicorp"]
fn a_template_follows_keys_and_health() {
    let server = Machine::new("server").initialized();
    let app = Machine::new("app").joined(&server.invite("-client"));
    let operator = server.operator();

    fs::write(app.path("template"), TEMPLATE).unwrap();
    let arguments = [
        format!("-consul-addr={}", app.http()),
        format!("-consul-token={}", server.management_token()),
        format!("-template={}:{}", app.path("template").display(), app.path("rendered").display()),
    ];
    let arguments = arguments.each_ref().map(String::as_str);
    let _tool = RunningTool::start("TRIBUNE_TEST_CONSUL_TEMPLATE", &arguments, app.path("template.log"));
    let wait_for = |expected: &str| {
        wait(expected, || {
            let rendered = fs::read_to_string(app.path("rendered"))?;
            ensure!(rendered == expected, "{rendered:?}");
            Ok(())
        });
    };
    wait_for("[dc1] app none");

    step("write the key", || operator.ok("PUT", "/v1/kv/limit", &json!(5)));
    step("register", || operator.register("web", "10.1.0.1"));
    wait_for("[dc1] app 5 10.1.0.1");

    step("fail the check", || operator.set_health("web", "10.1.0.1", "critical"));
    wait_for("[dc1] app 5");
}
