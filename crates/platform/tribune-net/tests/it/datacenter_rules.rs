//! Tests that certificates without a role name are accepted only within their own datacenter.

use std::sync::Arc;

use tribune_core::CallError;
use tribune_net::ca::CertificateHolder;
use tribune_net::{AgentKey, ClientAuth, DatacenterRules, NodeClient, PeerRefusals, PeerRole, TlsCredentials};

use crate::node::{Node, eventually, fetch};
use crate::pki::{self, CustomCertificate, ca_params, dc, root};

fn rules() -> DatacenterRules {
    DatacenterRules {
        datacenter: dc("dc1"),
        issues_certificates: false,
        awaits_certificate: false,
        has_own_ca: false,
        host_role: None,
    }
}

fn issuing_server(ca: &tribune_net::ca::CertificateAndKey) -> TlsCredentials {
    let server = pki::server(ca, "dc1");
    server.set_rules(DatacenterRules { issues_certificates: true, ..rules() });
    server
}

fn of_dc1() -> ClientAuth {
    ClientAuth::Node(Some(dc("dc1")))
}

#[tokio::test]
async fn server_issued_certificate_grants_client_role() {
    let ca = pki::ca();
    let first = issuing_server(&ca);
    let second = issuing_server(&ca);
    let node = Node::tls(&first, of_dc1()).await;
    let other = Node::tls(&second, of_dc1()).await;
    let agent = pki::from_pem(&ca.certificate, None).unwrap();
    agent.set_rules(DatacenterRules { awaits_certificate: true, ..rules() });
    let dialer = NodeClient::tls(agent.clone(), true);
    let early = fetch(&dialer, &node.endpoint("dc1"), "/who").await;
    assert!(matches!(early, Err(CallError::NotSent(_))), "{early:?}");
    assert_eq!(fetch(&dialer.clone().without_certificate(), &node.endpoint("dc1"), "/who").await.unwrap(), "nobody");

    let key = AgentKey::generate().unwrap();
    let chain = first.issue_certificate(&dc("dc1"), &key.public_key()).unwrap();
    agent.install_certificate(&key, chain).unwrap();
    for node in [&node, &other] {
        assert_eq!(fetch(&dialer, &node.endpoint("dc1"), "/who").await.unwrap(), "client dc1");
    }

    // The certificate is valid only in this datacenter, and cannot issue others.
    let strict = Node::tls(&pki::server(&ca, "dc1"), of_dc1()).await;
    let between = Node::tls(&first, ClientAuth::Server(None)).await;
    let https = Node::tls(&first, ClientAuth::Required).await;
    for node in [&strict, &between, &https] {
        let refused = fetch(&dialer, &node.endpoint("dc1"), "/who").await.unwrap_err();
        assert!(refused.reason().contains("server-issued certificate (auto_encrypt)"), "{refused}");
    }

    let forged = pki::from_pem(&ca.certificate, None).unwrap();
    let key = AgentKey::generate().unwrap();
    forged.install_certificate(&key, agent.issue_certificate(&dc("dc1"), &key.public_key()).unwrap()).unwrap();
    assert!(fetch(&NodeClient::tls(forged, true), &node.endpoint("dc1"), "/who").await.is_err());

    let elsewhere = pki::from_pem(&ca.certificate, None).unwrap();
    let key = AgentKey::generate().unwrap();
    let chain = pki::server(&ca, "dc2").issue_certificate(&dc("dc1"), &key.public_key()).unwrap();
    elsewhere.install_certificate(&key, chain).unwrap();
    assert!(fetch(&NodeClient::tls(elsewhere, true), &node.endpoint("dc1"), "/who").await.is_err());
}

