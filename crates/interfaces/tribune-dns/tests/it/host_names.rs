//! What an answer says when the recursor does not simply resolve the host name of an instance.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use hickory_proto::op::{Message, MessageType, ResponseCode};
use hickory_proto::rr::{RData, Record, RecordType};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, UdpSocket};

use crate::harness::{Server, config, question};

/// Answers by the first label of the name.
fn respond(packet: &[u8], is_tcp: bool) -> Option<Vec<u8>> {
    let mut message = Message::from_vec(packet).unwrap();
    message.metadata.message_type = MessageType::Response;
    let name = message.queries[0].name().clone();
    let (code, is_truncated, addresses) = match name.to_ascii().split('.').next().unwrap() {
        "servfail" => (ResponseCode::ServFail, false, 0),
        "refused" => (ResponseCode::Refused, false, 0),
        "absent" => (ResponseCode::NXDomain, false, 0),
        "empty" => (ResponseCode::NoError, false, 0),
        "edns" if message.edns.is_some() && !is_tcp => (ResponseCode::NoError, false, 3),
        "tcp" if is_tcp => (ResponseCode::NoError, false, 3),
        "partial" if !is_tcp => (ResponseCode::NoError, true, 2),
        "edns" | "tcp" | "truncated" if !is_tcp => (ResponseCode::NoError, true, 0),
        _ => return None,
    };
    message.metadata.response_code = code;
    message.metadata.truncation = is_truncated;
    for last in 0..addresses {
        message.answers.push(Record::from_rdata(name.clone(), 60, RData::A(Ipv4Addr::new(192, 0, 2, last).into())));
    }
    Some(message.to_vec().unwrap())
}

/// Starts a recursor that serves UDP and TCP until the test's runtime ends.
async fn start_recursor() -> SocketAddr {
    let (udp, tcp) = loop {
        let udp = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        if let Ok(tcp) = TcpListener::bind(udp.local_addr().unwrap()).await {
            break (udp, tcp);
        }
    };
    let address = udp.local_addr().unwrap();
    tokio::spawn(async move {
        let mut packet = [0; 4096];
        while let Ok((length, peer)) = udp.recv_from(&mut packet).await {
            let Some(answer) = respond(&packet[..length], false) else { continue };
            udp.send_to(&answer, peer).await.unwrap();
        }
    });
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = tcp.accept().await {
            let mut packet = vec![0; stream.read_u16().await.unwrap().into()];
            stream.read_exact(&mut packet).await.unwrap();
            let Some(answer) = respond(&packet, true) else { continue };
            stream.write_u16(answer.len() as u16).await.unwrap();
            stream.write_all(&answer).await.unwrap();
        }
    });
    address
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unknown_address_is_never_reported_as_no_address() {
    let recursors = vec![start_recursor().await];
    let server = Server::start(tribune_dns::Config { recursors, ..config() });
    for (host, code, addresses) in [
        ("servfail", ResponseCode::ServFail, 0),
        ("refused", ResponseCode::ServFail, 0),
        ("truncated", ResponseCode::ServFail, 0),
        ("edns", ResponseCode::NoError, 3),
        ("tcp", ResponseCode::NoError, 3),
        ("partial", ResponseCode::NoError, 2),
        ("absent", ResponseCode::NoError, 0),
        ("empty", ResponseCode::NoError, 0),
    ] {
        server.catalog.register(host, 1, &format!("{host}.example.com"));
        server.catalog.register_node(host, &format!("{host}.example.com"));
        server.catalog.register(&format!("via-{host}"), 1, &format!("{host}.node.consul"));
        for name in [format!("{host}.service"), format!("{host}.node"), format!("via-{host}.service")] {
            let query = question(&format!("{name}.consul."), RecordType::A);
            let answer = server.client(move |client| client.udp(&query)).await;
            let found = answer.answers.iter().filter(|record| record.record_type() == RecordType::A).count();
            assert_eq!((answer.metadata.response_code, found), (code, addresses), "{name}");
        }

        let query = question(&format!("{host}.service.consul."), RecordType::SRV);
        let answer = server.client(move |client| client.udp(&query)).await;
        assert_eq!(answer.answers.len(), 1, "an SRV answer needs no address of {host}");
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_silent_recursor_fails_a_question_for_addresses() {
    let recursors = vec![start_recursor().await];
    let recursor_timeout = Duration::from_millis(100);
    let server = Server::start(tribune_dns::Config { recursors, recursor_timeout, ..config() });
    server.catalog.register("host", 1, "silent.example.com");
    for kind in [RecordType::A, RecordType::AAAA] {
        let answer = server.client(move |client| client.udp(&question("host.service.consul.", kind))).await;
        assert_eq!(answer.metadata.response_code, ResponseCode::ServFail, "{kind}");
    }
    server.stop().await;
}
