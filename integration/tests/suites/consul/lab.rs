//! A datacenter of Consul with TLS between its agents and default-deny ACLs, and Tribune's agents on the same hosts.

use std::path::PathBuf;
use std::sync::Arc;

use serde_json::{Value, json};
use tribune_integration::{
    CertificateAuthority, ClusterSettings, NodeLocation, Program, TestCluster, eventually, merge_json,
};

use crate::fixtures::token_api::{Api, LIMIT};

/// The management token. Only Consul's configuration has it.
pub(crate) const ROOT: &str = "11111111-bbbb-4000-8000-000000000001";

/// The token of the applications.
pub(crate) const APP: &str = "33333333-bbbb-4000-8000-000000000003";

const AGENT: &str = "44444444-bbbb-4000-8000-000000000004";

const DISCOVERY_RULES: &str = r#"node_prefix "" { policy = "read" } service_prefix "" { policy = "read" }"#;

const APP_RULES: &str = r#"key_prefix "app/" { policy = "write" } session_prefix "" { policy = "write" }
    service_prefix "" { policy = "write" } node_prefix "" { policy = "read" }"#;

/// Returns the Consul binary in `TRIBUNE_TEST_CONSUL`.
pub(crate) fn consul() -> Program {
    let path = std::env::var_os("TRIBUNE_TEST_CONSUL").expect("set TRIBUNE_TEST_CONSUL to the path of Consul");
    Program::Consul(path.into())
}

pub(crate) fn has_length(length: usize) -> impl Fn(&Value) -> bool {
    move |list| list.as_array().is_some_and(|list| list.len() == length)
}

/// Where client agents get their certificates.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ClientCertificate {
    File,
    AutoEncrypt,
}

/// The hosts of one datacenter: servers first, then one client agent.
pub(crate) struct Site {
    pub(crate) consul: TestCluster,
    /// Owns the certificate files.
    pub(crate) authority: Arc<CertificateAuthority>,
    certificate: ClientCertificate,
    settings: ClusterSettings,
    /// Each host's configuration for both products.
    shared: Vec<Value>,
    /// Where Tribune's agents listen.
    pub(crate) locations: Vec<NodeLocation>,
}

impl Site {
    /// Starts Consul in the primary datacenter, `dc1`.
    pub(crate) fn start(servers: usize) -> Self {
        Self::start_with(servers, ClientCertificate::File)
    }

    /// Like [`Self::start`], with a choice that the secondary datacenters share.
    pub(crate) fn start_with(servers: usize, certificate: ClientCertificate) -> Self {
        let authority = Arc::new(CertificateAuthority::create(&Program::Tribune).unwrap());
        Self::start_primary("dc1", servers, authority, certificate)
    }

    /// Starts Consul in a datacenter that has its own ACLs, and the CA of `other`.
    pub(crate) fn start_independent(name: &str, other: &Self) -> Self {
        Self::start_primary(name, 1, other.authority.clone(), other.certificate)
    }