#[tokio::test]
async fn host_certificate_grants_role_of_matching_member() {
    let company = root(ca_params("company"));
    let host_role = |names: &[String]| match names.first().map(String::as_str) {
        Some("db1.example.com") => Some(PeerRole::Server),
        Some("web7.example.com") => Some(PeerRole::Client),
        _ => None,
    };

    let of = |name: &str, accepts_hosts: bool| {
        let own = CustomCertificate::named(&[name]).signed_by(&company);
        let tls = pki::from_pem(&company.pem(), Some(&own)).unwrap();
        let host_role = accepts_hosts.then_some(Arc::new(host_role) as tribune_net::HostRole);
        tls.set_rules(DatacenterRules { host_role, ..rules() });
        tls
    };

    let node = Node::tls(&of("db1.example.com", true), of_dc1()).await;
    let to = node.endpoint("dc1");
    let identity_of =
        async |name: &str, accepts: bool| fetch(&NodeClient::tls(of(name, accepts), true), &to, "/who").await;
    assert_eq!(identity_of("web7.example.com", true).await.unwrap(), "client dc1");
    assert_eq!(identity_of("db1.example.com", true).await.unwrap(), "server dc1");
    assert!(identity_of("printer.example.com", true).await.is_err(), "the host is not a member");
    assert!(identity_of("web7.example.com", false).await.is_err(), "the name of a role is wanted of the server");

    let person = CustomCertificate::named(&["db1.example.com", "cli.dc1.consul"]).signed_by(&company);
    let person = NodeClient::tls(pki::from_pem(&company.pem(), Some(&person)).unwrap(), false);
    assert!(fetch(&person, &to, "/who").await.is_err(), "a role certificate is not a host certificate");
    // The host certificate of a client agent does not grant the server role.
    let node = Node::tls(&of("web7.example.com", true), of_dc1()).await;
    assert!(fetch(&NodeClient::tls(of("db1.example.com", true), true), &node.endpoint("dc1"), "/").await.is_err());
    let between = Node::tls(&of("db1.example.com", true), ClientAuth::Server(None)).await;
    assert!(fetch(&NodeClient::tls(of("db1.example.com", true), true), &between.endpoint("dc1"), "/").await.is_err());
}

/// Many companies use one CA for all their hosts, and members declare their own roles.
#[tokio::test]
async fn server_with_role_certificate_denies_server_role_to_hosts() {
    let company = root(ca_params("company"));
    let of = |name: &str| {
        let tls = pki::from_pem(&company.pem(), Some(&CustomCertificate::named(&[name]).signed_by(&company))).unwrap();
        let host_role: tribune_net::HostRole = Arc::new(|names: &[String]| names.first().map(|_| PeerRole::Server));
        tls.set_rules(DatacenterRules { host_role: Some(host_role), ..rules() });
        tls
    };

    let server = of("server.dc1.consul");
    let host = of("web7.example.com");
    let node = Node::tls(&server, of_dc1()).await;
    let identity_of = fetch(&NodeClient::tls(host.clone(), true), &node.endpoint("dc1"), "/who").await;
    assert_eq!(identity_of.unwrap(), "client dc1");

    let pretender = Node::tls(&host, of_dc1()).await;
    let refused = fetch(&NodeClient::tls(server, true), &pretender.endpoint("dc1"), "/").await.unwrap_err();
    assert!(refused.reason().contains("[web7.example.com], which does not grant the server role"), "{refused}");
    // Client agents have nothing to compare with.
    fetch(&NodeClient::tls(of("client.dc1.consul"), true), &pretender.endpoint("dc1"), "/").await.unwrap();
}

#[tokio::test]
async fn host_names_come_from_san_or_common_name() {
    let company = root(ca_params("company"));
    let hosts =
        |names: &[String]| (names == ["db1.example.com"] || names == ["db1.hosts.consul"]).then_some(PeerRole::Client);
    let tls = |own: CustomCertificate| {
        let tls = pki::from_pem(&company.pem(), Some(&own.signed_by(&company))).unwrap();
        tls.set_rules(DatacenterRules { host_role: Some(Arc::new(hosts)), ..rules() });
        tls
    };

    let node = Node::tls(&tls(CustomCertificate::named(&["server.dc1.consul"])), of_dc1()).await;
    let identity_of = async |own: CustomCertificate| {
        let identity_of = fetch(&NodeClient::tls(tls(own), true), &node.endpoint("dc1"), "/who").await;
        identity_of.map_err(|error| error.reason().to_owned())
    };
    let titled = |name: &str| {
        let title = |it: &mut rcgen::CertificateParams| it.distinguished_name.push(rcgen::DnType::CommonName, name);
        CustomCertificate::named(&[]).with(title)
    };

    for own in [
        CustomCertificate::named(&["DB1.example.com", "localhost", "*.example.com"]),
        CustomCertificate::named(&["db1.example.com", "consul.service.consul"]),
        CustomCertificate::named(&["db1.hosts.consul"]),
        titled("db1.example.com"),
    ] {
        assert_eq!(identity_of(own).await.unwrap(), "client dc1");
    }

    for own in [
        CustomCertificate::named(&["db1.example.com", "client.dc2.consul"]),
        CustomCertificate::named(&["*.example.com"]),
        titled("a person"),
    ] {
        identity_of(own).await.unwrap_err();
    }
}

