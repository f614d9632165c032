//! Property tests of DNS answers over random catalogs.

use std::collections::BTreeMap;

use proptest::prelude::*;
use tribune_core::dns::{
    AnswerLayout, DnsClientLimits, DnsQuestion, DnsResolution, DnsTransport, DomainName, DraftDependencies, RecordData,
    RecordOwner, RecordType, Zone, needed_topic, resolve_question,
};
use tribune_core::{
    Authority, Command, DatacenterName, Index, InstanceId, Node, NodeName, Registration, ServiceInstance, ServiceName,
    State,
};

fn states() -> impl Strategy<Value = State> {
    let address = prop_oneof![
        Just(String::new()),
        any::<[u8; 4]>().prop_map(|octets| std::net::Ipv4Addr::from(octets).to_string()),
        any::<u128>().prop_map(|bits| std::net::Ipv6Addr::from_bits(bits).to_string()),
        Just("web.service.consul".to_owned()),
        Just("db.service.consul".to_owned()),
        Just("www.example.com".to_owned()),
        "[a-z.=`é ]{1,300}",
        "[a1.:/_-]{1,5}",
    ];
    let row = ("[a-zA-Z0-9_.-]{1,70}", address.clone(), address, "(web|db|consul)", "[ -~]{0,400}", any::<u16>());
    proptest::collection::vec(row, 0..40).prop_map(|instances| {
        let mut state = State::default();
        for (serial, (node, node_address, address, service, meta, port)) in instances.into_iter().enumerate() {
            let service =
                ServiceInstance { address: address.into(), port, ..instance(&format!("i{serial}"), &service) };
            let node = Node {
                address: node_address.into(),
                meta: [("key".into(), meta.into())].into_iter().collect(),
                ..self::node(&node)
            };
            register(&mut state, node, service);
        }
        state
    })
}

fn node(name: &str) -> Node {
    Node::new(NodeName::new(name).unwrap(), "10.0.0.1")
}

fn instance(id: &str, service: &str) -> ServiceInstance {
    ServiceInstance {
        port: 80,
        ..ServiceInstance::new(InstanceId::new(id).unwrap(), ServiceName::new(service).unwrap())
    }
}

fn register(state: &mut State, node: Node, service: ServiceInstance) {
    state.apply(
        Index(state.index().0 + 1),
        &Command::from(Registration { service: Some(service), ..Registration::new(node) }),
    );
}

/// Each instance's address is an alias for all others. Without a bound, resolution takes hours.
#[test]
fn cyclic_alias_resolution_is_bounded() {
    const INSTANCES: usize = 100;
    let mut state = State::default();
    for number in 0..INSTANCES {
        let tags = (0..INSTANCES).filter(|tag| *tag != number).map(|tag| format!("t{tag}").into());
        let address = format!("t{number}.s.service.consul").into();
        let service =
            ServiceInstance { tags: tags.collect::<Vec<_>>().into(), address, ..instance(&number.to_string(), "s") };
        register(&mut state, node("n"), service);
    }

    let zone = Zone::new(DomainName::parse("consul").unwrap(), DatacenterName::new("dc1").unwrap());
    for kind in [RecordType::A, RecordType::ANY, RecordType::SRV] {
        let question = DnsQuestion { name: DomainName::parse("s.service.consul").unwrap(), record_type: kind };
        let authority = Authority::unrestricted();
        let DnsResolution::Answer(draft) = resolve_question(&question, state.view(&authority), &zone) else {
            panic!("{kind:?}")
        };
        assert!(!draft.sets.iter().all(Vec::is_empty));
    }
}

fn questions() -> impl Strategy<Value = DnsQuestion> {
    let names = prop_oneof![
        Just("web.service.consul"),
        Just("db.service.consul"),
        Just("_web._tcp.service.consul"),
        Just("consul"),
        Just("nope.service.consul"),
        Just("1.0.0.10.in-addr.arpa"),
        Just("7f000001.addr.consul"),
    ];

    let kinds = prop_oneof![
        Just(RecordType::A),
        Just(RecordType::AAAA),
        Just(RecordType::ANY),
        Just(RecordType::SRV),
        Just(RecordType::TXT),
        Just(RecordType::SOA),
        Just(RecordType::NS),
        Just(RecordType::PTR),
        any::<u16>().prop_map(RecordType),
    ];
    (names, kinds).prop_map(|(name, kind)| DnsQuestion { name: DomainName::parse(name).unwrap(), record_type: kind })
}

