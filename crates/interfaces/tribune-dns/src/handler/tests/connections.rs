//! Tests of a connection's reads and writes, on streams in memory.

use std::cell::Cell;

use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};
use tokio_util::io::{InspectReader, InspectWriter};

use super::sizes::with_addresses;
use super::*;
use crate::tcp::serve_connection;

/// Returns `count` questions with their lengths.
fn questions(count: usize) -> Vec<u8> {
    let packet = query_packet("web.service.consul", RecordType::SRV, None);
    [&(packet.len() as u16).to_be_bytes(), packet.as_slice()].concat().repeat(count)
}

fn count_answers(mut bytes: &[u8]) -> usize {
    let mut count = 0;
    while let Some((length, rest)) = bytes.split_first_chunk() {
        let message;
        (message, bytes) = rest.split_at(u16::from_be_bytes(*length).into());
        assert_eq!(Message::from_vec(message).unwrap().answers.len(), 10);
        count += 1;
    }
    count
}

#[tokio::test]
async fn questions_that_arrive_together_share_a_read_and_a_write() {
    let handler = with_addresses(10, config());
    let (mut client, stream) = duplex(1 << 20);
    client.write_all(&questions(32)).await.unwrap();
    client.shutdown().await.unwrap();

    let calls = Cell::new(0);
    let count = |bytes: &[u8]| calls.set(calls.get() + usize::from(!bytes.is_empty()));
    let stream = InspectWriter::new(InspectReader::new(stream, count), count);
    serve_connection(stream, PEER, "tcp", &handler, handler.resolver.connections.acquire(PEER.ip())).await;
    let mut answers = Vec::new();
    client.read_to_end(&mut answers).await.unwrap();
    assert_eq!((count_answers(&answers), calls.get()), (32, 2));
}

#[tokio::test(start_paused = true)]
async fn a_client_that_reads_no_answers_is_not_read_further_and_is_disconnected() {
    let handler = with_addresses(10, config());
    let sent = questions(10_000);
    let read_bytes = Cell::new(0);
    let reader = InspectReader::new(sent.as_slice(), |bytes| read_bytes.set(read_bytes.get() + bytes.len()));
    let (_client, writer) = duplex(1024);

    let started = tokio::time::Instant::now();
    let permit = handler.resolver.connections.acquire(PEER.ip());
    serve_connection(tokio::io::join(reader, writer), PEER, "tcp", &handler, permit).await;
    assert_eq!(started.elapsed(), config().tcp_idle);
    assert!(read_bytes.get() <= 16 << 10, "read {} bytes", read_bytes.get());
}

#[tokio::test]
async fn an_incomplete_question_loses_no_earlier_answer() {
    let handler = with_addresses(10, config());
    let sent = questions(4);
    let mut answers = Vec::new();
    let stream = tokio::io::join(&sent[..sent.len() - 1], &mut answers);
    serve_connection(stream, PEER, "tcp", &handler, handler.resolver.connections.acquire(PEER.ip())).await;
    assert_eq!(count_answers(&answers), 3);
}
