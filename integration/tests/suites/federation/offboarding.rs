//! Credentials have an origin and a last use, and `tribune acl offboard` removes what came from one, in every site.

use std::net::TcpListener;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use tribune_integration::agent::{Agent, Token, contains};
use tribune_integration::step::{step, wait};
use tribune_integration::{Federation, FederationSettings, Member};

fn start_invited(members: Vec<Member>) -> Federation {
    step("set up", || Federation::start_invited(FederationSettings::linked(members)))
}

fn create(agent: &Agent, body: &Value) -> Token {
    step("create a token", || Token::created(&agent.ok("PUT", "/v1/acl/token", body)?.json()?))
}

fn manager(description: &str) -> Value {
    json!({"Description": description, "Policies": [{"Name": "global-management"}]})
}

fn for_service(service: &str, is_local: bool) -> Value {
    json!({"Description": service, "Local": is_local, "ServiceIdentities": [{"ServiceName": service}]})
}

fn usage(agent: &Agent, token: &Token) -> Result<Value> {
    Ok(agent.get("/v1/tribune/acl/usage")?.json()?["Tokens"][&token.accessor].clone())
}

/// Checks that the last use is known, and whether there was one.
fn has_use(agent: &Agent, token: &Token, is_used: bool) -> Result<()> {
    let last_use = usage(agent, token)?["LastUse"].clone();
    let fields: Vec<&String> = last_use.as_object().context("the token is not listed")?.keys().collect();
    ensure!(fields == Vec::from_iter(is_used.then_some("Time")), "{last_use}");
    Ok(())
}

