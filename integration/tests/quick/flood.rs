//! Slow, stalled and excessive clients: other clients are still served, and no connection is dropped silently.

use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::RecordType;
use serde_json::json;
use tribune_integration::{DnsProbe, NodeSettings, Response, TestNode, eventually};

use crate::LIMIT;

/// Clients that send half a request and then nothing.
const HALF_OPEN: usize = 150;
/// Connections of one client that the node of the flood test allows.
const ALLOWED: usize = 30;
/// Connections that it gets.
const FLOOD: usize = 90;

#[test]
fn slow_and_half_open_clients_do_not_hold_up_others() {
    let node = TestNode::start().unwrap();
    let prefixes: [&[u8]; 4] = [
        b"",
        b"GET /v1/agent/se",
        b"PUT /v1/agent/service/register HTTP/1.1\r\nHost: x\r\nContent-Length: 100\r\n\r\n{\"Name\": ",
        b"PUT /v1/catalog/register HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n4\r\n{\"No",
    ];
    let stuck: Vec<_> = (0..HALF_OPEN).map(|iteration| opened(node.http(), prefixes[iteration % 4])).collect();
    let slow_dns = opened(node.dns(), &[0, 30, 1]);
    for iteration in 0..20 {
        node.put("/v1/agent/service/register", &json!({"Name": "web", "Port": iteration})).unwrap();
        let response = DnsProbe::new(node.dns()).query("web.service.consul", RecordType::SRV).unwrap();
        assert_eq!(response.answers.len(), 1);
        let over_tcp = DnsProbe::new(node.dns()).query_tcp("web.service.consul", RecordType::SRV).unwrap();
        assert_eq!(over_tcp.answers.len(), 1);
    }

    // A request that is never finished must not be carried out.
    drop((stuck, slow_dns));
    let services = node.get("/v1/agent/services").unwrap().json().unwrap();
    assert_eq!(services.as_object().unwrap().len(), 1, "{services}");
}

#[test]
fn connections_beyond_the_limit_get_an_error_response() {
    let configuration = json!({"limits": {"http_max_conns_per_client": ALLOWED}});
    let node = TestNode::start_with(NodeSettings { configuration, ..NodeSettings::default() }).unwrap();
    let mut flood: Vec<_> = (0..FLOOD).map(|_| opened(node.http(), b"")).collect();
    let rejected = flood.iter_mut().filter_map(read_refusal).count();
    assert!(rejected > 0, "none of {FLOOD} connections was rejected at the limit of {ALLOWED}");
    assert!(rejected <= FLOOD - ALLOWED + 2, "{rejected} of {FLOOD} were refused, {ALLOWED} are allowed");
    drop(flood);
    eventually("the flood is forgotten", LIMIT, || {
        Ok(node.get("/v1/status/leader").is_ok_and(|response| response.status == 200))
    })
    .unwrap();
}

#[test]
fn malformed_datagrams_do_not_disrupt_dns() {
    let node = TestNode::start().unwrap();
    node.put("/v1/agent/service/register", &json!({"Name": "web", "Port": 80})).unwrap();
    let probe = DnsProbe::new(node.dns());
    let good = b"\x12\x34\x01\x00\x00\x01\x00\x00\x00\x00\x00\x00\x03web\x07service\x06consul\x00\x00\x21\x00\x01";
    let mut bad: Vec<Vec<u8>> = (0..good.len()).map(|length| good[..length].to_vec()).collect();
    // A self-referencing label, an oversized label, a wrong count, another opcode, and a response.
    bad.push(b"\x12\x34\x01\x00\x00\x01\x00\x00\x00\x00\x00\x00\xc0\x0c\x00\x01\x00\x01".to_vec());
    bad.push(b"\x12\x34\x01\x00\x00\x01\x00\x00\x00\x00\x00\x00\x7fweb\x00\x00\x01\x00\x01".to_vec());
    bad.push(b"\x12\x34\x01\x00\xff\xff\xff\xff\xff\xff\xff\xff\x03web\x00\x00\x01\x00\x01".to_vec());
    bad.push([&[0x12, 0x34, 0x78], &good[3..]].concat());
    bad.push([&[0x12, 0x34, 0x81], &good[3..]].concat());
    bad.push(vec![0xff; 60_000]);
    for bytes in &bad {
        let response = probe.datagram(bytes, Duration::from_millis(20)).unwrap();
        if let Some(response) = response {
            assert!(response.len() <= 512.max(bytes.len()), "{} bytes in response to {}", response.len(), bytes.len());
        }
    }

    let response = probe.query("web.service.consul", RecordType::SRV).unwrap();
    assert_eq!(response.metadata.response_code, ResponseCode::NoError);
    assert_eq!(response.answers.len(), 1);
}

fn opened(address: SocketAddr, prefix: &[u8]) -> TcpStream {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.write_all(prefix).unwrap();
    stream
}

/// Reads the unsolicited response on a rejected connection. Returns `None` if the server is waiting for a request.
fn read_refusal(stream: &mut TcpStream) -> Option<Response> {
    stream.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
    let mut received = Vec::new();
    match stream.read_to_end(&mut received) {
        Err(error) if matches!(error.kind(), ErrorKind::WouldBlock) => None,
        _ => {
            let response = Response::parse(&received).expect("a rejected connection receives the reason");
            assert_eq!(response.status, 429);
            assert!(
                response.text().contains("Your IP is issuing too many concurrent connections"),
                "{}",
                response.text()
            );
            Some(response)
        }
    }
}
