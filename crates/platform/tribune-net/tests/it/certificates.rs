//! Tests client and server verification with every kind of certificate.

use std::sync::Arc;

use rcgen::{BasicConstraints, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair, SanType};
use tribune_core::CallError;
use tribune_net::ca::{self, CaRequest, CertificateAndKey, CertificateHolder, CertificateRequest};
use tribune_net::{ClientAuth, NodeClient, TlsCredentials};

use crate::node::{Node, fetch};
use crate::pki::{self, CustomCertificate, DAY, ca_params, confined_to, dc, issued, root};

const NO: &str = "refused";

/// The expected outcome for a certificate: as a client of a gateway (`ConnectionServer`), of dc1's node-to-node port
/// (`Node`) and of a port that accepts any certificate of the CA (`Required`); and as a server that is expected to
/// belong to dc1, or only to be signed by the CA.
struct Case {
    name: &'static str,
    own: CertificateAndKey,
    expected: [&'static str; 5],
}

fn case(name: &'static str, own: CertificateAndKey, expected: [&'static str; 5]) -> Case {
    Case { name, own, expected }
}

/// The names a certificate would need, in a certificate that is otherwise right.
fn named(names: &[&str]) -> CustomCertificate {
    CustomCertificate::named(names)
}

const NAME: &[&str] = &["server.dc1.consul", "localhost"];
const ALL: [&str; 5] = ["server dc1", "server dc1", "server dc1", "hello", "hello"];
const NONE: [&str; 5] = [NO; 5];
/// A genuine certificate that names no node.
const ANONYMOUS: [&str; 5] = [NO, NO, "nobody", NO, "hello"];

struct World {
    /// All CAs that are believed, as a bundle.
    roots: String,
    good: CertificateAndKey,
    cases: Vec<Case>,
}

fn world() -> World {
    let ca = pki::ca();
    let second = pki::ca();
    let plain = root(ca_params("plain root"));
    let confined = root(with(ca_params("confined root"), |it| {
        it.name_constraints = Some(confined_to(&["consul", "localhost"]));
    }));
    let elsewhere = root(with(ca_params("root of another domain"), |it| {
        it.name_constraints = Some(confined_to(&["other.example"]));
    }));
    let past = root(with(ca_params("root whose time is over"), |it| {
        it.not_after = (std::time::SystemTime::now() - DAY / 2).into();
    }));
    let roots = [&plain, &confined, &elsewhere, &past].map(|root| root.pem());
    let roots = format!("{}{}{}", ca.certificate, second.certificate, roots.concat());
    let good = issued(&ca, CertificateHolder::Server, "dc1");
    let mut cases = made_by_the_program(&ca, &second);
    cases.extend(name_cases(&plain));
    cases.extend(usage_and_validity_cases(&plain));
    cases.extend(chain_cases(&plain));
    cases.extend([
        case("a CA confined to our domain", named(NAME).signed_by(&confined), ALL),
        case("a CA confined to another domain", named(NAME).signed_by(&elsewhere), NONE),
        case("a CA whose time is over", named(NAME).signed_by(&past), NONE),
    ]);
    World { roots, good, cases }
}

fn made_by_the_program(ca: &CertificateAndKey, second: &CertificateAndKey) -> Vec<Case> {
    let untrusted = pki::ca();
    let confined = ca::create_ca(&CaRequest { name_constraints: Some(Vec::new()), ..CaRequest::default() });
    let of_node = ca::issue_certificate(
        ca,
        &CertificateRequest {
            node: Some("alpha".to_owned()),
            addresses: vec!["10.0.0.1".parse().unwrap()],
            ..CertificateRequest::new(CertificateHolder::Server, dc("dc1"), "consul")
        },
    );

    vec![
        case("a server", issued(ca, CertificateHolder::Server, "dc1"), ALL),
        case("a server with its name and address", of_node.unwrap(), ALL),
        case(
            "a server of another datacenter",
            issued(ca, CertificateHolder::Server, "dc2"),
            ["server dc2", NO, "server dc2", NO, "hello"],
        ),
        case("a client", issued(ca, CertificateHolder::Client, "dc1"), [NO, "client dc1", "client dc1", NO, NO]),
        case(
            "a client of another datacenter",
            issued(ca, CertificateHolder::Client, "dc2"),
            [NO, NO, "client dc2", NO, NO],
        ),
        case("a person", issued(ca, CertificateHolder::Cli, "dc1"), ANONYMOUS),
        case("of the second of two CAs", issued(second, CertificateHolder::Server, "dc1"), ALL),
        case("of another CA", issued(&untrusted, CertificateHolder::Server, "dc1"), NONE),
        case("of another, confined CA", issued(&confined.unwrap(), CertificateHolder::Server, "dc1"), NONE),
        // Its key could sign any identity, but its own name grants none.
        case("a CA itself", ca.clone(), ANONYMOUS),
        case("another CA itself", untrusted, NONE),
    ]
}