    fn start_primary(
        name: &str,
        servers: usize,
        authority: Arc<CertificateAuthority>,
        certificate: ClientCertificate,
    ) -> Self {
        let site = Self::launch(name, servers, authority, certificate, &json!({"primary_datacenter": name}));
        let root = site.consul_api(0);
        root.wait_for("/v1/acl/policies", |policies| policies.get(0).is_some());
        for (name, rules) in
            [("discovery", DISCOVERY_RULES), ("app", APP_RULES), ("agent", r#"node_prefix "" { policy = "write" }"#)]
        {
            root.put("/v1/acl/policy", &json!({"Name": name, "Rules": rules}));
        }
        root.put("/v1/acl/token/00000000-0000-0000-0000-000000000002", &json!({"Policies": [{"Name": "discovery"}]}));
        root.put("/v1/acl/token", &json!({"SecretID": APP, "Policies": [{"Name": "app"}]}));
        root.put("/v1/acl/token", &json!({"SecretID": AGENT, "Policies": [{"Name": "agent"}, {"Name": "discovery"}]}));
        site.set_agent_tokens();
        site
    }

    /// Starts Consul in a secondary datacenter of `primary`.
    pub(crate) fn start_secondary(name: &str, primary: &Self) -> Self {
        let acl = json!({"enable_token_replication": true, "tokens": {"replication": ROOT}});
        let site = Self::launch(name, 1, primary.authority.clone(), primary.certificate, &json!({"acl": acl}));
        let NodeLocation { host, ports } = primary.consul.location(0);
        let join = format!("/v1/agent/join/{}:{}?wan=1", host.address, ports.serf_wan);
        let recovery = Api(site.consul.http(0), "recovery");
        eventually("the join", LIMIT, || Ok(recovery.try_send("PUT", &join, "").is_ok_and(|it| it.status == 200)))
            .unwrap();
        site.consul_api(0).wait_for("/v1/acl/replication", |status| status["ReplicatedTokenIndex"].as_u64() > Some(0));
        site.set_agent_tokens();
        site
    }

    fn launch(
        name: &str,
        servers: usize,
        authority: Arc<CertificateAuthority>,
        certificate: ClientCertificate,
        extra: &Value,
    ) -> Self {
        let acl = json!({"enabled": true, "default_policy": "deny", "enable_token_persistence": true, "tokens": {"agent_recovery": "recovery"}});
        let mut configuration =
            json!({"acl": acl, "primary_datacenter": "dc1", "encrypt": "pUqJrVyVRj5jsiYEkM/tFQYfWyJIv4s3XkvDwy7Cu5s="});
        merge_json(&mut configuration, extra);
        let datacenter = name.to_owned();
        let label = name.to_owned();
        let mut settings = ClusterSettings {
            program: consul(),
            datacenter,
            label,
            servers,
            clients: 1,
            configuration,
            federated: true,
            ..Default::default()
        };
        let mut of_consul = settings.locations().unwrap();
        settings.hosts = of_consul.iter().map(|location| location.host.clone()).collect();

        let files = (0..=servers).map(|at| if at < servers { authority.server(name) } else { authority.client(name) });
        let mut shared: Vec<_> = files.map(|files| files.unwrap().configuration()).collect();
        if certificate == ClientCertificate::AutoEncrypt {
            for server in &mut shared[..servers] {
                server["auto_encrypt"] = json!({"allow_tls": true});
            }
            // Consul's agent does not start without a certificate, so the API cannot give it its first token.
            shared[servers] = json!({
                "ca_file": shared[0]["ca_file"], "verify_outgoing": true, "verify_server_hostname": true,
                "auto_encrypt": {"tls": true}, "acl": {"tokens": {"agent": AGENT}},
            });
            // It asks the hosts in `retry_join` at its own server port.
            of_consul[servers].ports.server = of_consul[0].ports.server;
        }
        // Peerings need the gRPC port.
        let only_consul = |_| {
            json!({
                "acl": {"tokens": {"initial_management": ROOT}}, "performance": {"raft_multiplier": 3},
                "ports": {"grpc_tls": tribune_integration::free_port().unwrap()},
            })
        };
        let consul = TestCluster::launch(settings.clone(), of_consul, &merged(&shared, only_consul)).unwrap();
        Self {
            consul,
            locations: settings.locations().unwrap(),
            settings: ClusterSettings { program: Program::Tribune, ..settings },
            shared,
            authority,
            certificate,
        }
    }

    /// Sets the agent token through the API, so that only Consul's data directory has it.
    fn set_agent_tokens(&self) {
        for host in 0..self.shared.len() {
            let api = self.consul_api(host);
            api.wait_for("/v1/acl/token/self", |token| token["SecretID"] == ROOT);
            api.put("/v1/agent/token/agent", &json!({"Token": AGENT}));
        }
        self.consul_api(0).wait_for("/v1/health/state/passing", has_length(self.shared.len()));
    }

    /// Selects the build that Tribune's agents start with.
    pub(crate) fn with_program(mut self, program: Program) -> Self {
        self.settings.program = program;
        self
    }

    /// Returns the number of the host with the client agent.
    pub(crate) fn client(&self) -> usize {
        self.settings.servers
    }

    pub(crate) fn consul_api(&self, host: usize) -> Api {
        Api(self.consul.http(host), ROOT)
    }

    /// Starts Tribune's agents in front of Consul's, with `extra` in their configuration.
    pub(crate) fn start_proxies(&self, extra: &Value) -> TestCluster {
        let mut tribune = self.launch_tribune(self.settings.clone(), |host| {
            let NodeLocation { host: machine, ports } = self.consul.location(host);
            let http = format!("{}:{}", machine.address, ports.http);
            let dns = format!("{}:{}", machine.address, ports.dns);
            let mut configuration =
                json!({"takeover": {"http": http, "dns": dns, "data_dir": self.consul.node(host).data_dir()}});
            merge_json(&mut configuration, extra);
            configuration
        });
        (0..self.shared.len()).for_each(|host| tribune.node_mut(host).wait_ready().unwrap());

        // The check needs a leader that sees all members.
        let root = Api(tribune.http(self.client()), ROOT);
        let is_formed = || root.cli(&["takeover", "check"]).unwrap_or_else(|text| text);
        let formed = eventually("Tribune's agents have joined", LIMIT, || {
            let text = is_formed();
            Ok(text.contains("can move")
                && !text.contains("without a Tribune proxy")
                && !text.contains("did not respond"))
        });
        formed.unwrap_or_else(|error| panic!("{error}\n{}", tribune.log_tails()));
        tribune
    }

    /// Starts Tribune's servers on `data_dirs`. The client agent is configured, but not running.
    pub(crate) fn start_servers_on(&self, data_dirs: &[PathBuf], extra: &Value) -> TestCluster {
        let settings = ClusterSettings { data_dirs: data_dirs.to_vec(), ..self.settings.clone() };
        // An invalid port stops the client agent before it has done anything.
        let mut tribune = self.launch_tribune(settings, |host| {
            if host == self.client() { json!({"ports": {"http": "none"}}) } else { extra.clone() }
        });
        let client = tribune.node_mut(self.client());
        client.wait_end().unwrap();
        client.configure(&json!({"ports": {"http": self.locations[self.client()].ports.http}})).unwrap();
        tribune
    }

    fn launch_tribune(&self, settings: ClusterSettings, extra: impl Fn(usize) -> Value) -> TestCluster {
        let configurations = merged(&merged(&self.shared, |_| json!({"performance": {"raft_multiplier": 7}})), extra);
        TestCluster::launch(settings, self.locations.clone(), &configurations).unwrap()
    }
}

fn merged(base: &[Value], extra: impl Fn(usize) -> Value) -> Vec<Value> {
    let merge = |(host, base): (usize, &Value)| {
        let mut configuration = base.clone();
        merge_json(&mut configuration, &extra(host));
        configuration
    };
    base.iter().enumerate().map(merge).collect()
}

/// The registry that an agent of Tribune sends requests to, and whether it holds them.
#[derive(Debug, PartialEq)]
pub(crate) struct AgentRoute {
    registry: String,
    pub(crate) is_paused: bool,
}

impl AgentRoute {
    pub(crate) fn open(registry: &str) -> Self {
        Self { registry: registry.to_owned(), is_paused: false }
    }
}

pub(crate) fn route(tribune: &TestCluster, host: usize) -> AgentRoute {
    let route = Api(tribune.http(host), "").get("/v1/tribune/takeover");
    AgentRoute { registry: route["Registry"].as_str().unwrap().to_owned(), is_paused: route["Paused"] == true }
}
