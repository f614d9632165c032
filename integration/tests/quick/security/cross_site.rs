//! Cross-site requests: a web page open in a browser on an agent's host can neither read from nor write to the agent.

use tribune_integration::{Program, Request, TestNode, skip};

#[test]
fn cross_site_pages_can_neither_read_nor_write() {
    if Program::under_test().is_consul() {
        return skip("it lets them");
    }
    let node = TestNode::start().unwrap();
    let send = |request: Request| request.send(node.http()).unwrap();
    // The page's own name points to this host now.
    for host in ["evil.example:8500", "evil.example", "localhost.evil.example"] {
        for method in ["GET", "PUT"] {
            let response = send(Request::new(method, "/v1/kv/x?raw").header("Host", host).body("y"));
            assert_eq!(response.status, 403, "{method} for {host}");
            assert!(response.text().contains("http_config.allowed_hosts"), "{}", response.text());
        }
    }

    // A cross-origin request that a browser sends without a preflight.
    let page = Request::new("POST", "/v1/txn").header("Origin", "http://evil.example");
    let page = page.body(r#"[{"KV": {"Verb": "set", "Key": "x", "Value": "eQ=="}}]"#);
    assert_eq!(send(page).status, 403);
    assert_eq!(send(Request::new("GET", "/v1/kv/x")).status, 404);

    let own = node.http().to_string();
    let written = Request::new("PUT", "/v1/kv/x").header("Host", &own).header("Origin", &format!("http://{own}"));
    assert_eq!(send(written.body("y")).text(), "true");
}
