//! Callers on the ports between nodes that open many connections and streams, and accept no response body.

use std::fs;
use std::net::SocketAddr;

use anyhow::Result;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::runtime::Builder;
use tokio::time::timeout;
use tokio_rustls::client::TlsStream;
use tribune_integration::agent::contains;
use tribune_integration::machine::Machine;
use tribune_integration::step::{LIMIT, wait};
use tribune_net::ca::CertificateHolder;

use crate::fixtures::tls_client::{TlsClient, sign, wan_accepts};

/// The client preface, and a SETTINGS frame that sets the window of every stream to zero.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\x00\x00\x06\x04\x00\x00\x00\x00\x00\x00\x04\x00\x00\x00\x00";
/// The header block of `GET https://x/`.
const REQUEST: &[u8] = b"\x82\x87\x84\x01\x01x";
const HEADERS: u8 = 1;
const END_STREAM_AND_HEADERS: u8 = 5;

/// Files that the server may open for other reasons, or may be about to close.
const OTHER_FILES_MAX: usize = 16;
/// The most that a budget of 320 MiB can be overdrawn to, with room for the allocator.
const BUDGETED_MIB_MAX: usize = 640;

/// Sends requests, and reads until the headers of all responses have arrived.
async fn send_requests(stream: &mut TlsStream<TcpStream>, requests: u32) -> Result<()> {
    let mut frames = PREFACE.to_vec();
    for number in 0..requests {
        frames.extend([0, 0, REQUEST.len() as u8, HEADERS, END_STREAM_AND_HEADERS]);
        frames.extend((2 * number + 1).to_be_bytes());
        frames.extend(REQUEST);
    }
    stream.write_all(&frames).await?;
    stream.flush().await?;

    let mut responses = 0;
    while responses < requests {
        let mut head = [0; 9];
        stream.read_exact(&mut head).await?;
        let mut payload = vec![0; usize::from(u16::from_be_bytes([head[1], head[2]]))];
        stream.read_exact(&mut payload).await?;
        responses += u32::from(head[3] == HEADERS);
    }
    Ok(())
}

fn open_files(server: &Machine) -> usize {
    fs::read_dir(format!("/proc/{}/fd", server.pid())).unwrap().count()
}

/// Floods a port with connections and then with streams. Checks what the server holds, and that a host can still join.
fn check_flood(server: &Machine, client: &TlsClient, port: SocketAddr, connections_max: usize, mib_max: usize) {
    let runtime = Builder::new_current_thread().enable_all().build().unwrap();
    let files_before = open_files(server);
    let mib_before = server.peak_resident_mib();
    let mut held = Vec::new();
    for (connections, requests) in [(connections_max + 64, 1), (40, 16_000)] {
        for number in 0..connections {
            held.push(runtime.block_on(Box::pin(async {
                let mut stream = client.connect(port).await.unwrap();
                let sent = timeout(LIMIT, send_requests(&mut stream, requests)).await.unwrap();
                // The server may close any connection but the first.
                assert!(sent.is_ok() || requests > 1 || number > 0, "{port}: {sent:?}");
                stream
            })));
            let files = open_files(server).saturating_sub(files_before);
            let mib = server.peak_resident_mib().saturating_sub(mib_before);
            assert!(
                files <= connections_max + OTHER_FILES_MAX && mib <= mib_max,
                "{port}: {files} more files and {mib} MiB more after {} connections",
                held.len()
            );
        }
    }
    wait("the excess is logged", || contains(&server.read("log"), &["a caller exceeded its resource limits"]));
    Machine::new(&format!("late-{}", port.port())).joined(&server.invite("-client"));
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn a_flood_without_a_certificate_holds_little_memory_and_few_connections() {
    let server = Machine::new("server-1").initialized();
    let client = TlsClient::new(&server, None);
    server.invite("-datacenter=dc2");
    wait("the WAN port opens", || {
        anyhow::ensure!(client.send(server.wan(), "GET", "/", &[])?.is_some(), "the connection was closed");
        Ok(())
    });
    for port in [server.wan(), server.rpc()] {
        check_flood(&server, &client, port, 512, 128);
    }
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn a_flood_from_a_client_host_stays_within_its_budget() {
    let server = Machine::new("server-1").initialized();
    let host = Machine::new("db1").joined(&server.invite("-client"));
    let identity = server.certificate_for(&host);
    check_flood(&server, &TlsClient::new(&server, Some(&identity)), server.rpc(), 16, BUDGETED_MIB_MAX);
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn a_flood_from_a_restricted_datacenter_stays_within_its_budget() {
    let server = Machine::new("server-1").initialized();
    let shop = Machine::new("shop-1").federated(&server.invite("-datacenter=shop -restricted"));
    let identity = sign(&shop.signing_key(), CertificateHolder::Server, &["shop"]);
    wait("the certificate is accepted", || wan_accepts(&server, &identity, true));
    check_flood(&server, &TlsClient::new(&server, Some(&identity)), server.wan(), 64, BUDGETED_MIB_MAX);
}
