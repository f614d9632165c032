//! Requests through a client agent act on behalf of that agent, whichever server handles them.

use std::io::{Read, Write};
use std::net::TcpStream;

use serde_json::json;
use tribune_integration::{Request, TestCluster};

use crate::LIMIT;
use crate::fixtures::sessions::sessions;

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn a_client_cannot_forge_the_origin() {
    let cluster = TestCluster::start(1, 1).unwrap();
    for (agent, other) in [(0, 1), (1, 0)] {
        let origin = json!({"node": cluster.name(other), "datacenter": "dc1", "settings": {}});
        let create = Request::new("PUT", "/v1/session/create").header("X-Tribune-Origin", &origin.to_string());
        let id = cluster.send_until_ok(agent, &create).unwrap().json().unwrap()["ID"].clone();
        let session = sessions(&cluster, 0).into_iter().find(|session| session["ID"] == id).unwrap();
        assert_eq!(session["Node"], cluster.name(agent));
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn an_event_stream_passes_through_a_client_agent() {
    let cluster = TestCluster::start(1, 1).unwrap();
    let mut stream = TcpStream::connect(cluster.http(1)).unwrap();
    stream.set_read_timeout(Some(LIMIT)).unwrap();
    let request = "GET /v1/tribune/history HTTP/1.1\r\nHost: localhost\r\nAccept: text/event-stream, */*\r\n\r\n";
    stream.write_all(request.as_bytes()).unwrap();
    let mut status = [0; 12];
    stream.read_exact(&mut status).unwrap();
    assert_eq!(&status, b"HTTP/1.1 200");
}
