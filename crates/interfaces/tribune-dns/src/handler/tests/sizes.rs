//! Tests of what fits into an encoded message.

use std::collections::BTreeSet;

use proptest::prelude::{ProptestConfig, any, prop_assert, prop_assert_eq, proptest};
use tribune_core::config_entry::{ConfigChange, ConfigContent, ConfigEntry};
use tribune_core::traffic::{TagShare, TrafficRule};
use tribune_core::{Command, InstanceId, Node, NodeName, Registration, ServiceInstance, ServiceName};

use super::*;

const WEB: &str = "_web._tcp.service.consul";
/// No address, an IP address or a host name.
const ADDRESSES: &str = "(|10\\.0\\.0\\.[1-9]|fd00::[1-9]|([a-z]{9,60}\\.){1,3})";

/// Returns a server with an instance of `web` for each node name and address. Every node has metadata.
pub(super) fn with_instances(instances: impl Iterator<Item = (String, String)>, config: Config) -> DnsHandler {
    let mut state = State::default();
    for (name, address) in instances {
        let mut node = Node::new(NodeName::new(name).unwrap(), "10.0.0.1");
        node.meta = [("rack".into(), "r1".into())].into_iter().collect();
        let mut web = ServiceInstance::new(InstanceId::new("web").unwrap(), ServiceName::new("web").unwrap());
        web.address = address.into();
        let registration = Registration { service: Some(web), ..Registration::new(node) };
        state.apply(Index(state.index().0 + 1), &Command::from(registration));
    }
    server(Some(Arc::new(state)), Arc::new(NoOtherDatacenters), LiveDnsConfig::new(config))
}

pub(super) fn with_addresses(count: usize, config: Config) -> DnsHandler {
    with_instances((0..count).map(|it| (format!("n{it}"), format!("10.1.{}.{}", it / 256, it % 256))), config)
}

/// Returns the response and its size.
fn exchange(handler: &DnsHandler, packet: Vec<u8>, client: &str, protocol: Protocol) -> (Message, usize) {
    let peer = SocketAddr::new(client.parse().unwrap(), 5353);
    let response = handler.answer_packet(packet, peer, protocol).now_or_never().unwrap().unwrap();
    (Message::from_vec(&response).unwrap(), response.len())
}

fn srv_datagram(handler: &DnsHandler, client: &str, offered: u16) -> (Message, usize) {
    exchange(handler, query_packet(WEB, RecordType::SRV, Some(offered)), client, Protocol::Udp)
}

#[test]
fn only_private_clients_get_large_datagrams() {
    let handler = with_addresses(100, config());
    for client in ["127.0.0.1", "10.0.0.9", "100.64.0.1", "169.254.0.1", "::1", "fd00::1", "fe80::1", "::ffff:10.0.0.9"]
    {
        let (message, _) = srv_datagram(&handler, client, 8192);
        assert_eq!((message.answers.len(), message.additionals.len()), (100, 100), "{client}");
        assert!(!message.metadata.truncation, "{client}");
    }
    for client in ["192.0.2.1", "100.128.0.1", "2001:db8::1", "::ffff:192.0.2.1"] {
        let (message, bytes) = srv_datagram(&handler, client, 8192);
        assert!(message.metadata.truncation && (1100..=1232).contains(&bytes), "{bytes} bytes for {client}");
    }
}

#[test]
fn a_truncated_answer_has_weights_that_keep_the_shares() {
    let mut state = State::default();
    let shares = [("blue", 3), ("green", 1)].map(|(tag, share)| TagShare { tag: tag.into(), share }).to_vec();
    let content = ConfigContent::ServiceTraffic(TrafficRule { shares });
    let entry = ConfigEntry { name: "web".into(), meta: Default::default(), content };
    state.apply(Index(1), &Command::Config(Box::new(ConfigChange::Put { entry, expected: None })));
    for port in 1..=100 {
        let mut web = ServiceInstance::new(InstanceId::new("web").unwrap(), ServiceName::new("web").unwrap());
        web.port = port;
        web.tags = [if port == 1 { "blue" } else { "green" }].into_iter().map(Into::into).collect();
        let node = Node::new(NodeName::new(format!("n{port}")).unwrap(), "10.0.0.1");
        state.apply(Index(state.index().0 + 1), &Registration { service: Some(web), ..Registration::new(node) }.into());
    }
    let handler = server(Some(Arc::new(state)), Arc::new(NoOtherDatacenters), LiveDnsConfig::new(config()));

    let (message, _) = srv_datagram(&handler, "::1", 512);
    assert!(message.metadata.truncation);
    let mut weights = [0; 2];
    for record in &message.answers {
        let hickory_proto::rr::RData::SRV(srv) = &record.data else { panic!("{record:?}") };
        weights[usize::from(srv.port > 1)] += srv.weight.div_ceil(256);
    }
    assert_eq!(weights, [256, 85]);
}

