//! Runs the handler under hickory's own server, and compares its responses with those for our transports.

use hickory_server::Server;
use tokio::net::{TcpListener, UdpSocket};
use tribune_core::dns::DnsTransport;

use super::sizes::with_addresses;
use super::*;
use crate::proxy::exchange;

const TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the server with its UDP and its TCP address.
async fn start(handler: DnsHandler) -> (Server<DnsHandler>, [SocketAddr; 2]) {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addresses = [socket.local_addr().unwrap(), listener.local_addr().unwrap()];
    let mut server = Server::new(handler);
    server.register_socket(socket);
    server.register_listener(listener, TIMEOUT, 8);
    (server, addresses)
}

async fn send(server: SocketAddr, packet: &[u8], transport: DnsTransport) -> Vec<u8> {
    tokio::time::timeout(TIMEOUT, exchange(server, packet, transport)).await.unwrap().unwrap()
}

#[tokio::test]
async fn the_stock_server_gives_the_same_responses() {
    let own = with_addresses(100, config());
    let (mut server, [udp, tcp]) = start(with_addresses(100, config())).await;
    for (name, record_type, offered) in [
        ("web.service.consul", RecordType::SRV, None),
        ("web.service.consul", RecordType::SRV, Some(1232)),
        ("web.service.consul", RecordType::SRV, Some(4096)),
        ("WEB.service.consul", RecordType::SRV, Some(8192)),
        ("n1.node.consul", RecordType::ANY, None),
        ("web.service.dc2.consul", RecordType::A, None),
        ("example.org", RecordType::A, None),
    ] {
        let packet = query_packet(name, record_type, offered);
        for (address, transport, protocol) in
            [(udp, DnsTransport::Udp, Protocol::Udp), (tcp, DnsTransport::Tcp, Protocol::Tcp)]
        {
            let response = send(address, &packet, transport).await;
            let expected = own.answer_packet(packet.clone(), PEER, protocol).await.unwrap();
            // The header has the flags and the number of records, whose choice is random.
            let [stock, own] = [&response, &expected].map(|packet| Header::from_bytes(packet).unwrap());
            assert_eq!(stock.metadata, own.metadata, "{name}");
            if own.metadata.truncation {
                // hickory compresses fewer names, so a full datagram may lose one more record.
                assert!(own.counts.answers - stock.counts.answers <= 1, "{name}: {stock:?}");
            } else {
                assert_eq!(stock.counts, own.counts, "{name}");
            }
            assert!(Message::from_vec(&response).is_ok(), "{name}");
        }
    }
    server.shutdown_gracefully().await.unwrap();
}

#[tokio::test]
async fn the_stock_server_relays_responses() {
    let (mut upstream, [target, _]) = start(with_addresses(1, config())).await;
    let (mut server, [udp, _]) = start(with_addresses(0, Config { proxy_target: Some(target), ..config() })).await;
    let response = send(udp, &foreign("web.service.consul"), DnsTransport::Udp).await;
    assert_eq!(Message::from_vec(&response).unwrap().answers[0].data.to_string(), "10.1.0.0");
    server.shutdown_gracefully().await.unwrap();
    upstream.shutdown_gracefully().await.unwrap();
}