fn name_cases(root: &rcgen::CertifiedIssuer<'_, KeyPair>) -> Vec<Case> {
    let common_name = |custom: CustomCertificate| {
        custom.with(|it| it.distinguished_name.push(DnType::CommonName, "server.dc1.consul")).signed_by(root)
    };
    let uri = |name: &str| SanType::URI(name.try_into().unwrap());
    vec![
        case("a wildcard for a datacenter", named(&["*.dc1.consul"]).signed_by(root), ANONYMOUS),
        case("a wildcard for a role", named(&["server.*.consul"]).signed_by(root), ANONYMOUS),
        case("a wildcard for everything", named(&["*.consul"]).signed_by(root), ANONYMOUS),
        case("a common name alone", common_name(named(&[])), ANONYMOUS),
        case("a common name beside another name", common_name(named(&["localhost"])), ANONYMOUS),
        case("a name with an extra suffix", named(&["server.dc1.consul.example"]).signed_by(root), ANONYMOUS),
        case("a name that begins earlier", named(&["a.server.dc1.consul"]).signed_by(root), ANONYMOUS),
        case("a name in another domain", named(&["server.dc1.example"]).signed_by(root), ANONYMOUS),
        case("a name without a datacenter", named(&["server.consul"]).signed_by(root), ANONYMOUS),
        case("a name in capitals", named(&["SERVER.DC1.CONSUL"]).signed_by(root), ALL),
        case(
            "a name as a URI",
            named(&[]).with(|it| it.subject_alt_names = vec![uri("server.dc1.consul")]).signed_by(root),
            ANONYMOUS,
        ),
        case(
            "the names of two datacenters",
            named(&["server.dc1.consul", "server.dc2.consul"]).signed_by(root),
            [NO, "server dc1", "nobody", "hello", "hello"],
        ),
        case("both roles of one datacenter", named(&["client.dc1.consul", "server.dc1.consul"]).signed_by(root), ALL),
        case(
            "a server here and a client there",
            named(&["server.dc1.consul", "client.dc2.consul"]).signed_by(root),
            ["server dc1", "server dc1", "nobody", "hello", "hello"],
        ),
    ]
}

fn usage_and_validity_cases(root: &rcgen::CertifiedIssuer<'_, KeyPair>) -> Vec<Case> {
    let for_use = |uses: &[ExtendedKeyUsagePurpose]| {
        named(NAME).with(|it| it.extended_key_usages = uses.to_vec()).signed_by(root)
    };
    let now = std::time::SystemTime::now();
    let between = |from, until| named(NAME).with(|it| (it.not_before, it.not_after) = (from, until)).signed_by(root);
    let of_key = |algorithm| {
        let key = KeyPair::generate_for(algorithm).unwrap();
        let certificate = named(NAME).params.signed_by(&key, root).unwrap();
        CertificateAndKey { certificate: certificate.pem(), key: key.serialize_pem() }
    };

    vec![
        case("expired", between((now - DAY * 2).into(), (now - DAY).into()), NONE),
        case("not yet valid", between((now + DAY).into(), (now + DAY * 2).into()), NONE),
        case("for servers only", for_use(&[ExtendedKeyUsagePurpose::ServerAuth]), [NO, NO, NO, "hello", "hello"]),
        case(
            "for clients only",
            for_use(&[ExtendedKeyUsagePurpose::ClientAuth]),
            ["server dc1", "server dc1", "server dc1", NO, NO],
        ),
        case("for any use", for_use(&[]), ALL),
        case("for another use", for_use(&[ExtendedKeyUsagePurpose::CodeSigning]), NONE),
        case("with a P-384 key", of_key(&rcgen::PKCS_ECDSA_P384_SHA384), ALL),
        case("with a P-521 key", of_key(&rcgen::PKCS_ECDSA_P521_SHA512), ALL),
        case("with an Ed25519 key", of_key(&rcgen::PKCS_ED25519), ALL),
        case("a self-signed one", named(NAME).self_signed(), NONE),
        case("a forged one", forged(named(NAME).signed_by(root)), NONE),
    ]
}

