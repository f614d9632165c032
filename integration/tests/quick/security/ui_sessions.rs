//! The web UI's cookie is sent to every port on the host, so it must grant little by itself.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};

use serde_json::json;
use socket2::{Domain, Socket, Type};
use tribune_integration::{NodeSettings, Program, Ready, Request, Response, TestNode, eventually, skip};

use crate::LIMIT;

const SECRET: &str = "11111111-bbbb-4000-8000-000000000006";

fn start() -> Option<TestNode> {
    if Program::under_test().is_consul() {
        skip("its interface runs in the browser");
        return None;
    }
    let acl = json!({"enabled": true, "default_policy": "deny", "tokens": {"initial_management": SECRET}});
    let configuration = json!({"acl": acl, "ui_config": {"enabled": true}});
    let node =
        TestNode::start_with(NodeSettings { configuration, ready: Ready::Responding, ..Default::default() }).unwrap();
    wait_for_token(&node);
    Some(node)
}

fn wait_for_token(node: &TestNode) {
    let write = Request::new("PUT", "/v1/kv/private").header("X-Consul-Token", SECRET).body("classified");
    eventually("the token works", LIMIT, || Ok(write.send(node.http())?.status == 200)).unwrap();
}

fn get(node: &TestNode, path: &str, cookie: &str) -> Response {
    Request::new("GET", path).header("Cookie", cookie).send(node.http()).unwrap()
}

fn form_token(node: &TestNode, cookie: &str) -> String {
    let page = get(node, "/ui/login", cookie).text();
    page.split_once("name=\"form_token\" value=\"").unwrap().1.split('"').next().unwrap().to_owned()
}

fn post(node: &TestNode, path: &str, cookie: &str, fields: &str) -> Response {
    let body = format!("form_token={}&{fields}", form_token(node, cookie));
    Request::new("POST", path).header("Cookie", cookie).body(body).send(node.http()).unwrap()
}

fn log_in(node: &TestNode) -> String {
    let response = post(node, "/ui/login", "", &format!("token={SECRET}"));
    let cookie = response.header("set-cookie").unwrap().split(';').next().unwrap().to_owned();
    assert!(is_logged_in(node, &cookie));
    cookie
}

fn is_logged_in(node: &TestNode, cookie: &str) -> bool {
    get(node, "/ui/dc1/kv/private", cookie).text().contains("classified")
}

fn reload(node: &TestNode) {
    let response = Request::new("PUT", "/v1/agent/reload").header("X-Consul-Token", SECRET).send(node.http());
    assert_eq!(response.unwrap().status, 200);
}

fn read_response(mut stream: TcpStream) -> Response {
    let mut received = Vec::new();
    stream.set_read_timeout(Some(LIMIT)).unwrap();
    stream.read_to_end(&mut received).unwrap();
    Response::parse(&received).unwrap()
}

