//! Server tests over real sockets, with hickory as the client.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod harness;
mod host_names;
mod memory;
mod pipelining;

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, TcpStream, UdpSocket};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use harness::{Client, Server, TIMEOUT, config, question, receive_tcp, send_tcp, with_edns};
use hickory_proto::op::{Message, ResponseCode};
use hickory_proto::rr::rdata::opt::EdnsOption;
use hickory_proto::rr::{RData, RecordType};
use socket2::{Domain, Socket, Type};
use tribune_core::acl::TokenSecret;
use tribune_core::federation::FederatedRecords;
use tribune_core::lookup::{Lookup, LookupScope, LookupSubject, LookupUpdates, Resolver};
use tribune_core::{Authority, CallError, Catalog as _, DatacenterName, FoundRecords};
use tribune_dns::{DnsRateLimit, NoOtherDatacenters};

fn code(message: &Message) -> ResponseCode {
    message.metadata.response_code
}

#[tokio::test(flavor = "multi_thread")]
async fn srv_answers_include_addresses_over_udp_and_tcp() {
    let server = Server::start(config());
    server
        .client(|client| {
            let plain = client.udp(&question("web.service.consul.", RecordType::SRV));
            // All instances fit into 512 bytes only without most of their addresses.
            assert_eq!((plain.answers.len(), plain.additionals.len()), (10, 2));
            assert!(plain.metadata.authoritative && !plain.metadata.truncation);
            assert_eq!(plain.metadata.id, 4711);

            let query = with_edns(question("web.service.consul.", RecordType::SRV), 1232);
            for answer in [client.udp(&query), client.tcp(&query)] {
                assert_eq!((answer.answers.len(), answer.additionals.len()), (10, 10));
                assert_eq!(answer.edns.as_ref().unwrap().max_payload(), 1232);
                let addresses: BTreeSet<_> = answer.additionals.iter().map(|record| &record.name).collect();
                for record in &answer.answers {
                    let RData::SRV(srv) = &record.data else { panic!("no SRV record") };
                    assert!(addresses.contains(&srv.target));
                    assert!((8001..=8010).contains(&srv.port));
                }
            }
        })
        .await;
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_loopback_client_gets_the_datagram_size_that_it_offers() {
    let server = Server::start(config());
    for number in 11..=200 {
        server.catalog.register("web", number, &format!("10.1.0.{number}"));
    }
    let query = with_edns(question("web.service.consul.", RecordType::SRV), 65_535);
    let answer = server.client(move |client| client.udp(&query)).await;
    assert_eq!((answer.answers.len(), answer.additionals.len(), answer.metadata.truncation), (200, 200, false));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn catalog_and_config_changes_apply_to_next_answer() {
    let server = Server::start(config());
    let lookup = || server.client(|client| client.udp(&question("late.service.consul.", RecordType::A)));
    assert_eq!(code(&lookup().await), ResponseCode::NXDomain);
    server.catalog.register("late", 1, "10.9.0.1");
    assert_eq!(lookup().await.answers.len(), 1);
    server.catalog.register("late", 2, "10.9.0.2");
    assert_eq!(lookup().await.answers.len(), 2);
    server.catalog.register("other", 1, "10.9.0.3");
    assert_eq!(lookup().await.answers.len(), 2);

    let mut reloaded = config();
    reloaded.zone.udp_answer_limit = Some(1);
    server.config.replace(reloaded);
    assert_eq!(lookup().await.answers.len(), 1);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn answer_preserves_question_case() {
    let server = Server::start(config());
    server
        .client(|client| {
            for name in ["wEb.SerVICE.coNSul.", "WEB.service.consul."] {
                let answer = client.udp(&question(name, RecordType::A));
                assert_eq!(answer.queries[0].name().to_ascii(), name);
                assert_eq!(answer.answers[0].name.to_ascii(), name);
            }
        })
        .await;
    server.stop().await;
}

/// Checks each requirement of RFC 8906.
#[tokio::test(flavor = "multi_thread")]
async fn unusual_queries_follow_rfc_8906() {
    let server = Server::start(config());
    server
        .client(|client| {
            let unknown_type = client.udp(&question("web.service.consul.", RecordType::Unknown(1000)));
            assert_eq!((code(&unknown_type), unknown_type.answers.len()), (ResponseCode::NoError, 0));

            let mut flags = question("web.service.consul.", RecordType::A);
            flags.metadata.checking_disabled = true;
            flags.metadata.authentic_data = true;
            assert!(!client.udp(&flags).metadata.authentic_data);

            // The last reserved flag of the header.
            let mut reserved = question("web.service.consul.", RecordType::A).to_vec().unwrap();
            reserved[3] |= 0x40;
            let answer = client.exchange(&reserved);
            assert_eq!((answer[3] & 0x4f, answer[7]), (0, 10));

            let mut opcode = question("web.service.consul.", RecordType::A).to_vec().unwrap();
            for number in [1, 2, 4, 5, 15] {
                opcode[2] = opcode[2] & 0x87 | number << 3;
                let answer = client.exchange(&opcode);
                assert_eq!((answer[3] & 15, answer[2] >> 3 & 15), (4, number), "opcode {number}");
                assert_eq!(&answer[..2], &opcode[..2]);
                let header_only = client.exchange(&[&opcode[..4], &[0; 8]].concat());
                assert_eq!(header_only[3] & 15, 4);
            }

            let mut version = with_edns(question("web.service.consul.", RecordType::A), 1232);
            version.edns.as_mut().unwrap().set_version(100);
            let answer = client.udp(&version);
            // 16 means BADVERS here; hickory shows its other meaning.
            assert_eq!(u16::from(code(&answer)), 16);
            assert_eq!(answer.edns.as_ref().unwrap().version(), 0);

            let mut option = with_edns(question("web.service.consul.", RecordType::A), 1232);
            option.edns.as_mut().unwrap().options_mut().insert(EdnsOption::Unknown(100, vec![1, 2, 3]));
            option.edns.as_mut().unwrap().flags_mut().z = 0x40;
            option.edns.as_mut().unwrap().set_dnssec_ok(true);
            let answer = client.udp(&option);
            let edns = answer.edns.as_ref().unwrap();
            assert_eq!(code(&answer), ResponseCode::NoError);
            assert!(edns.options().as_ref().is_empty() && edns.flags().z == 0 && !edns.flags().dnssec_ok);

            let transfer = client.tcp(&question("consul.", RecordType::AXFR));
            assert_eq!(code(&transfer), ResponseCode::NotImp);
            let foreign = client.udp(&question("www.example.com.", RecordType::A));
            assert_eq!(code(&foreign), ResponseCode::Refused);
            assert!(!foreign.metadata.recursion_available);
        })
        .await;
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn malformed_packets_get_formerr_or_are_dropped() {
    let server = Server::start(config());
    server
        .client(|client| {
            let good = question("web.service.consul.", RecordType::A).to_vec().unwrap();
            let formerr = |packet: &[u8]| {
                let answer = client.exchange(packet);
                assert_eq!((answer[3] & 15, answer.len()), (1, 12), "{packet:?}");
            };
            for length in 12..good.len() {
                formerr(&good[..length]);
            }
            let with = |at: usize, byte: u8| {
                let mut packet = good.clone();
                packet[at] = byte;
                packet
            };
            formerr(&with(5, 0));
            formerr(&with(5, 2));
            formerr(&with(4, 255));
            formerr(&with(7, 1));
            formerr(&with(11, 255));
            formerr(&with(12, 0xc0));
            formerr(&with(12, 64));
            // A pointer to itself.
            let mut looped = with(12, 0xc0);
            looped[13] = 12;
            formerr(&looped);

            // Responses and packets shorter than a header are dropped. The next query shows that the server is alive.
            client.socket.send(&with(2, 0x80)).unwrap();
            client.socket.send(&good[..11]).unwrap();
            client.socket.send(&[]).unwrap();
            assert_eq!(client.udp(&question("web.service.consul.", RecordType::A)).answers.len(), 10);
        })
        .await;
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn answers_of_concurrent_questions_never_mix() {
    let server = Server::start(config());
    for number in 1..=20 {
        server.catalog.register(&format!("svc{number}"), number, &format!("10.2.0.{number}"));
    }
    let address = server.address;
    let clients = (0..8u8).map(|offset| {
        tokio::task::spawn_blocking(move || {
            let client = Client::new(address);
            for round in 0..500u16 {
                let number = (round + u16::from(offset)) % 20 + 1;
                let mut query = question(&format!("svc{number}.service.consul."), RecordType::A);
                query.metadata.id = round;
                let answer = client.udp(&query);
                assert_eq!(answer.metadata.id, round);
                assert_eq!(answer.queries, query.queries);
                let expected = RData::A(Ipv4Addr::new(10, 2, 0, number as u8).into());
                assert_eq!(answer.answers.iter().map(|record| &record.data).collect::<Vec<_>>(), [&expected]);
            }
        })
    });
    for client in clients.collect::<Vec<_>>() {
        client.await.unwrap();
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn tcp_connection_is_reused_and_closed_when_idle() {
    let mut settings = config();
    settings.tcp_idle = Duration::from_secs(2);
    settings.tcp_connections_max = 1;
    let server = Server::start(settings);
    server
        .client(|client| {
            let connect = || {
                let stream = TcpStream::connect(client.server).unwrap();
                stream.set_read_timeout(Some(TIMEOUT)).unwrap();
                stream
            };
            let mut stream = connect();
            let packet = question("web.service.consul.", RecordType::A).to_vec().unwrap();
            for _ in 0..3 {
                send_tcp(&mut stream, &packet);
            }
            for _ in 0..3 {
                assert_eq!(Message::from_vec(&receive_tcp(&mut stream).unwrap()).unwrap().answers.len(), 10);
            }
            let is_closed = |stream: &mut TcpStream| {
                let error = receive_tcp(stream).unwrap_err();
                assert_ne!(error.kind(), std::io::ErrorKind::WouldBlock, "the server kept the connection");
            };
            // At the limit, a second connection evicts the idle first one.
            let mut first = std::mem::replace(&mut stream, connect());
            is_closed(&mut first);
            // The server closes a connection that stalls within a message.
            std::io::Write::write_all(&mut stream, &[0, 40, 1]).unwrap();
            is_closed(&mut stream);
        })
        .await;
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
async fn idle_connections_do_not_block_new_ones() {
    let server = Server::start(tribune_dns::Config { tcp_connections_max: 32, ..config() });
    server
        .client(|client| {
            let packet = question("web.service.consul.", RecordType::A).to_vec().unwrap();
            let lookup = |stream: &mut TcpStream| {
                send_tcp(stream, &packet);
                receive_tcp(stream).map(|answer| Message::from_vec(&answer).unwrap().answers.len())
            };
            let connect = |from: [u8; 4]| {
                let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
                socket.bind(&std::net::SocketAddr::from((from, 0)).into()).unwrap();
                socket.connect(&client.server.into()).unwrap();
                socket.set_read_timeout(Some(TIMEOUT)).unwrap();
                TcpStream::from(socket)
            };
            let mut modest = connect([127, 0, 0, 2]);
            assert_eq!(lookup(&mut modest).unwrap(), 10);
            let idle: Vec<_> = (0..100).map(|_| connect([127, 0, 0, 1])).collect();
            // New connections from any address succeed, and other clients keep their existing ones.
            for from in [[127, 0, 0, 1], [127, 0, 0, 3]] {
                assert_eq!(lookup(&mut connect(from)).unwrap(), 10);
            }
            assert_eq!(lookup(&mut modest).unwrap(), 10);
            drop(idle);
        })
        .await;
    server.stop().await;
}

/// A recursor that answers every question with one address, after `lies` forged answers.
fn recursor(lies: usize, code: ResponseCode) -> (std::net::SocketAddr, std::thread::JoinHandle<()>) {
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    let address = socket.local_addr().unwrap();
    let thread = std::thread::spawn(move || {
        let mut buffer = [0; 4096];
        let (length, peer) = loop {
            match socket.recv_from(&mut buffer) {
                Ok(received) => break received,
                Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
                Err(_) => return,
            }
        };
        let query = Message::from_vec(&buffer[..length]).unwrap();
        let mut answer = query.clone();
        answer.metadata.message_type = hickory_proto::op::MessageType::Response;
        answer.metadata.recursion_available = true;
        answer.metadata.response_code = code;
        let name = query.queries[0].name().clone();
        let data = RData::A(Ipv4Addr::new(192, 0, 2, 1).into());
        answer.answers.push(hickory_proto::rr::Record::from_rdata(name, 60, data));
        for _ in 0..lies {
            let mut lie = answer.clone();
            lie.metadata.id = lie.metadata.id.wrapping_add(1);
            socket.send_to(&lie.to_vec().unwrap(), peer).unwrap();
        }
        socket.send_to(&answer.to_vec().unwrap(), peer).unwrap();
    });
    (address, thread)
}

/// Two recursors in turn may each take their time, and the client still has its answer.
fn with_recursors(recursors: Vec<std::net::SocketAddr>) -> tribune_dns::Config {
    tribune_dns::Config { recursors, recursor_timeout: Duration::from_millis(4500), ..config() }
}

#[tokio::test(flavor = "multi_thread")]
async fn recursors_are_tried_in_order() {
    let (failing, first) = recursor(0, ResponseCode::ServFail);
    let (working, second) = recursor(3, ResponseCode::NoError);
    let settings = with_recursors(vec![failing, working]);
    let server = Server::start(settings);
    let answer = server.client(|client| client.udp(&question("www.Example.com.", RecordType::A))).await;
    assert_eq!((answer.metadata.id, code(&answer)), (4711, ResponseCode::NoError));
    assert!(answer.metadata.recursion_available && !answer.metadata.authoritative);
    assert_eq!(answer.answers[0].ttl, 60);
    first.join().unwrap();
    second.join().unwrap();
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn external_cnames_are_resolved() {
    // As in Consul, only node lookups pass on the recursor's TTL.
    for (name, ttls) in [("host.service", vec![0, 0]), ("db.node", vec![0, 60]), ("db.service", vec![0, 0, 0])] {
        let (address, thread) = recursor(0, ResponseCode::NoError);
        let server = Server::start(with_recursors(vec![address]));
        server.catalog.register("host", 1, "www.example.com");
        server.catalog.register_node("db", "www.example.com");
        server.catalog.register("db", 1, "db.node.consul");
        let query = question(&format!("{name}.consul."), RecordType::A);
        let answer = server.client(move |client| client.udp(&query)).await;
        assert_eq!(answer.answers.iter().map(|record| record.ttl).collect::<Vec<_>>(), ttls, "{name}");
        assert_eq!(answer.answers.last().unwrap().name.to_ascii(), "www.example.com.");
        thread.join().unwrap();
        server.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_alias_is_resolved_at_a_recursor_that_has_just_timed_out() {
    let silent = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    silent.set_read_timeout(Some(TIMEOUT)).unwrap();
    let mut settings = with_recursors(vec![silent.local_addr().unwrap()]);
    settings.recursor_timeout = Duration::from_millis(200);
    let server = Server::start(settings);
    server.catalog.register("host", 1, "www.example.com");
    for _ in 0..2 {
        server.client(|client| client.udp(&question("host.service.consul.", RecordType::A))).await;
        silent.recv_from(&mut [0; 512]).expect("the recursor was skipped");
    }
    server.stop().await;
}

/// A query without recursion (RD=0) is answered from local data only.
#[tokio::test(flavor = "multi_thread")]
async fn recursion_requires_rd_flag() {
    let recursor = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let server = Server::start(with_recursors(vec![recursor.local_addr().unwrap()]));
    server.catalog.register("host", 1, "www.example.com");
    let lookup = |name: &'static str, kind| {
        let mut question = question(name, kind);
        question.metadata.recursion_desired = false;
        server.client(move |client| [client.udp(&question), client.tcp(&question)])
    };
    for answer in lookup("www.example.com.", RecordType::A).await {
        assert_eq!(code(&answer), ResponseCode::Refused);
        assert!(answer.metadata.recursion_available, "recursion is still advertised");
    }
    for answer in lookup("host.service.consul.", RecordType::A).await {
        assert_eq!(answer.answers.len(), 1, "the alias alone");
    }
    for answer in lookup("9.9.9.10.in-addr.arpa.", RecordType::PTR).await {
        assert_eq!(code(&answer), ResponseCode::NXDomain);
    }
    recursor.set_nonblocking(true).unwrap();
    let passed_on = recursor.recv_from(&mut [0; 512]);
    assert_eq!(passed_on.unwrap_err().kind(), std::io::ErrorKind::WouldBlock);
    server.stop().await;
}

/// The client's socket is connected, so it takes nothing from another address.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs IPv6; run .ci/run"]
async fn wildcard_listener_replies_from_queried_address() {
    UdpSocket::bind("[::1]:0").expect("enable IPv6 on the loopback interface");
    for (listens, query) in [("0.0.0.0", "127.0.0.2"), ("::", "127.0.0.2"), ("::", "::1")] {
        let (address, thread) = recursor(0, ResponseCode::NoError);
        let settings = with_recursors(vec![address]);
        let server = Server::start_on(listens.parse().unwrap(), settings, Arc::new(NoOtherDatacenters));
        let query = (query.parse::<IpAddr>().unwrap(), server.address.port());
        let answers = tokio::task::spawn_blocking(move || {
            let client = Client::new(query.into());
            ["web.service.consul.", "www.example.com."].map(|name| client.udp(&question(name, RecordType::A)))
        });
        let [ours, forwarded] = answers.await.unwrap();
        assert_eq!((ours.answers.len(), forwarded.answers.len()), (10, 1));
        thread.join().unwrap();
        server.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn recursion_fails_on_timeout_or_for_disallowed_client() {
    let silent = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let mut settings = config();
    settings.recursors = vec![silent.local_addr().unwrap()];
    settings.recursor_timeout = Duration::from_millis(50);
    let mut closed = settings.clone();
    closed.trusted_networks.clear();
    let server = Server::start(settings);
    let lookup = || server.client(|client| client.udp(&question("www.example.com.", RecordType::A)));
    let failed = lookup().await;
    assert_eq!(code(&failed), ResponseCode::ServFail);
    assert!(failed.metadata.recursion_available);
    server.config.replace(closed);
    let refused = lookup().await;
    assert_eq!(code(&refused), ResponseCode::Refused);
    assert!(!refused.metadata.recursion_available);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rate_limit_drops_or_truncates_udp_answers() {
    let mut settings = config();
    settings.rate_limit = DnsRateLimit { answers_per_second: 5, slip: 2, ..DnsRateLimit::default() };
    settings.trusted_networks.clear();
    let server = Server::start(settings);
    server
        .client(|client| {
            let packet = question("web.service.consul.", RecordType::A).to_vec().unwrap();
            client.socket.set_read_timeout(Some(Duration::from_secs(3))).unwrap();
            let started = Instant::now();
            let mut elapsed = Duration::ZERO;
            for _ in 0..200 {
                client.socket.send(&packet).unwrap();
            }
            let mut full = 0;
            let mut slipped = 0;
            let mut buffer = [0; 4096];
            while let Ok(length) = client.receive(&mut buffer) {
                elapsed = started.elapsed();
                let answer = Message::from_vec(&buffer[..length]).unwrap();
                if answer.metadata.truncation {
                    slipped += 1;
                } else {
                    full += answer.answers.len().min(1);
                }
                assert!(answer.metadata.truncation != (length > packet.len()));
            }
            // Five for each second of the clock that the flood has touched.
            let limit = 5 * (elapsed.as_secs() as usize + 2);
            assert!((5..=limit).contains(&full), "{full} full answers in {elapsed:?}");
            let others = 200 - full;
            assert!((others * 2 / 5..=others / 2).contains(&slipped), "{slipped} hints for {others}");
            assert_eq!(client.tcp(&question("web.service.consul.", RecordType::A)).answers.len(), 10);
        })
        .await;
    server.stop().await;
}

/// Resolves the service `far` in dc2, and reports dc3 as unreachable.
struct Elsewhere;

impl Resolver for Elsewhere {
    fn cached(&self, _: &Lookup, _: &Authority) -> Option<FederatedRecords> {
        None
    }

    fn resolve<'a>(
        &'a self,
        lookup: &'a Lookup,
        authority: &'a Authority,
    ) -> BoxFuture<'a, Result<FederatedRecords, CallError>> {
        Box::pin(async move {
            match &lookup.scope {
                LookupScope::Datacenter(name) if name == "dc2" => {
                    assert!(matches!(&lookup.subject, LookupSubject::Service(name) if name.as_str() == "far"));
                    let catalog = harness::Catalog::default();
                    catalog.register("far", 1, "10.7.0.1");
                    let state = catalog.cached(&lookup.subject.topic(None).unwrap(), authority).unwrap();
                    let datacenter = DatacenterName::new(name.clone()).unwrap();
                    Ok(FederatedRecords::of(FoundRecords::new(datacenter, state, Authority::anonymous())))
                }
                LookupScope::Datacenter(name) if name == "dc3" => Err(CallError::Unknown("no answer".to_owned())),
                _ => Err(CallError::Refused("no such datacenter or sameness group".to_owned())),
            }
        })
    }

    fn watch(&self, _: Lookup, _: TokenSecret) -> LookupUpdates {
        unreachable!("DNS follows no lookup")
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn remote_datacenter_names_are_resolved() {
    let server = Server::start_with(config(), Arc::new(Elsewhere));
    server
        .client(|client| {
            let answer = client.udp(&question("far.service.dc2.consul.", RecordType::SRV));
            let RData::SRV(srv) = &answer.answers[0].data else { panic!("no SRV record") };
            assert_eq!(srv.target.to_ascii(), "0a070001.addr.dc2.consul.");
            let unreachable = client.udp(&question("far.service.dc3.consul.", RecordType::SRV));
            assert_eq!(code(&unreachable), ResponseCode::ServFail);
            let unknown = client.udp(&question("far.service.dc4.consul.", RecordType::SRV));
            assert_eq!((code(&unknown), unknown.authorities.len()), (ResponseCode::NXDomain, 1));
        })
        .await;
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_alias_to_an_unreachable_datacenter_is_a_failure() {
    let server = Server::start_with(config(), Arc::new(Elsewhere));
    for (number, datacenter) in [(2, "dc2"), (3, "dc3"), (4, "dc4")] {
        server.catalog.register(&format!("to-{datacenter}"), number, &format!("far.service.{datacenter}.consul"));
    }
    server
        .client(|client| {
            let lookup = |name, kind| {
                let response = client.udp(&question(name, kind));
                (code(&response), response.answers.len())
            };
            assert_eq!(lookup("to-dc2.service.consul.", RecordType::A), (ResponseCode::NoError, 2));
            assert_eq!(lookup("to-dc3.service.consul.", RecordType::A), (ResponseCode::ServFail, 0));
            assert_eq!(lookup("to-dc3.service.consul.", RecordType::SRV), (ResponseCode::NoError, 1));
            assert_eq!(lookup("to-dc4.service.consul.", RecordType::A), (ResponseCode::NoError, 1));
        })
        .await;
    server.stop().await;
}