#[tokio::test]
async fn invalid_optional_certificate_is_treated_as_anonymous() {
    let company = root(ca_params("company"));
    let over =
        |params: &mut rcgen::CertificateParams| params.not_after = (std::time::SystemTime::now() - pki::DAY / 2).into();
    let of_servers = |params: &mut rcgen::CertificateParams| {
        params.extended_key_usages = vec![rcgen::ExtendedKeyUsagePurpose::ServerAuth];
    };
    let server =
        |change: fn(&mut rcgen::CertificateParams)| CustomCertificate::named(&["server.dc1.consul"]).with(change);
    let client = || CustomCertificate::named(&["client.dc1.consul"]);
    let tls = |own: CustomCertificate| pki::from_pem(&company.pem(), Some(&own.signed_by(&company))).unwrap();
    let node = Node::tls(&tls(server(of_servers)), ClientAuth::Optional).await;
    let identity_of =
        async |tls: TlsCredentials| fetch(&NodeClient::tls(tls, true), &node.endpoint("dc1"), "/who").await;
    assert_eq!(identity_of(tls(client().with(over))).await.unwrap(), "nobody");

    let untrusted = pki::issued(&pki::ca(), CertificateHolder::Client, "dc1");
    assert_eq!(identity_of(pki::from_pem(&company.pem(), Some(&untrusted)).unwrap()).await.unwrap(), "nobody");
    assert_eq!(identity_of(tls(client().with(of_servers))).await.unwrap(), "client dc1");
    // Servers must authenticate, but a certificate with only the serverAuth usage is enough.
    assert_eq!(identity_of(tls(server(of_servers))).await.unwrap(), "server dc1");
    assert!(identity_of(tls(server(over))).await.is_err());
}

#[tokio::test]
async fn issued_certificate_expires_with_issuer() {
    let company = root(ca_params("company"));
    let own = CustomCertificate::named(&["server.dc1.consul"]).signed_by(&company);
    let server = pki::from_pem(&company.pem(), Some(&own)).unwrap();
    let agent = pki::from_pem(&company.pem(), None).unwrap();
    let key = AgentKey::generate().unwrap();
    agent.install_certificate(&key, server.issue_certificate(&dc("dc1"), &key.public_key()).unwrap()).unwrap();
    assert_eq!(agent.expiry(), server.expiry());
}

#[tokio::test]
async fn rejected_node_records_reason() {
    let ca = pki::ca();
    let node = Node::tls(&pki::server(&ca, "dc1"), of_dc1()).await;
    let reason = async |tls: Option<TlsCredentials>| {
        let refusals = PeerRefusals::default();
        let dialer =
            tls.map_or_else(NodeClient::plain, |tls| NodeClient::tls(tls, true)).with_refusals(refusals.clone());
        fetch(&dialer, &node.endpoint("dc1"), "/").await.unwrap_err();
        refusals.current().remove(&node.address).unwrap_or_default()
    };

    let text = reason(Some(pki::from_pem(&ca.certificate, None).unwrap())).await;
    assert!(text.contains("this node has none: set cert_file and key_file"), "{text}");
    let untrusted = pki::issued(&pki::ca(), CertificateHolder::Client, "dc1");
    let text = reason(Some(pki::tls(&ca, &untrusted))).await;
    assert!(text.contains("its ca_file must contain the CA of our cert_file"), "{text}");

    let text = reason(Some(pki::server(&ca, "dc2"))).await;
    assert!(text.contains("does not identify this node as a server or client agent of that datacenter"), "{text}");
    let text = reason(Some(pki::tls(&ca, &pki::issued(&ca, CertificateHolder::Cli, "dc1")))).await;
    assert!(text.contains("does not identify this node as"), "{text}");

    let company = root(ca_params("company"));
    let of_servers = CustomCertificate::named(&["client.dc1.consul"])
        .with(|it| _ = it.extended_key_usages.pop())
        .signed_by(&company);
    let authorities = format!("{}{}", ca.certificate, company.pem());
    let node = Node::tls(
        &pki::from_pem(&authorities, Some(&pki::issued(&ca, CertificateHolder::Server, "dc1"))).unwrap(),
        of_dc1(),
    )
    .await;

    let refused = fetch(
        &NodeClient::tls(pki::from_pem(&authorities, Some(&of_servers)).unwrap(), true),
        &node.endpoint("dc1"),
        "/",
    )
    .await;
    assert!(refused.unwrap_err().reason().contains("it needs the extended key usage clientAuth"));

    let text = reason(None).await;
    assert!(text.contains("the peer uses TLS but this node does not: set ca_file"), "{text}");
    let early = root(pki::with_time(ca_params("early"), pki::DAY, pki::DAY * 2));
    let text = reason(Some(pki::from_pem(&early.pem(), None).unwrap())).await;
    assert!(text.contains("not valid yet: correct this host's clock"), "{text}");
}