fn zones() -> impl Strategy<Value = Zone> {
    (any::<bool>(), 1..20usize, 0..5usize, any::<bool>()).prop_map(|(truncate, limit, a_records, in_full)| {
        let mut zone = Zone::new(DomainName::parse("consul").unwrap(), DatacenterName::new("dc1").unwrap());
        zone.enable_truncate = truncate;
        zone.udp_answer_limit = (limit < 15).then_some(limit);
        zone.a_record_limit = a_records;
        zone.disable_compression = in_full;
        zone
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// Whatever is registered, every name in an answer is a host name, and a valid instance is listed.
    #[test]
    fn no_registration_spoils_an_answer(mut state in states(), question in questions(), zone in zones()) {
        for service in ["web", "db"] {
            register(&mut state, node("valid"), instance(service, service));
        }
        let authority = Authority::unrestricted();
        let DnsResolution::Answer(draft) = resolve_question(&question, state.view(&authority), &zone) else { return Ok(()) };
        let mut names = Vec::new();
        for record in AnswerLayout::of(&draft).1 {
            names.extend(record.data.target().map(DomainName::to_string));
            if let RecordData::Ptr(name) = &record.data {
                names.push(name.to_string());
            }
            if let RecordOwner::Name(name) = &record.owner {
                names.push(name.to_string());
            }
        }

        let host = regex_lite::Regex::new(r"^(\w([\w-]*\w)?\.)+$").unwrap();
        for name in &names {
            let is_numeric = name.chars().all(|it| it == '.' || it.is_ascii_digit());
            prop_assert!(host.is_match(name) && !is_numeric, "{}", name);
        }
        if question.record_type == RecordType::SRV && question.name.to_string().contains("web") {
            prop_assert!(names.iter().any(|name| name == "valid.node.dc1.consul."));
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]

    /// The slice requested for a question is enough to answer it, unless an alias leads elsewhere.
    #[test]
    #[ignore = "slow; run .ci/run"]
    fn required_topics_suffice_to_resolve_a_question(state in states(), question in questions(), zone in zones()) {
        let authority = Authority::unrestricted();
        let DnsResolution::Answer(whole) = resolve_question(&question, state.view(&authority), &zone) else { return Ok(()) };
        let needed = needed_topic(&question, &zone);
        let records = needed.as_ref().map(|topic| state.view(&Authority::Unrestricted).slice(topic));
        let slice = records.map_or_else(State::default, |records| State::from_records(records).unwrap());
        let is_in_slice = |topic: &tribune_core::Topic| Some(topic) == needed.as_ref() || *topic == tribune_core::Topic::Config;
        match &whole.dependencies {
            DraftDependencies::Topics(topics) if topics.iter().all(|(topic, _)| is_in_slice(topic)) => {
                prop_assert_eq!(resolve_question(&question, slice.view(&authority), &zone), DnsResolution::Answer(whole));
            }
            _ => {}
        }
    }
}

/// Returns how often each address is among the first `count` of 10,000 answers, for instances with these weights.
fn frequencies(instances: &[(&str, u16)], count: usize) -> BTreeMap<String, usize> {
    let mut state = State::default();
    for (number, (address, weight)) in instances.iter().enumerate() {
        let mut service = ServiceInstance { address: (*address).into(), ..instance(&number.to_string(), "web") };
        service.weights.passing = *weight;
        register(&mut state, node("n"), service);
    }
    let zone = Zone::new(DomainName::parse("consul").unwrap(), DatacenterName::new("dc1").unwrap());
    let question = DnsQuestion { name: DomainName::parse("web.service.consul").unwrap(), record_type: RecordType::A };
    let authority = Authority::unrestricted();
    let DnsResolution::Answer(draft) = resolve_question(&question, state.view(&authority), &zone) else { panic!() };
    let (layout, records) = AnswerLayout::of(&draft);

    let client = DnsClientLimits { transport: DnsTransport::Udp, offered_bytes: 512, is_trusted: true };
    let mut frequencies = BTreeMap::new();
    for salt in 0..10_000 {
        let selected = layout.select(client, &zone, salt, &|_| count);
        for &position in &selected.positions[..selected.answer_end] {
            let address = match &records[position].data {
                RecordData::A(address) => address.to_string(),
                other => other.target().unwrap().to_string(),
            };
            *frequencies.entry(address).or_default() += 1;
        }
    }
    frequencies
}

#[test]
fn the_first_address_follows_the_weights() {
    for (instances, address, expected) in [
        (&[("10.0.0.1", 1), ("10.0.0.2", 9)][..], "10.0.0.1", 1_000),
        (&[("10.0.0.1", 1), ("10.0.0.2", 1)], "10.0.0.1", 5_000),
        (&[("10.0.0.1", 1), ("10.0.0.2", 1), ("10.0.0.2", 1)], "10.0.0.1", 5_000),
        (&[("10.0.0.1", 1), ("10.0.0.2", 1), ("10.0.0.2", 3)], "10.0.0.1", 2_500),
        (&[("a.example", 1), ("b.example", 9)], "a.example.", 1_000),
    ] {
        let found = frequencies(instances, 1)[address];
        assert!(found.abs_diff(expected) < 200, "{found} for {instances:?}");
    }
}

#[test]
fn a_cut_answer_keeps_instances_in_proportion_to_their_weights() {
    let addresses: Vec<_> = (1..=40).map(|last| format!("10.0.0.{last}")).collect();
    let mut instances: Vec<_> = addresses.iter().map(|address| (address.as_str(), 9)).collect();
    instances[0].1 = 1;
    let frequencies = frequencies(&instances, 3);
    let light = frequencies["10.0.0.1"];
    let heavy = frequencies["10.0.0.2"];
    assert!((7..=11).contains(&(heavy / light)), "{light} and {heavy}");
}
