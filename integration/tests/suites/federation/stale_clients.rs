//! Unmodified HTTP clients that start during a partition find the services of the unreachable datacenter.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, ensure};
use serde_json::json;
use tribune_integration::Client;
use tribune_integration::agent::NO_SERVER;
use tribune_integration::step::{step, wait};

use super::lab::{Lab, single, with_client};
use super::site_copy::allow_copying;
use crate::docs::clients::prometheus::{Prometheus, find_prometheus};

/// A loopback address, because Prometheus connects to it.
const WEB: &str = "127.0.0.9";

#[test]
#[ignore = "needs a client; run .ci/suite federation"]
fn prometheus_finds_remote_targets_with_default_settings() {
    let program = find_prometheus();
    let lab = start_partitioned();
    let jobs = [("server", 0), ("client", 1)];
    let scrape_configs = jobs.map(|(job, agent)| {
        let discovery = json!({"server": lab.dc(1).http(agent), "token": lab.management_token(1), "datacenter": "dc1"});
        json!({"job_name": job, "consul_sd_configs": [discovery]})
    });
    let prometheus = Prometheus::start(&program, lab.dc(1).node(0).dir(), &json!({"scrape_configs": scrape_configs}));

    for (job, _) in jobs {
        let expected = format!("{job} {WEB}:80 ");
        wait("Prometheus has the remote target", || {
            let targets = prometheus.targets().context("Prometheus is starting")?;
            ensure!(targets.iter().any(|target| target.starts_with(&expected)), "{job}: {targets:?}");
            Ok(())
        });
    }
}

#[test]
#[ignore = "needs a client; run .ci/suite federation"]
fn consul_template_renders_remote_instances_with_a_larger_max_stale() {
    const TEMPLATE: &str = r#"{{ range services "@dc1" }}{{ .Name }} {{ end }}
{{- range service "absent@dc1" }}{{ .Address }}{{ end }}
{{- range service "web@dc1" }}{{ .Address }}:{{ .Port }}{{ end }}"#;
    let program = std::env::var_os("TRIBUNE_TEST_CONSUL_TEMPLATE").map(PathBuf::from);
    let program =
        program.expect("run .ci/suite federation, or set TRIBUNE_TEST_CONSUL_TEMPLATE to the path of consul-template");
    let lab = start_partitioned();

    for agent in 0..2 {
        let node = lab.dc(1).node(agent);
        let [template, output, log] = ["web.tpl", "web.txt", "consul-template.log"].map(|name| node.dir().join(name));
        fs::write(&template, TEMPLATE).unwrap();
        let arguments = [
            format!("-consul-addr={}", node.http()),
            format!("-consul-token={}", lab.management_token(1)),
            format!("-template={}:{}", template.display(), output.display()),
            "-max-stale=1h".to_owned(),
        ];
        let _client = Client::start(&program, &arguments.each_ref().map(String::as_str), &log).unwrap();
        wait("consul-template renders the remote instance", || {
            let rendered = fs::read_to_string(&output).unwrap_or_default();
            ensure!(rendered == format!("consul web {WEB}:80"), "{rendered:?}\n{}", fs::read_to_string(&log)?);
            Ok(())
        });
    }
}

/// Returns two datacenters that were partitioned before any lookup of the instance in dc1.
fn start_partitioned() -> Lab {
    let lab = Lab::invite([single("dc1"), with_client("dc2")]);
    let [dc1, dc2] = lab.operators();
    step("register", || dc1.register("web", WEB));
    allow_copying(&[(&dc2, "dc1")]);
    step("isolate dc1", || lab.isolate(0));
    wait("forwarded reads fail", || dc2.fails("GET", "/v1/catalog/nodes?dc=dc1", 500, NO_SERVER));
    lab
}
