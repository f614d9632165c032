//! A security setting either takes effect or prevents startup.

use serde_json::{Value, json};
use tribune_integration::agent::contains;
use tribune_integration::step::wait;
use tribune_integration::{
    CertificateAuthority, Host, NodeSettings, Ports, Program, Ready, Request, TestNode, eventually, free_port, skip,
};

use crate::LIMIT;

/// An agent on a loopback address of its own.
struct PoolAgent {
    node: TestNode,
    name: String,
    gossip_address: String,
}

impl PoolAgent {
    /// With an authority it is the server of a datacenter of its own, and joins the federation.
    fn start(name: &str, host: &Host, authority: Option<&CertificateAuthority>, more: Value) -> Self {
        let ports = Ports::choose(host).unwrap();
        let mut settings = NodeSettings { host: host.clone(), ready: Ready::Responding, ..NodeSettings::default() };
        match authority {
            Some(authority) => {
                settings.configuration = authority.server(name).unwrap().configuration();
                settings.configuration["datacenter"] = json!(name);
            }
            None => settings.arguments.clear(),
        }

        settings.configuration["node_name"] = json!(name);
        settings.configuration["ports"] = ports.configuration(authority.is_some());
        settings.configuration.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        let (port, query) = if authority.is_some() { (ports.serf_wan, "?wan=1") } else { (ports.serf_lan, "") };
        let gossip_address = format!("{}:{port}{query}", host.address);
        Self { node: TestNode::start_with(settings).unwrap(), name: name.to_owned(), gossip_address }
    }

    fn join(&self, other: &Self) -> bool {
        let request = Request::new("PUT", &format!("/v1/agent/join/{}", other.gossip_address));
        request.send(self.node.http()).unwrap().status == 200
    }

    fn lists(&self, other: &Self) -> bool {
        let query = if self.gossip_address.contains('?') { "?wan=1" } else { "" };
        self.node.get(&format!("/v1/agent/members{query}")).unwrap().text().contains(&format!("\"{}", other.name))
    }
}