fn chain_cases(root: &rcgen::CertifiedIssuer<'_, KeyPair>) -> Vec<Case> {
    let below = |params: rcgen::CertificateParams, above: &rcgen::CertifiedIssuer<'_, KeyPair>| {
        rcgen::CertifiedIssuer::signed_by(params, KeyPair::generate().unwrap(), above).unwrap()
    };
    let through = |middle: &rcgen::CertifiedIssuer<'_, KeyPair>| {
        let leaf = named(NAME).signed_by(middle);
        CertificateAndKey { certificate: format!("{}{}", leaf.certificate, middle.pem()), key: leaf.key }
    };

    let middle = below(ca_params("middle"), root);
    let no_more = IsCa::Ca(BasicConstraints::Constrained(0));
    let last = below(with(ca_params("the last"), |it| it.is_ca = no_more), root);
    let beyond_last = below(ca_params("beyond the last"), &last);
    let over = with(ca_params("over"), |it| it.not_after = (std::time::SystemTime::now() - DAY / 2).into());
    let leaf = below(with(named(NAME).params, |it| it.is_ca = IsCa::ExplicitNoCa), root);
    let strange = rcgen::CertifiedIssuer::self_signed(ca_params("middle"), KeyPair::generate().unwrap()).unwrap();
    let confined = with(ca_params("confined"), |it| it.name_constraints = Some(confined_to(&["other.example"])));
    let long = {
        let leaf = named(NAME).signed_by(&beyond_last);
        let chain = [leaf.certificate, beyond_last.pem(), last.pem()].concat();
        CertificateAndKey { certificate: chain, key: leaf.key }
    };

    vec![
        case("through a CA in the middle", through(&middle), ALL),
        case("with the CA in the middle left out", named(NAME).signed_by(&middle), NONE),
        case("through a CA that may have none below it", through(&last), ALL),
        case("through one CA too many", long, NONE),
        case("through a CA whose time is over", through(&below(over, root)), NONE),
        case("through a certificate that is no CA", through(&leaf), NONE),
        case("through an untrusted CA with the right name", through(&strange), NONE),
        case("through a CA confined to another domain", through(&below(confined, root)), NONE),
        case(
            "a node whose certificate is marked as that of a CA",
            CustomCertificate {
                params: with(ca_params("ca"), |it| it.subject_alt_names = named(NAME).params.subject_alt_names),
            }
            .signed_by(root),
            ALL,
        ),
    ]
}

fn with<T>(mut it: T, change: impl FnOnce(&mut T)) -> T {
    change(&mut it);
    it
}

/// Returns the certificate with one bit of its signature flipped.
fn forged(genuine: CertificateAndKey) -> CertificateAndKey {
    use rustls_pki_types::CertificateDer;
    use rustls_pki_types::pem::PemObject;
    let mut bytes = CertificateDer::from_pem_slice(genuine.certificate.as_bytes()).unwrap().to_vec();
    *bytes.last_mut().unwrap() ^= 1;
    CertificateAndKey { certificate: pem_of(&bytes), key: genuine.key }
}

fn pem_of(der: &[u8]) -> String {
    tribune_net::authorities_to_pem(&[der.to_vec()])
}

fn outcome(response: Result<bytes::Bytes, CallError>, name: &str) -> String {
    match response {
        Ok(text) => String::from_utf8(text.to_vec()).unwrap(),
        Err(CallError::Refused(_)) => NO.to_owned(),
        Err(other) => panic!("{name}: expected a rejection, got {other:?}"),
    }
}

#[tokio::test]
async fn verifiers_accept_only_valid_certificates() {
    let World { roots, good, cases } = world();
    assert!(cases.len() >= 25, "{}", cases.len());
    let ours = pki::from_pem(&roots, Some(&good)).unwrap();
    let gateway = Node::tls(&ours, ClientAuth::Server(None)).await;
    let rpc = Node::tls(&ours, ClientAuth::Node(Some(dc("dc1")))).await;
    let any = Node::tls(&ours, ClientAuth::Required).await;
    for Case { name, own, expected } in &cases {
        let theirs = pki::from_pem(&roots, Some(own)).unwrap();
        let mut found = Vec::new();
        for node in [&gateway, &rpc, &any] {
            let dialer = NodeClient::tls(theirs.clone(), true);
            found.push(outcome(fetch(&dialer, &node.endpoint("dc1"), "/who").await, name));
        }
        let node = Node::tls(&theirs, ClientAuth::Server(None)).await;
        for verify_server_name in [true, false] {
            let dialer = NodeClient::tls(ours.clone(), verify_server_name);
            found.push(outcome(fetch(&dialer, &node.endpoint("dc1"), "/").await, name));
        }
        assert_eq!(found, expected, "{name}");
    }
}

