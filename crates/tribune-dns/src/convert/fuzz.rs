//! Compares the in-place query parser with hickory on mutated packets.

use super::*;
use crate::fuzzer::fuzz_target;

#[test]
fn fuzz_dns_query() {
    let query = |additional: u8, records: &[u8]| {
        let header = [0x12, 0x34, 1, 0, 0, 1, 0, 0, 0, 0, 0, additional];
        [header.as_slice(), b"\x03web\x07service\x06consul\0\0\x21\0\x01", records].concat()
    };
    let seeds = [
        query(0, b""),
        query(1, b"\0\0\x29\x04\xd0\0\0\0\0\0\0"),
        query(1, b"\0\0\x29\x04\xd0\0\0\0\0\0\x0b\0\x08\0\x07\0\x01\x18\0\x0a\x01\x01"),
        query(1, b"\0\0\x29\x10\0\0\0\x80\0\0\x16\0\x0a\0\x08cookie12\0\x08\0\x06\0\x02\x10\0\x20\x01"),
    ];
    fuzz_target!(seeds, &format!("\x01a \x03dc1 \x3f{}", "x".repeat(63)), check);
}

fn check(packet: &[u8]) -> bool {
    let peer = SocketAddr::from(([127, 0, 0, 1], 53));
    let transport = DnsTransport::Udp;
    let Ok(query) = DnsQuery::read(packet, peer, transport) else { return false };
    assert!(query.to_question().is_some());
    assert_eq!(query.subnet_address().is_some(), query.edns.is_some_and(|edns| edns.subnet.is_some()));

    let header = packet.first_chunk().unwrap();
    let Some(mut fast) = DnsQuery::read_ordinary(packet, header) else { return true };
    let Some(mut full) = DnsQuery::read_any(packet, header, peer, transport) else {
        assert!(fast.edns.is_some(), "only an EDNS option may be invalid for hickory alone");
        return true;
    };

    if let (Some(fast), Some(full)) = (&mut fast.edns, &mut full.edns) {
        // hickory raises the payload size to the minimum, and tolerates excess bytes in a subnet option.
        fast.payload_bytes = fast.payload_bytes.max(512);
        full.subnet.take_if(|_| fast.subnet.is_none());
    }
    assert_eq!(fast, full);
    true
}
