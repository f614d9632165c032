//! Chaos workload for locks that sessions acquire and release.

use rand::RngExt;
use serde_json::json;
use tribune_integration::Request;
use tribune_integration::linear::{LockCall, LockModel};

use super::{CLIENTS, CallOutcome, ChaosCluster, ChaosEndpoint, WriteOutcome};

#[test]
#[ignore = "needs root; run .ci/run"]
fn locks_have_one_holder_while_servers_are_killed_stopped_and_cut_off() {
    let mut chaos = ChaosCluster::start();
    // No fault can invalidate this session. Other tests cover invalidation.
    let body = json!({"LockDelay": "0s", "NodeChecks": [], "Checks": []});
    let create = Request::new("PUT", "/v1/session/create").body(body.to_string());
    let sessions: Vec<String> = (0..CLIENTS)
        .map(|_| {
            let response = chaos.cluster.send_until_ok(0, &create).unwrap().json().unwrap();
            response["ID"].as_str().unwrap().to_owned()
        })
        .collect();
    chaos.check_linearizable::<LockModel, _>(|client| {
        let sessions = &sessions;
        move |endpoint: &ChaosEndpoint, key: &str| call(endpoint, key, client, sessions)
    });
}

fn call(endpoint: &ChaosEndpoint, key: &str, client: usize, sessions: &[String]) -> CallOutcome<LockCall> {
    let session = u32::try_from(client).unwrap();
    let target = format!("/v1/kv/{key}");
    let kind = rand::rng().random_range(0..10);
    let (verb, call): (_, fn(u32, Option<bool>) -> LockCall) = match kind {
        0..4 => ("acquire", |session, done| LockCall::Acquire { session, done }),
        4..8 => ("release", |session, done| LockCall::Release { session, done }),
        _ => return read(endpoint, &target, sessions),
    };
    match endpoint.write("PUT", &format!("{target}?{verb}={}", sessions[client]), "held") {
        WriteOutcome::Completed(done) => CallOutcome::Known(call(session, Some(done))),
        WriteOutcome::Unknown => CallOutcome::Unknown(call(session, None)),
        WriteOutcome::NotSent => CallOutcome::NoEffect,
    }
}

fn read(endpoint: &ChaosEndpoint, target: &str, sessions: &[String]) -> CallOutcome<LockCall> {
    let Some(response) = endpoint.read(target) else { return CallOutcome::NoEffect };
    if response.status == 404 {
        return CallOutcome::Known(LockCall::Read { holder: None, acquired: 0 });
    }
    let body = response.json().unwrap();
    let number = |session: &str| sessions.iter().position(|known| known == session).unwrap();
    let holder = body[0]["Session"].as_str().map(|session| u32::try_from(number(session)).unwrap());
    CallOutcome::Known(LockCall::Read { holder, acquired: body[0]["LockIndex"].as_u64().unwrap() })
}