#[tokio::test]
async fn missing_certificate_is_accepted_only_when_optional() {
    let ca = pki::ca();
    let ours = pki::server(&ca, "dc1");
    let none = pki::from_pem(&ca.certificate, None).unwrap();
    let dialer = NodeClient::tls(none, true);
    for (auth, expected) in [
        (ClientAuth::Server(None), NO),
        (ClientAuth::Node(None), NO),
        (ClientAuth::Required, NO),
        (ClientAuth::Optional, "nobody"),
        (ClientAuth::None, "nobody"),
    ] {
        let node = Node::tls(&ours, auth.clone()).await;
        let found = outcome(fetch(&dialer, &node.endpoint("dc1"), "/who").await, "none");
        assert_eq!(found, expected, "{auth:?}");
    }

    let node = Node::tls(&ours, ClientAuth::Optional).await;
    let untrusted = issued(&pki::ca(), CertificateHolder::Server, "dc1");
    let dialer = NodeClient::tls(pki::tls(&ca, &untrusted), true);
    let found = outcome(fetch(&dialer, &node.endpoint("dc1"), "/who").await, "stranger");
    assert_eq!(found, NO, "an optional certificate must be valid if present");
    let dialer = NodeClient::tls(pki::server(&ca, "dc2"), true);
    assert_eq!(fetch(&dialer, &node.endpoint("dc1"), "/who").await.unwrap(), "server dc2");
}

#[tokio::test]
async fn a_node_agrees_on_a_post_quantum_key() {
    let node = Node::tls(&pki::server(&pki::ca(), "dc1"), ClientAuth::Server(None)).await;
    let config = rustls::ClientConfig::builder_with_provider(tribune_trust_store::crypto_provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(tribune_trust_store::AnyServerVerifier))
        .with_no_client_auth();
    let stream = tokio::net::TcpStream::connect(node.address).await.unwrap();
    let name = rustls_pki_types::ServerName::try_from("server.dc1.consul").unwrap();
    let stream = tokio_rustls::TlsConnector::from(Arc::new(config)).connect(name, stream).await.unwrap();

    let group = stream.get_ref().1.negotiated_key_exchange_group().unwrap();
    assert_eq!(group.name(), rustls::NamedGroup::X25519MLKEM768);
}

#[tokio::test]
async fn certificate_with_wrong_key_is_rejected() {
    use rustls::sign::{CertifiedKey, SingleCertAndKey};
    use rustls_pki_types::pem::PemObject;
    use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName};
    let ca = pki::ca();
    let node = Node::tls(&pki::server(&ca, "dc1"), ClientAuth::Server(None)).await;
    let stolen = issued(&ca, CertificateHolder::Server, "dc1");
    let other = issued(&ca, CertificateHolder::Client, "dc1");
    let of = |text: &str| CertificateDer::from_pem_slice(text.as_bytes()).unwrap();
    let provider = tribune_trust_store::crypto_provider();
    let key = PrivateKeyDer::from_pem_slice(other.key.as_bytes()).unwrap();
    let key = provider.key_provider.load_private_key(key).unwrap();
    let shown = CertifiedKey::new(vec![of(&stolen.certificate)], key);
    let mut roots = rustls::RootCertStore::empty();
    roots.add(of(&ca.certificate)).unwrap();

    let config = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_client_cert_resolver(Arc::new(SingleCertAndKey::from(shown)));
    let stream = tokio::net::TcpStream::connect(node.address).await.unwrap();
    let name = ServerName::try_from("server.dc1.consul").unwrap();
    let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
    let refused = match connector.connect(name, stream).await {
        Err(error) => error,
        Ok(mut stream) => {
            use tokio::io::AsyncReadExt;
            stream.read_u8().await.unwrap_err()
        }
    };
    assert!(refused.to_string().contains("DecryptError"), "{refused}");
}

