//! Checks on mutated connections that the escaper only escapes, however the bytes are split into reads.

use super::{RequestLineEscaper, must_be_escaped};
use crate::fuzzer::fuzz_target;

#[test]
fn fuzz_request_line() {
    let seeds = [
        "GET /a?b==\"é\" HTTP/1.1\r\nX: \"\r\n\r\nGET /<#> HTTP/1.1\r\n\r\n",
        "PUT /` HTTP/1.1\r\nContent-Length: 4\r\n\r\n\"\r\n\"GET /\" HTTP/1.0\n\n",
        "PUT /# HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n1\r\n\"\r\n0\r\n\r\n",
    ];
    fuzz_target!(seeds, &format!("\r\n \n \" PRI 18446744073709551615 {}", "0".repeat(45)), |sent| {
        let escaped = escape(sent, usize::MAX);
        for read_bytes in [1, 7, 64] {
            assert_eq!(escape(sent, read_bytes), escaped, "in reads of {read_bytes} bytes");
        }
        assert_eq!(escape(&escaped, usize::MAX), escaped, "escaping is not idempotent");
        assert_eq!(escape_everywhere(&escaped), escape_everywhere(sent), "other bytes were changed");
        assert!(!escaped.iter().take_while(|byte| **byte != b'\n').any(|byte| must_be_escaped(*byte)));
        escaped != sent
    });
}

fn escape(sent: &[u8], read_bytes: usize) -> Vec<u8> {
    let mut escaper = RequestLineEscaper::default();
    sent.chunks(read_bytes).flat_map(|read| escaper.escape(read).unwrap_or_else(|| read.to_vec())).collect()
}

fn escape_everywhere(bytes: &[u8]) -> Vec<u8> {
    let escape = |&byte: &u8| if must_be_escaped(byte) { format!("%{byte:02X}").into_bytes() } else { vec![byte] };
    bytes.iter().flat_map(escape).collect()
}
