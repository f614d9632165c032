//! One server with a wrong clock neither revives nor ends a credential. Two servers are the hardest case, because
//! neither clock has a majority.

use serde_json::{Value, json};
use tribune_integration::ShiftedClock;
use tribune_integration::agent::{Token, contains};
use tribune_integration::machine::{Machine, succeeded};
use tribune_integration::step::{step, wait};

const MINUTE: i64 = 60;
/// Longer than the lifetime of certificates, and than the retention of expired invitations.
const MONTH: i64 = 30 * 24 * 60 * MINUTE;
const STALE_READ: &str = "/v1/catalog/nodes?stale";

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn one_wrong_clock_neither_revives_nor_ends_a_credential() {
    let clock = step("build the clock", ShiftedClock::create);
    let mut first = Machine::new("server-1").initialized();
    first.stop();
    first.start_with_environment(&clock.environment());
    first.wait_for_management();
    let mut second = Machine::new("server-2").joined(&first.invite("-server"));
    wait("both servers vote", || first.has_voters(2));

    let operator = first.operator();
    let body = json!({"ExpirationTTL": "20m"});
    let token = step("create a token", || Token::created(&operator.ok("PUT", "/v1/acl/token", &body)?.json()?));
    let open = first.invite("-client -ttl=20m");
    let expired = first.invite("-client -ttl=1s");
    wait("one invitation expires", || first.lists(&expired, "expired", 0));
    let is_reported =
        |direction: &str| contains(&operator.try_run("status")?.1, &["clock of server server-1", direction]);

    step("set the leader's clock back", || clock.shift(-30 * MINUTE));
    step("the invitation is not revived", || Machine::new("late").is_refused("", &expired, "has expired"));
    wait("status names the server", || is_reported("min behind"));
    step("the invitation stays expired", || first.lists(&expired, "expired", 0));

    step("set the leader's clock forward", || clock.shift(MONTH));
    step("the token works", || operator.accepts(&token));
    wait("status names the server", || is_reported("days ahead"));
    let agent = step("describe the leader", || operator.ok("GET", "/v1/agent/self", &Value::Null)?.json());
    let seconds_left = agent["Stats"]["tls"]["expires_in_seconds"].as_str().unwrap();
    assert_ne!(seconds_left, "0", "a valid certificate is reported as expired");
    let _client = Machine::new("client-1").joined(&open);
    step("the token was not deleted", || second.agent().accepts(&token));

    first.kill();
    second.kill();
    step("set the clock past the token's end", || clock.shift(30 * MINUTE));
    first.start_with_environment(&clock.environment());
    wait("a token without an end works at the lone server", || operator.get(STALE_READ).map(drop));
    let response = step("use the other token", || operator.using(&token).send("GET", STALE_READ, &Value::Null));
    assert!(response.status >= 500, "one clock decided: {} {}", response.status, response.text());

    second.start();
    wait("status reports the disagreement", || contains(&operator.try_run("status")?.1, &["not agreed on the time"]));
    step("correct the clock", || clock.shift(0));
    wait("the token works again", || operator.accepts(&token));
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn join_tolerates_a_harmless_clock_and_names_a_harmful_one() {
    let clock = step("build the clock", ShiftedClock::create);
    let server = Machine::new("server-1").initialized();
    // The server is last, because the datacenter loses its quorum when that host is dropped.
    for (name, role, arguments, harmful, harmless) in [
        ("behind", "-client", "join", -180 * MINUTE, -10 * MINUTE),
        ("ahead", "-client", "join", MONTH, 180 * MINUTE),
        ("dc2-1", "-datacenter=dc2", "join -wan", 180 * MINUTE, 10 * MINUTE),
        ("server-2", "-server", "join", -10 * MINUTE, 0),
    ] {
        let mut host = Machine::new(name);
        let invitation = server.invite(role);
        let mut join = host.host_command(arguments);
        join.envs(clock.environment()).env("TRIBUNE_INVITATION", &invitation);

        clock.shift(harmful).unwrap();
        let error = succeeded(join.output().unwrap()).unwrap_err().to_string();
        let direction = if harmful > 0 { "ahead of the server's" } else { "behind the server's" };
        step(name, || contains(&error, &["this host's clock is", direction]));
        step("the invitation is unused", || server.lists(&invitation, "open", 0));

        clock.shift(harmless).unwrap();
        step(name, || succeeded(join.output()?));
        host.start_with_environment(&clock.environment());
        host.wait_for_dns();
        if arguments == "join -wan" {
            wait("the datacenter is federated", || server.operator().reaches("dc2"));
        }
    }
}
