//! Nomad runs a job whose check passes only if its template has read a key.
//!
//! The job uses Nomad's own token with 1.6, the last open-source version. With a later one, it uses workload identities.

use std::fs;
use std::process::Command;

use anyhow::{Result, ensure};
use tribune_integration::agent::contains;
use tribune_integration::machine::{Machine, succeeded};
use tribune_integration::step::{step, wait};

use super::{RunningTool, program};

const NOMAD: &str = "TRIBUNE_TEST_NOMAD";

/// The policy in `docs/integrations/nomad.md`.
const RULES: &str = r#"agent_prefix "" { policy = "read" }
node_prefix "" { policy = "read" }
service_prefix "" { policy = "write" }"#;
/// Without identities, templates read with Nomad's token.
const TEMPLATE_RULE: &str = r#"key "greeting" { policy = "read" }"#;

const IDENTITIES: &str = r#"service_identity {
    aud = ["consul.io"]
    ttl = "1h"
  }
  task_identity {
    aud = ["consul.io"]
    ttl = "1h"
  }"#;

#[test]
#[ignore = "needs Nomad and root; run .ci/suite hashicorp"]
fn a_job_is_discovered_until_it_stops() {
    let server = Machine::new("server").initialized();
    let app = Machine::new("app").joined(&server.invite("-client"));
    let version = step("ask for the version", || succeeded(Command::new(program(NOMAD)).arg("version").output()?));
    let has_identities = !version.starts_with("Nomad v1.6.");
    let rules = if has_identities { RULES.to_owned() } else { format!("{RULES}\n{TEMPLATE_RULE}") };
    let token = step("create a token", || server.operator().create_token("nomad", &rules));
    let agent = start_nomad(&app, &token.secret, has_identities);

    let url = format!("http://{}:4646", app.address);
    let nomad = |arguments: &str| -> Result<String> {
        let mut command = Command::new(program(NOMAD));
        command.args(arguments.split(' ')).current_dir(app.path("")).env_clear().env("NOMAD_ADDR", &url);
        command.env("CONSUL_HTTP_ADDR", app.http().to_string()).env("CONSUL_HTTP_TOKEN", server.management_token());
        succeeded(command.output()?)
    };
    wait("Nomad registers itself", || app.agent().resolves("nomad-client.service", &[&app.address.to_string()]));
    wait("Nomad detects the version", || contains(&nomad("node status -self -verbose")?, &["consul.version = 1.21.4"]));

    if has_identities {
        step("set up identities", || nomad(&format!("setup consul -y -jwks-url={url}/.well-known/jwks.json")));
    }
    step("write the key", || server.run("kv put greeting hello"));
    let job = include_str!("web.nomad.hcl").replace("TASK_LOGIN", if has_identities { "consul {}" } else { "" });
    fs::write(app.path("web.nomad.hcl"), job).unwrap();
    step("run the job", || nomad("job run -detach web.nomad.hcl"));
    wait("the check passes", || app.agent().resolves("web.service", &["10.1.0.1"]));
    if has_identities {
        wait("the service and the task have tokens", || has_workload_tokens(&server, 2));
    }

    step("stop the job", || nomad("job stop -detach web"));
    wait("the service is gone", || app.agent().denies_name("web.service"));
    if has_identities {
        wait("the tokens are deleted", || has_workload_tokens(&server, 0));
    }

    // Nomad would otherwise leave the task's directories mounted.
    wait("the job is collected", || {
        nomad("system gc")?;
        ensure!(fs::read_dir(app.path("nomad/alloc"))?.next().is_none(), "the allocation still has a directory");
        Ok(())
    });
    assert!(!agent.output().contains("please upgrade Consul"), "Nomad cannot parse the version");
}

fn start_nomad(host: &Machine, secret: &str, has_identities: bool) -> RunningTool {
    let configuration = include_str!("nomad.hcl")
        .replace("ADDRESS", &host.address.to_string())
        .replace("AGENT", &host.http().to_string())
        .replace("SECRET", secret)
        .replace("IDENTITIES", if has_identities { IDENTITIES } else { "" })
        .replace("DATA_DIR", &host.path("nomad").to_string_lossy());
    let file = host.path("nomad.hcl");
    fs::write(&file, configuration).unwrap();
    RunningTool::start(NOMAD, &["agent", &format!("-config={}", file.display())], host.path("nomad.log"))
}

fn has_workload_tokens(server: &Machine, expected: usize) -> Result<()> {
    let tokens = server.operator().get("/v1/acl/tokens?authmethod=nomad-workloads")?.json()?;
    ensure!(tokens.as_array().map(Vec::len) == Some(expected), "{tokens}");
    Ok(())
}
