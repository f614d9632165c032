//! HTTP checks of an enrolled host against an application whose responses are irregular, but pass in Consul.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;

use anyhow::{Result, ensure};
use serde_json::json;
use tribune_integration::machine::Machine;
use tribune_integration::step::wait;

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn irregular_responses_and_a_redirect_by_name_pass() {
    let server = Machine::new("server").initialized();
    let client = Machine::new("client").joined(&server.invite("-client"));
    let application = client.with_token(&server.management_token());
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let address = listener.local_addr().unwrap();

    let paths = ["moved", "spaced", "folded"];
    let checks = paths.map(|path| json!({"HTTP": format!("http://u:secret@{address}/{path}"), "Interval": "1s"}));
    let service = json!({"Name": "web", "Checks": checks});
    wait("register", || application.ok("PUT", "/v1/agent/service/register", &service).map(drop));
    wait("all checks pass", || {
        respond_to_waiting_probes(&listener)?;
        let checks = application.get("/v1/health/checks/web")?.json()?;
        ensure!((0..paths.len()).all(|position| checks[position]["Status"] == "passing"), "{checks}");
        Ok(())
    });
}

fn respond_to_waiting_probes(listener: &TcpListener) -> Result<()> {
    let redirect = format!("302 Found\r\nLocation: http://localhost:{}/named", listener.local_addr()?.port());
    while let Ok((mut stream, _)) = listener.accept() {
        let lines = BufReader::new(&stream).lines().map_while(Result::ok);
        let request: String = lines.take_while(|line| !line.is_empty()).collect();
        let head = match request.split(' ').nth(1) {
            Some("/moved") => redirect.as_str(),
            Some("/spaced") => "200 OK\r\nContent-Length : 3",
            Some("/folded") => "200 OK\r\nServer: old\r\n device",
            _ if request.contains("Basic ") => "400 Leaked Password",
            _ => "200 OK",
        };
        stream.write_all(format!("HTTP/1.1 {head}\r\n\r\nyes").as_bytes())?;
    }
    Ok(())
}