#[test]
fn the_cookie_is_no_token_and_no_page_shows_one() {
    let Some(node) = start() else { return };
    let cookie = log_in(&node);
    let value = cookie.split_once('=').unwrap().1;
    let as_token = Request::new("GET", "/v1/kv/private").header("X-Consul-Token", value).send(node.http()).unwrap();
    assert_eq!((as_token.status, get(&node, "/v1/kv/private", &cookie).status), (403, 403));
    let pages = "login dc1 dc1/access dc1/access?token=self dc1/access/..%2Ftoken%2Fself dc1/history dc1/servers \
                 dc1/search?q=1111 dc1/kv/..%2Facl%2Ftoken%2Fself dc1/kv-export?prefix=..%2Facl%2Ftoken%2Fself \
                 dc1/nodes/..%2F..%2Facl%2Ftoken%2Fself";
    for page in pages.split(' ') {
        assert!(!get(&node, &format!("/ui/{page}"), &cookie).text().contains(SECRET), "{page}");
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn a_copied_cookie_does_not_work_from_another_address() {
    let Some(node) = start() else { return };
    let cookie = log_in(&node);
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
    socket.bind(&SocketAddr::from(([127, 0, 0, 2], 0)).into()).unwrap();
    socket.connect(&node.http().into()).unwrap();
    let mut stream = TcpStream::from(socket);
    let headers = "Host: localhost\r\nX-Forwarded-For: 127.0.0.1\r\nConnection: close";
    write!(stream, "GET /ui/dc1/kv/private HTTP/1.1\r\n{headers}\r\nCookie: {cookie}\r\n\r\n").unwrap();
    assert_eq!(read_response(stream).status, 403);
}

#[test]
fn logging_out_ends_every_copy_and_requests_in_progress() {
    let Some(node) = start() else { return };
    let cookie = log_in(&node);
    let other = log_in(&node);
    let review = post(&node, "/ui/dc1/kv-save/late", &cookie, "value=late&version=0").text();
    let reviewed = review.split_once("name=\"reviewed\" value=\"").unwrap().1.split('"').next().unwrap();
    let save = format!("value=late&version=0&reviewed={reviewed}&confirmed=1");
    let body = format!("form_token={}&{save}", form_token(&node, &cookie));
    let mut slow = TcpStream::connect(node.http()).unwrap();
    let headers = format!("Host: localhost\r\nConnection: close\r\nCookie: {cookie}\r\nContent-Length: {}", body.len());
    write!(slow, "POST /ui/dc1/kv-save/late HTTP/1.1\r\n{headers}\r\n\r\n").unwrap();
    assert_eq!(post(&node, "/ui/logout", &cookie, "").status, 303);
    assert!(!is_logged_in(&node, &cookie) && is_logged_in(&node, &other));
    slow.write_all(body.as_bytes()).unwrap();
    read_response(slow);
    let written = Request::new("GET", "/v1/kv/late").header("X-Consul-Token", SECRET).send(node.http()).unwrap();
    assert_eq!(written.status, 404);
    assert_eq!(post(&node, "/ui/dc1/kv-save/late", &other, &save).status, 303, "the form itself is valid");
}

#[test]
fn a_session_survives_a_reload_but_not_a_restart_or_its_ttl() {
    let Some(mut node) = start() else { return };
    let cookie = log_in(&node);
    node.configure(&json!({"ui_config": {"session_ttl": "2h"}})).unwrap();
    reload(&node);
    assert!(is_logged_in(&node, &cookie));
    node.kill().unwrap();
    node.restart().unwrap();
    wait_for_token(&node);
    assert!(!is_logged_in(&node, &cookie));

    node.configure(&json!({"ui_config": {"session_ttl": "300ms"}})).unwrap();
    reload(&node);
    let response = post(&node, "/ui/login", "", &format!("token={SECRET}"));
    let cookie = response.header("set-cookie").unwrap().split(';').next().unwrap();
    eventually("the session expires", LIMIT, || Ok(!is_logged_in(&node, cookie))).unwrap();
}

#[test]
fn a_disabled_ui_serves_nothing_but_how_to_enable_it() {
    if Program::under_test().is_consul() {
        return skip("it returns an empty 404");
    }
    let configuration = json!({"ui_config": {"enabled": false}});
    let node =
        TestNode::start_with(NodeSettings { configuration, ready: Ready::Responding, ..Default::default() }).unwrap();
    for path in ["/ui", "/ui/", "/ui/login"] {
        let response = get(&node, path, "");
        assert!(response.status == 404 && response.text().contains("ui_config { enabled = true }"), "{path}");
    }
}

#[test]
fn an_export_of_keys_fails_if_some_are_hidden() {
    let Some(node) = start() else { return };
    let anonymous = get(&node, "/ui/dc1/kv-export", "");
    assert!(anonymous.status == 403 && anonymous.text().contains("not permitted"), "{}", anonymous.text());
    assert_eq!(get(&node, "/ui/dc1/kv-export", &log_in(&node)).json().unwrap()[0]["key"], "private");
}