fn fails(agent: &Agent, arguments: &str, texts: &[&str]) -> Result<()> {
    let (code, text) = agent.try_run(arguments)?;
    ensure!(code == Some(1), "exited with {code:?}: {text}");
    contains(&text, texts)
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn offboarding_leaves_nothing_in_three_sites_and_names_one_that_is_down() {
    let federation = start_invited(vec![Member::new("fra", 1, 0), Member::new("ams", 1, 1), Member::new("lon", 1, 0)]);
    let [fra, ams, ams_host, lon] = [(0, 0), (1, 0), (1, 1), (2, 0)].map(|(dc, at)| Agent::new(federation.dc(dc), at));
    let laptop = create(&fra, &manager("user1"));
    let other = create(&fra, &manager("user2"));
    wait("the tokens are replicated", || ams.accepts(&laptop).and(lon.accepts(&laptop)));

    let mut body = manager("between");
    body["Origin"] = json!({"Maker": "forged", "Ancestors": [&other.accessor]});
    let between = create(&ams.using(&laptop), &body);
    wait("it is replicated", || ams.accepts(&between).and(lon.accepts(&between)));
    let web = create(&ams_host.using(&between), &for_service("web", true));
    let in_lon = create(&lon.using(&between), &for_service("db", true));
    let idle = create(&fra.using(&between), &for_service("idle", false));
    let clone = step("clone another's token", || {
        let target = format!("/v1/acl/token/{}/clone", other.accessor);
        Token::created(&fra.using(&between).ok("PUT", &target, &json!({"Description": "copy"}))?.json()?)
    });
    step("invite a server", || ams.using(&between).run("invite -server"));
    step("register", || ams_host.using(&web).ok("PUT", "/v1/agent/service/register", &json!({"Name": "web"})));
    let query = json!({"Name": "find", "Token": &in_lon.secret, "Service": {"Service": "db"}});
    step("store a token in a query", || lon.ok("POST", "/v1/query", &query));
    step("update", || fra.using(&other).run(&format!("acl token update -id={} -description=spare", idle.accessor)));
    step("delete the token in between", || fra.run(&format!("acl token delete -id={}", between.accessor)));

    let origin = step("read an origin", || usage(&fra, &idle))["Origin"].clone();
    assert_eq!(origin["Maker"], "between");
    assert_eq!(origin["Ancestors"].as_array().unwrap()[..2], [json!(between.accessor), json!(laptop.accessor)]);
    wait("a new token was never used", || has_use(&fra, &idle, false));
    wait("use it at a client agent of another site", || ams_host.accepts(&idle));
    wait("every site knows", || has_use(&fra, &idle, true).and(has_use(&lon, &idle, true)));
    step("the list shows both", || contains(&fra.run("acl token list")?, &["Made By: between (", "Last Used: never"]));
    step("so does that of invitations", || contains(&ams.run("invite list")?, &["between ("]));

    let offboard = format!("acl offboard {}", laptop.accessor);
    let dry_run = format!("acl offboard -dry-run {}", laptop.accessor);
    let force = format!("acl offboard -force {}", laptop.accessor);
    wait("the plan is complete", || {
        let plan = lon.run(&dry_run)?;
        ensure!(!plan.contains(&other.accessor), "{plan}");
        contains(&plan, &[&web.accessor, &in_lon.accessor, &idle.accessor, &clone.accessor])?;
        contains(&plan, &["ams invitation", "ams instance web", "lon query find"])
    });
    step("it needs a confirmation", || fails(&fra, &offboard, &["Nothing was removed"]));
    step("it spares the caller", || fails(&fra.using(&clone), &force, &["your own token"]));
    step("a description is no identity", || fails(&fra, "acl offboard -force user1", &[&laptop.accessor]));
    step("it needs acl:write", || fails(&fra.using(&idle), &force, &["Permission denied"]));
    let local = create(&fra, &json!({"Local": true, "Policies": [{"Name": "global-management"}]}));
    step("a local token may not ask", || fails(&fra.using(&local), &dry_run, &["ams was not searched: it refused"]));
    step("nothing is gone", || fra.accepts(&laptop));

    step("cut lon off", || federation.isolate(2));
    wait("it is unreachable", || fra.shows("lon", "State", "unreachable"));
    step("the rest is removed", || fails(&fra, &force, &["Removed 4 tokens and 1 invitation", "lon was not searched"]));
    step("lon can still be abused", || lon.accepts(&laptop));
    let late = create(&lon.using(&laptop), &for_service("late", true));
    step("heal", || federation.heal());
    wait("a rerun finishes", || fra.run(&force).map(drop));
    for (agent, token) in [(&lon, &laptop), (&lon, &late), (&lon, &in_lon), (&ams, &web), (&ams, &idle), (&fra, &clone)]
    {
        step("the token is gone", || agent.rejects(token));
    }
    step("the invitation is revoked", || contains(&ams.run("invite list")?, &["server revoked"]));
    step("nothing is left", || contains(&fra.run(&force)?, &["No token or open invitation", "ams, fra and lon"]));
    step("others keep their access", || lon.accepts(&other));

    let first = step("read the first token", || fra.get("/v1/acl/token/self")?.json())["AccessorID"].clone();
    let all = format!("acl offboard -force -keep={} {}", local.accessor, first.as_str().unwrap());
    step("the last management token stays", || fails(&fra.using(&local), &all, &["last global management token"]));
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn a_last_use_outlives_the_server_that_saw_it_and_a_restart_of_all() {
    let mut federation = start_invited(vec![Member::new("fra", 3, 0)]);
    let [first, second] = [0, 1].map(|at| Agent::new(federation.dc(0), at));
    let used = create(&first, &for_service("used", false));
    let idle = create(&first, &for_service("idle", false));
    wait("use one", || first.accepts(&used));
    wait("another server knows", || has_use(&second, &used, true).and(has_use(&second, &idle, false)));

    step("stop the first server", || federation.dc_mut(0).kill(0));
    wait("its uses are kept, and its silence is named", || {
        let list = second.run("acl token list -format=table")?;
        contains(&list, &["UTC or later service:used", "unknown service:idle", "did not respond"])
    });
    for server in [1, 2] {
        step("stop the others", || federation.dc_mut(0).kill(server));
    }
    for server in 0..3 {
        step("start again", || federation.dc_mut(0).restart(server));
    }
    wait("nothing is lost", || has_use(&second, &used, true).and(has_use(&second, &idle, false)));
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn an_instance_without_its_token_is_explained_and_the_remedy_works() {
    let federation = start_invited(vec![Member::new("fra", 1, 1)]);
    let [server, host] = [0, 1].map(|at| Agent::new(federation.dc(0), at));
    let node = federation.dc(0).name(1);
    let application = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = application.local_addr().unwrap();
    let definition = json!({"Name": "web", "Check": {"TCP": address.to_string(), "Interval": "200ms"}});
    let register = |token: &Token| host.using(token).ok("PUT", "/v1/agent/service/register", &definition).map(drop);
    let shows = |command: &str, texts: &[&str]| {
        let (_, text) = server.try_run(command)?;
        contains(&text, texts).map(|()| text)
    };

    let token = create(&server, &for_service("web", false));
    wait("register", || register(&token));
    wait("it passes", || shows("health web", &["passing"]).map(drop));
    drop(application);
    wait("it fails", || shows("health web", &["connection refused"]).map(drop));
    wait("the servers know its token", || {
        contains(
            &server.get(&format!("/v1/tribune/acl/usage?accessor={}", token.accessor))?.text(),
            &[&node, "instance"],
        )
    });
    let (_, warning) = step("delete the token", || server.try_run(&format!("acl token delete -id={}", token.accessor)));
    let _application = TcpListener::bind(address).unwrap();

    wait("health explains", || shows("health web", &["its token is gone"]).map(drop));
    let status = step("so does status", || shows("status", &[&format!("The token of web on {node} was deleted")]));
    assert!(!status.contains("connection refused"), "{status}");
    assert!(warning.contains(&format!("instance web {node}")), "{warning}");

    let token = create(&server, &for_service("web", true));
    wait("register again", || register(&token));
    wait("it recovers", || server.run("health web").map(drop));
    wait("status is quiet", || {
        let (_, status) = server.try_run("status")?;
        ensure!(!status.contains("The token of"), "{status}");
        Ok(())
    });
}