#[tokio::test]
async fn successful_connection_clears_rejection() {
    let ca = pki::ca();
    let node = Node::tls(&pki::server(&ca, "dc1"), of_dc1()).await;
    let tls = pki::tls(&ca, &pki::issued(&pki::ca(), CertificateHolder::Client, "dc1"));
    let refusals = PeerRefusals::default();
    let dialer = NodeClient::tls(tls.clone(), true).with_refusals(refusals.clone());
    fetch(&dialer, &node.endpoint("dc1"), "/").await.unwrap_err();
    assert!(refusals.is_refused_by(node.address));
    pki::replace(&tls, &ca.certificate, &pki::issued(&ca, CertificateHolder::Client, "dc1"));
    fetch(&dialer, &node.endpoint("dc1"), "/").await.unwrap();
    eventually("the refusal is forgotten", || refusals.current().is_empty()).await;
}

/// `openssl req -x509` marks its output as a CA certificate, and many operators copy that one to all hosts.
#[tokio::test]
async fn nodes_can_share_one_self_signed_certificate() {
    let of_host = |names: &[&str]| {
        CustomCertificate { params: ca_params("shared") }.with(|it| it.subject_alt_names = dns_names(names))
    };
    let tls = |own: &tribune_net::ca::CertificateAndKey| {
        let tls = pki::from_pem(&own.certificate, Some(own)).unwrap();
        tls.set_rules(DatacenterRules { host_role: Some(Arc::new(|_: &[String]| None)), ..rules() });
        tls
    };
    let shared = tls(&of_host(&["localhost"]).self_signed());
    let node = Node::tls(&shared, of_dc1()).await;
    assert_eq!(fetch(&NodeClient::tls(shared, true), &node.endpoint("dc1"), "/who").await.unwrap(), "server dc1");
    let untrusted = tls(&of_host(&["localhost"]).self_signed());
    assert!(fetch(&NodeClient::tls(untrusted, true), &node.endpoint("dc1"), "/who").await.is_err());
}

#[tokio::test]
async fn wildcard_certificate_is_valid_only_within_datacenter() {
    let company = root(ca_params("company"));
    let of = |name: &str| {
        let tls = pki::from_pem(&company.pem(), Some(&CustomCertificate::named(&[name]).signed_by(&company))).unwrap();
        tls.set_rules(rules());
        tls
    };

    let node = Node::tls(&of("*.dc1.consul"), of_dc1()).await;
    let identity_of = async |name: &str| fetch(&NodeClient::tls(of(name), true), &node.endpoint("dc1"), "/who").await;
    assert_eq!(identity_of("*.dc1.consul").await.unwrap(), "server dc1");
    for other in ["*.dc2.consul", "*.consul", "*.service.dc1.consul"] {
        assert!(identity_of(other).await.is_err(), "{other}");
    }

    let between = Node::tls(&of("server.dc1.consul"), ClientAuth::Server(None)).await;
    let refused = fetch(&NodeClient::tls(of("*.dc1.consul"), true), &between.endpoint("dc1"), "/").await;
    assert!(refused.is_err(), "other datacenters want the name of a role");
}

fn dns_names(names: &[&str]) -> Vec<rcgen::SanType> {
    names.iter().map(|name| rcgen::SanType::DnsName((*name).try_into().unwrap())).collect()
}