#[tokio::test]
async fn tls_errors_suggest_remedy() {
    let ca = pki::ca();
    let node = Node::tls(&pki::server(&ca, "dc2"), ClientAuth::Server(None)).await;
    let error_text = |tls: TlsCredentials, datacenter: &'static str| {
        let to = node.endpoint(datacenter);
        async move { fetch(&NodeClient::tls(tls, true), &to, "/").await.unwrap_err().reason().to_owned() }
    };

    let text = error_text(pki::server(&ca, "dc1"), "dc1").await;
    assert!(text.contains("does not carry the DNS name server.dc1.consul"), "{text}");
    assert!(text.starts_with(&format!("{} in dc1: ", node.address)), "{text}");
    let text = error_text(pki::server(&pki::ca(), "dc1"), "dc2").await;
    assert!(text.contains("ca_file must contain the CA of both sides"), "{text}");

    let text = error_text(pki::tls(&ca, &issued(&pki::ca(), CertificateHolder::Server, "dc1")), "dc2").await;
    assert!(text.contains("the peer rejected the connection"), "{text}");
    let text = error_text(pki::from_pem("", None).unwrap(), "dc2").await;
    assert!(text.contains("set ca_file"), "{text}");
}

#[test]
fn listener_requires_certificate_and_ca() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let ca = pki::ca();
        let acceptor = || crate::node::acceptor();
        let none = pki::from_pem(&ca.certificate, None).unwrap();
        let error = acceptor().await.with_tls(none, ClientAuth::None).err().unwrap().to_string();
        assert!(error.contains("cert_file") && error.contains("required"), "{error}");
        let alone = pki::from_pem("", Some(&issued(&ca, CertificateHolder::Server, "dc1"))).unwrap();
        assert!(acceptor().await.with_tls(alone.clone(), ClientAuth::None).is_ok());
        let error = acceptor().await.with_tls(alone, ClientAuth::Required).err().unwrap().to_string();
        assert!(error.contains("ca_file"), "{error}");
    });
}

/// Created by `openssl x509 -req` without an extensions file, as in many guides. Its private key is not secret.
const VERSION_1: [&str; 2] = [
    "-----BEGIN CERTIFICATE-----
MIIBGDCBvwIUSbm2QkJR4ep5qhrPNksD0dKYho4wCgYIKoZIzj0EAwIwDjEMMAoG
A1UEAwwDZGIxMCAXDTI2MTIyMDA0NDIyNFoYDzIxMjYxMTI2MDQ0MjI0WjAOMQww
CgYDVQQDDANkYjEwWTATBgcqhkjOPQIBBggqhkjOPQMBBwNCAASapwxYsEU1coTO
o8US9i87hbYybi264sRoMp0FqznmhAXYh9Wgby62AXnRL1THXli95jA6WSzQTBFh
hhlAe5RrMAoGCCqGSM49BAMCA0gAMEUCIQDyr6XwelPEWWS0xdAkOAuqgnxY42Yj
DcttzcnC2+WlCQIgN5ZHwo84GvrwmZIdnoRBK+S8VKFod/etWFSVcxvmgQ8=
-----END CERTIFICATE-----
",
    "-----BEGIN PRIVATE KEY-----
MIGHAgEAMBMGByqGSM49AgEGCCqGSM49AwEHBG0wawIBAQQgR3xnXnGVwyDnhwH2
+jmvs0CGGPNGAjLLeY4HclYwP66hRANCAASapwxYsEU1coTOo8US9i87hbYybi26
4sRoMp0FqznmhAXYh9Wgby62AXnRL1THXli95jA6WSzQTBFhhhlAe5Rr
-----END PRIVATE KEY-----
",
];

#[test]
fn pem_loading_accepts_chains_and_explains_errors() {
    let ca = pki::ca();
    let own = issued(&ca, CertificateHolder::Server, "dc1");
    let tls = pki::from_pem(&format!("{}{}", own.certificate, ca.certificate), Some(&own)).unwrap();
    assert_eq!(tls.authorities().len(), 1, "only the CA of a chain becomes a trust anchor");
    let cut = pki::from_pem(&ca.certificate[..300], None).unwrap_err();
    assert!(cut.reason.contains("the END CERTIFICATE line is missing"), "{cut}");
    let [certificate, key] = VERSION_1.map(str::to_owned);
    let refused = pki::from_pem(&ca.certificate, Some(&CertificateAndKey { certificate, key })).unwrap_err();
    assert!(refused.reason.contains("not X.509 version 3"), "{refused}");
}
