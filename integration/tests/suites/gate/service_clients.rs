//! Viewing a service of another datacenter does not make the viewer its client.

use serde_json::{Value, json};
use tribune_integration::{Federation, Member, Request, eventually};

use crate::LIMIT;

/// A server reports a lookup in the call that fetches the service, so it has been counted once the response is there.
#[test]
#[ignore = "slow; run .ci/run"]
fn viewing_a_service_of_another_datacenter_is_not_counted() {
    let member = |name| Member::new(name, 1, 0).configured(&json!({"ui_config": {"enabled": true}}));
    let federation = Federation::start(vec![member("dc1"), member("dc2")]).unwrap();
    for (viewer, source, target) in [(0, 1, "/ui/dc2/services/web"), (1, 0, "/v1/health/service/web?dc=_all")] {
        let source = federation.dc(source);
        let id = format!("web-of-{}", source.datacenter());
        let service = json!({"Node": "n1", "Address": "10.0.0.1", "Service": {"ID": id, "Service": "web"}});
        source.send_until_ok(0, &Request::new("PUT", "/v1/catalog/register").body(service.to_string())).unwrap();

        let view = Request::new("GET", target).header("User-Agent", "tribune-ui");
        let agent = federation.dc(viewer).http(0);
        eventually("the instance is shown", LIMIT, || Ok(view.send_within(agent, LIMIT)?.text().contains(&id)))
            .unwrap();
        let body = source.get(0, "/v1/tribune/clients?service=web").unwrap().json().unwrap();
        assert_eq!(body["Services"][0]["Clients"], Value::Null, "{target}: {body}");
    }
}
