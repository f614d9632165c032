//! An agent's requests to outside services go through the proxy in its environment.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;

use anyhow::Result;
use serde_json::json;
use tribune_integration::agent::contains;
use tribune_integration::machine::Machine;
use tribune_integration::step::wait;

/// Denies a request if one is waiting, and appends its head to `log`.
fn deny_request(proxy: &TcpListener, log: &mut String) -> Result<()> {
    let Ok((mut stream, _)) = proxy.accept() else { return Ok(()) };
    stream.set_nonblocking(false)?;
    for line in BufReader::new(&stream).lines().map_while(Result::ok).take_while(|line| !line.is_empty()) {
        *log += &format!("{line}\n");
    }
    Ok(write!(stream, "HTTP/1.1 403 Forbidden\r\ncontent-length: 0\r\n\r\n")?)
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn the_webhook_key_servers_and_watch_handlers_are_reached_through_the_proxy() {
    let proxy = TcpListener::bind("127.0.0.1:0").unwrap();
    proxy.set_nonblocking(true).unwrap();
    let url = format!("http://user:password@{}", proxy.local_addr().unwrap());
    let mut server = Machine::new("server1").initialized();
    server.stop();
    let handler = json!({"path": "http://handler.invalid/changed"});
    let mut server = server.configured(&json!({
        "alerts": {"webhook": "https://hooks.invalid/secret"},
        "watches": [{"type": "nodes", "handler_type": "http", "http_handler_config": handler}],
    }));
    server.start_with_environment(&[("HTTPS_PROXY", &url), ("HTTP_PROXY", &url), ("NO_PROXY", "other.invalid")]);
    server.wait_for_management();

    let operator = server.operator();
    let method = json!({"Name": "ci", "Type": "jwt", "Config": {"JWKSURL": "https://keys.invalid/keys"}});
    let mut log = String::new();
    let error = std::thread::scope(|scope| {
        scope.spawn(|| operator.send("PUT", "/v1/acl/auth-method", &method));
        let test = scope.spawn(|| operator.run("alerts test"));
        wait("the proxy has all requests", || {
            deny_request(&proxy, &mut log)?;
            let requests =
                ["CONNECT hooks.invalid:443", "CONNECT keys.invalid:443", "POST http://handler.invalid/changed"];
            contains(&log, &requests)
        });
        test.join().unwrap().unwrap_err().to_string()
    });
    assert_eq!(log.matches("Basic dXNlcjpwYXNzd29yZA==").count(), log.matches(" HTTP/1.1").count(), "{log}");
    assert!(error.contains("through the proxy") && !error.contains("password"), "{error}");
}