fn check_pool_is_confined(setting: &str, authority: Option<&CertificateAuthority>) {
    if Program::under_test().is_consul() {
        return skip("it reports success for a join that it ignores");
    }
    let hosts = [(); 5].map(|()| Host::loopback());
    let allowed = [0, 1, 2].map(|number| format!("{}/32", hosts[number].address));
    let guarded = PoolAgent::start("guarded", &hosts[0], authority, json!({setting: allowed}));
    let member = PoolAgent::start("friend", &hosts[1], authority, json!({}));
    let outsider = PoolAgent::start("outsider", &hosts[3], authority, json!({}));
    assert!(!outsider.join(&guarded) && !guarded.join(&outsider));

    let advertise = if authority.is_some() { "advertise_addr_wan" } else { "advertise_addr" };
    let false_source = PoolAgent::start("source", &hosts[4], authority, json!({advertise: hosts[2].address}));
    let false_address = PoolAgent::start("address", &hosts[2], authority, json!({advertise: hosts[4].address}));
    assert!(!false_source.join(&guarded) && !false_address.join(&guarded) && !guarded.join(&false_address));

    // An allowed member without restrictions cannot introduce forbidden members.
    assert!(outsider.join(&member) && member.join(&guarded));
    eventually("the allowed member is listed", LIMIT, || Ok(guarded.lists(&member))).unwrap();
    assert!(![outsider, false_source, false_address].iter().any(|other| guarded.lists(other)));
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn lan_members_must_be_in_the_allowed_networks() {
    check_pool_is_confined("serf_lan_allowed_cidrs", None);
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn wan_members_must_be_in_the_allowed_networks() {
    let authority = CertificateAuthority::create(&Program::under_test()).unwrap();
    check_pool_is_confined("serf_wan_allowed_cidrs", Some(&authority));
}

#[test]
fn a_server_without_tls_does_not_listen_beyond_loopback() {
    let acl = json!({"enabled": true, "default_policy": "deny"});
    let configuration = json!({"bind_addr": "0.0.0.0", "advertise_addr": "127.0.0.1", "acl": acl});
    let mut node = TestNode::launch(NodeSettings { configuration, ..NodeSettings::default() }).unwrap();
    assert_eq!(node.wait_end().unwrap().code(), Some(78));
    contains(&node.log(), &["RPC port", "`tribune init`", r#"unauthenticated_networks = ["127.0.0.0/8"]"#]).unwrap();
    assert!(!node.data_dir().exists());
}

#[test]
fn a_changed_gossip_key_prevents_startup_unless_the_keyring_has_had_it() {
    const FIRST: &str = "AQEBAQEBAQEBAQEBAQEBAQ==";
    const SECOND: &str = "AgICAgICAgICAgICAgICAg==";
    let configuration = json!({"encrypt": FIRST});
    let mut node = TestNode::start_with(NodeSettings { configuration, ..NodeSettings::default() }).unwrap();
    node.kill().unwrap();
    node.configure(&json!({"encrypt": SECOND})).unwrap();
    let (status, log) = node.start_refused().unwrap();
    assert_eq!(status.code(), Some(78));
    contains(&log, &["encrypt was changed", "tribune keyring"]).unwrap();

    // After the advised rotation, the agent starts whether or not the file is updated.
    node.configure(&json!({"encrypt": FIRST})).unwrap();
    node.restart().unwrap();
    for (method, key) in [("POST", SECOND), ("PUT", SECOND), ("DELETE", FIRST)] {
        let request = Request::new(method, "/v1/operator/keyring").body(json!({"Key": key}).to_string());
        assert_eq!(request.send(node.http()).unwrap().status, 200, "{method}");
    }
    for key in [FIRST, SECOND] {
        node.kill().unwrap();
        node.configure(&json!({"encrypt": key})).unwrap();
        node.restart().unwrap();
        assert_eq!(node.json("/v1/operator/keyring").unwrap()[0]["Keys"], json!({SECOND: 1}));
    }
}

#[test]
fn the_ca_of_a_checked_service_admits_no_node() {
    let [own, foreign] = [(); 2].map(|()| CertificateAuthority::create(&Program::under_test()).unwrap());
    let https_port = free_port().unwrap();
    let service_certificate = foreign.server("dc1").unwrap();
    let https = json!({"cert_file": service_certificate.certificate, "key_file": service_certificate.key});
    let configuration = json!({"ports": {"https": https_port}, "tls": {"https": https}});
    let _service = TestNode::start_with(NodeSettings { configuration, ..NodeSettings::default() }).unwrap();

    let ports = Ports::choose(&Host::local()).unwrap();
    let mut configuration = own.server("dc1").unwrap().configuration();
    configuration["ports"] = ports.configuration(false);
    let url = format!("https://localhost:{https_port}/v1/status/leader");
    configuration["check"] = json!({"name": "tls", "http": url, "interval": "1s"});
    let mut server = TestNode::start_with(NodeSettings { configuration, ..NodeSettings::default() }).unwrap();
    let check = |server: &TestNode| Ok::<_, anyhow::Error>(server.json("/v1/agent/checks")?["tls"].to_string());
    wait("the check names the setting", || contains(&check(&server)?, &["UnknownIssuer", "check_ca_bundle"]));
    assert!(!check(&server).unwrap().contains("ca_file"));

    server.configure(&json!({"check_ca_bundle": service_certificate.authority})).unwrap();
    assert_eq!(server.put("/v1/agent/reload", &Value::Null).unwrap().text(), "");
    wait("the check passes", || contains(&check(&server)?, &[r#""Status":"passing""#]));

    // This agent trusts the server, so only the server can be the one that refuses.
    let mut configuration = foreign.client("dc1").unwrap().configuration();
    configuration["ca_file"] = json!(own.client("dc1").unwrap().authority);
    configuration["node_name"] = json!("outsider");
    configuration["retry_join"] = json!([format!("127.0.0.1:{}", ports.serf_lan)]);
    let settings =
        NodeSettings { configuration, arguments: Vec::new(), ready: Ready::Responding, ..Default::default() };
    let outsider = TestNode::start_with(settings).unwrap();
    wait("its certificate is refused", || contains(&outsider.log(), &["does not trust the CA that issued our"]));
}

#[test]
fn port_zero_turns_an_interface_off() {
    let configuration = json!({"ports": {"http": 0, "dns": 0}});
    let node = TestNode::launch(NodeSettings { configuration, ..NodeSettings::default() }).unwrap();
    eventually("the banner is printed", LIMIT, || Ok(node.log().contains("Cluster Addr"))).unwrap();
    assert!(node.log().contains("(HTTP: -1, HTTPS: -1, gRPC: -1, DNS: -1)"), "{}", node.log());
}

#[test]
fn the_variables_of_the_container_image_configure_the_agent() {
    if Program::under_test().is_consul() {
        return skip("a script in its image reads them");
    }
    let with = |variables: &[String]| NodeSettings {
        wrapper: [&["env".to_owned()][..], variables].concat(),
        ready: Ready::Responding,
        ..NodeSettings::default()
    };

    let deny = json!({"acl": {"enabled": true, "default_policy": "deny"}});
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("acl.json"), deny.to_string()).unwrap();
    for variable in [format!("CONSUL_LOCAL_CONFIG={deny}"), format!("CONSUL_CONFIG_DIR={}", dir.path().display())] {
        let node = TestNode::start_with(with(&[variable, "CONSUL_BIND_INTERFACE=lo".to_owned()])).unwrap();
        assert_eq!(node.get("/v1/agent/self").unwrap().status, 403);
    }
    for (variable, error) in
        [("CONSUL_LOCAL_CONFIG={\"acl\": ", "CONSUL_LOCAL_CONFIG"), ("CONSUL_CONFIG_DIR=/nonexistent", "/nonexistent")]
    {
        let mut node = TestNode::launch(with(&[variable.to_owned()])).unwrap();
        assert!(!node.wait_end().unwrap().success() && node.log().contains(error), "{}", node.log());
    }
    let node = TestNode::launch(with(&["CONSUL_BIND_INTERFACE=missing0".to_owned()])).unwrap();
    let waits = || contains(&node.log(), &["Waiting for an address that matches bind_addr", "CONSUL_BIND_INTERFACE"]);
    wait("it waits for the interface", waits);
    assert!(node.get("/v1/agent/self").is_err());
}

#[test]
fn allow_write_http_from_covers_every_write() {
    let configuration = json!({"http_config": {"allow_write_http_from": ["192.0.2.0/24"]}});
    let node = TestNode::start_with(NodeSettings { configuration, ..NodeSettings::default() }).unwrap();
    for path in ["/v1/kv/a", "/v1/catalog/register", "/v1/txn", "/v1/agent/service/register"] {
        let response = Request::new("PUT", path).body("{}").send(node.http()).unwrap();
        assert_eq!((response.status, response.text().as_str()), (403, "Access is restricted"), "{path}");
    }
}
