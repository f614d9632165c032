//! The sign-in on another device.

use serde_json::json;
use tribune_integration::oidc_provider::DeviceAnswer;

use super::{CALLBACK, NONCE, assert_refused, granted, post, read_self, start};

const START: &str = "/v1/tribune/sign-in/device";
const POLL: &str = "/v1/tribune/sign-in/device/poll";

#[test]
fn polls_follow_the_decision_at_the_provider() {
    let (node, provider) = start();
    let at = node.http();
    let mut body = json!({"AuthMethod": "company", "ClientNonce": NONCE});
    provider.change(|it| it.device = DeviceAnswer::Unsupported);
    assert_refused(&post(at, START, &body), 409, "no device flow: unauthorized_client");

    provider.change(|it| it.device = DeviceAnswer::Pending);
    let started = granted(&post(at, START, &body));
    assert!(started["UserCode"] == "ABCD-EFGH" && started["IntervalSeconds"] == 1, "{started}");
    body["State"] = started["State"].clone();
    let poll = |answer| {
        provider.change(|it| it.device = answer);
        post(at, POLL, &body)
    };
    assert_eq!(granted(&poll(DeviceAnswer::Pending)), json!({}));
    assert_eq!(granted(&poll(DeviceAnswer::SlowDown)), json!({"SlowDown": true}));
    assert_refused(&poll(DeviceAnswer::Denied), 403, "access_denied");
    provider.change(|it| it.is_down = true);
    assert_refused(&poll(DeviceAnswer::Approved), 500, "is unavailable");
    provider.change(|it| it.is_down = false);

    let mut wrong = body.clone();
    wrong["ClientNonce"] = json!("another");
    assert_refused(&post(at, POLL, &wrong), 403, "the state is not");
    let mut as_callback = body.clone();
    as_callback["Code"] = json!("code");
    assert_refused(&post(at, CALLBACK, &as_callback), 403, "on another device");

    granted(&read_self(at, &granted(&poll(DeviceAnswer::Approved))["Token"]));
    assert_refused(&poll(DeviceAnswer::Approved), 403, "already been used");
}
