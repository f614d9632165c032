//! A host whose first name server is dead. glibc asks the second one after five seconds, for every lookup.

use std::fs;
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::time::Duration;

use anyhow::ensure;
use hickory_proto::op::{Message, MessageType};
use hickory_proto::rr::{RData, Record, RecordType};
use serde_json::json;
use tribune_integration::Host;
use tribune_integration::agent::contains;
use tribune_integration::machine::{Machine, RESOLVER_FILE, succeeded};
use tribune_integration::step::{LIMIT, step, wait};

#[test]
#[ignore = "needs root; run .ci/suite resilience"]
fn names_resolve_through_the_second_name_server() {
    let named = json!({"http_config": {"allowed_hosts": ["server.test"]}});
    let server = Machine::new("server1").configured(&named).initialized();
    let token = server.management_token();
    let hosts = [Host::loopback(), Host::loopback()];
    let [_dead, working] = hosts.each_ref().map(|host| UdpSocket::bind((host.address, 53)).expect("needs root"));
    let address = server.address;
    std::thread::spawn(move || resolve_everything(&working, address));

    let service = TcpListener::bind((address, 0)).unwrap();
    let sink = UdpSocket::bind((address, 0)).unwrap();
    sink.set_read_timeout(Some(Duration::from_secs(1))).unwrap();
    let client = Machine::new("client1").configured(&json!({
        "telemetry": {"statsd_address": format!("server.test:{}", sink.local_addr().unwrap().port())},
    }));
    let resolvers = format!("nameserver {}\nnameserver {}\n", hosts[0].address, hosts[1].address);
    fs::write(client.path(RESOLVER_FILE), resolvers).unwrap();

    let client = client.joined(&server.invite(&format!("-client -address=server.test:{}", server.rpc().port())));
    let agent = client.with_token(&token);
    let target = format!("server.test:{}", service.local_addr().unwrap().port());
    let check = json!({"TCP": target, "Interval": "1s", "Timeout": "4s", "SlowCritical": "3s"});
    let web = json!({"Name": "web", "Check": check});
    step("register a check", || agent.ok("PUT", "/v1/agent/service/register", &web));

    let run = |arguments: &str| {
        let mut command = client.resolving_command(arguments);
        command.env("CONSUL_HTTP_ADDR", format!("server.test:{}", server.http().port()));
        succeeded(command.env("CONSUL_HTTP_TOKEN", &token).output()?)
    };
    step("the CLI reaches an agent by name", || contains(&run("members")?, &["client1"]));
    step("also with the short timeouts of status", || contains(&run("status")?, &["server1"]));
    let ports = format!("troubleshoot ports -host=server.test -ports={}", server.http().port());
    step("an open port is open", || contains(&run(&ports)?, &["is open"]));
    wait("the check passes", || agent.resolves("web.service", &[&client.address.to_string()]));
    wait("metrics arrive", || {
        ensure!(sink.recv(&mut [0; 2048])? > 0);
        Ok(())
    });
}

/// Answers every A question with `address`, until none has arrived for as long as a test waits.
fn resolve_everything(socket: &UdpSocket, address: Ipv4Addr) {
    socket.set_read_timeout(Some(LIMIT)).unwrap();
    let mut packet = [0; 4096];
    while let Ok((length, peer)) = socket.recv_from(&mut packet) {
        let mut message = Message::from_vec(&packet[..length]).unwrap();
        message.metadata.message_type = MessageType::Response;
        message.metadata.recursion_available = true;
        let question = message.queries[0].clone();
        if question.query_type() == RecordType::A {
            message.answers.push(Record::from_rdata(question.name().clone(), 0, RData::A(address.into())));
        }
        socket.send_to(&message.to_vec().unwrap(), peer).unwrap();
    }
}