#[test]
fn the_documented_numbers_of_instances_fit_into_8192_bytes() {
    for (count, handler) in [
        (160, with_addresses(160, config())),
        (100, with_instances((0..100).map(|it| (format!("n{it}"), format!("fd00::{it}"))), config())),
        (100, with_instances((0..100).map(|it| (format!("n{it:044}"), String::new())), config())),
    ] {
        let (message, bytes) = srv_datagram(&handler, "::1", 8192);
        assert_eq!(message.answers.len(), count);
        assert!(bytes <= 8192 && !message.metadata.truncation);
    }
}

#[test]
fn every_address_of_a_large_answer_points_to_its_target() {
    let packet = query_packet(WEB, RecordType::SRV, Some(16_384));
    let response = answered(&with_addresses(200, config()), &packet).unwrap();
    assert_eq!(Message::from_vec(&response).unwrap().additionals.len(), 200);
    assert_eq!(response.windows(4).filter(|bytes| *bytes == b"_web").count(), 1);
    assert_eq!(response.windows(5).filter(|bytes| *bytes == b"\x04addr").count(), 200);
}

#[test]
fn a_denial_repeats_no_label_of_the_domain() {
    let response = answered(&with_addresses(1, config()), &foreign("absent.service.consul")).unwrap();
    assert_eq!(Message::from_vec(&response).unwrap().authorities.len(), 1);
    assert_eq!(response.windows(6).filter(|bytes| *bytes == b"consul").count(), 1);
}

#[test]
fn a_thousand_instances_fit_into_the_largest_message() {
    let handler = with_addresses(1000, config());
    for record_type in [RecordType::A, RecordType::SRV] {
        for protocol in [Protocol::Tcp, Protocol::Udp] {
            let (message, _) = exchange(&handler, query_packet(WEB, record_type, Some(65_535)), "::1", protocol);
            assert_eq!((message.answers.len(), message.metadata.truncation), (1000, false));
        }
    }
}

#[test]
fn samples_are_random_and_have_all_their_addresses() {
    let mut settings = config();
    settings.zone.enable_truncate = false;
    let handler = with_addresses(40, settings);
    let mut firsts = BTreeSet::new();
    for _ in 0..50 {
        let (message, _) = srv_datagram(&handler, "::1", 1232);
        assert!(message.answers.len() >= 16 && !message.metadata.truncation);
        assert_eq!(message.answers.len(), message.additionals.len());
        firsts.insert(message.answers[0].data.to_string());
    }
    assert!(firsts.len() > 10, "{firsts:?}");
}

#[test]
fn compression_can_be_disabled() {
    for (is_disabled, expected) in [(false, 1), (true, 4)] {
        let mut settings = config();
        settings.zone.disable_compression = is_disabled;
        let response = answered(&with_addresses(3, settings), &foreign(WEB)).unwrap();
        assert_eq!(response.windows(4).filter(|bytes| *bytes == b"_web").count(), expected);
    }
}

#[tokio::test]
async fn a_large_response_is_relayed_unchanged_and_only_to_private_clients() {
    let upstream = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let handler = with_addresses(0, Config { proxy_target: upstream.local_addr().ok(), ..config() });
    for (client, is_relayed) in [("10.0.0.9:53", true), ("192.0.2.1:53", false)] {
        let respond = async {
            let mut padded = vec![0; 2000];
            let (_, peer) = upstream.recv_from(&mut padded).await.unwrap();
            padded[2] |= 0x80;
            upstream.send_to(&padded, peer).await.unwrap();
            padded
        };
        let packet = query_packet(WEB, RecordType::SRV, Some(4096));
        let (sent, received) =
            tokio::join!(respond, handler.answer_packet(packet, client.parse().unwrap(), Protocol::Udp));
        let received = received.unwrap();
        assert_eq!(received == sent, is_relayed);
        assert_eq!(Message::from_vec(&received).unwrap().metadata.truncation, !is_relayed);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn an_answer_fits_the_offered_size(
        instances in proptest::collection::btree_map("[a-z]{1,60}", ADDRESSES, 1..80),
        name in "[wW]eb\\.service\\.[cC]onsul",
        offered in proptest::option::of(0..6000_u16),
        disable_compression in any::<bool>(),
        enable_truncate in any::<bool>(),
    ) {
        let count = instances.len();
        let mut settings = config();
        settings.zone.disable_compression = disable_compression;
        settings.zone.enable_truncate = enable_truncate;
        let handler = with_instances(instances.into_iter(), settings);
        let (message, bytes) = exchange(&handler, query_packet(&name, RecordType::SRV, offered), "::1", Protocol::Udp);
        prop_assert!(bytes <= usize::from(offered.unwrap_or(0).max(512)));
        prop_assert!(!message.answers.is_empty());
        prop_assert_eq!(message.edns.is_some(), offered.is_some());
        let wants_all = enable_truncate || offered > Some(1232);
        prop_assert_eq!(message.metadata.truncation, message.answers.len() < count && wants_all);
    }
}
