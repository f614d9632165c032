//! `tribune callers` lists the hosts of all datacenters, keeps them through failures, and names what it lacks.

use std::collections::BTreeSet;
use std::fs;

use anyhow::{Result, ensure};
use hickory_proto::rr::RecordType;
use serde_json::{Value, json};
use tribune_integration::agent::{Agent, contains, index_of};
use tribune_integration::step::{step, wait};
use tribune_integration::{DnsProbe, Federation, FederationSettings, Member, Request, TestCluster};

fn read(agent: &Agent, service: &str) -> Result<Value> {
    agent.get(&format!("/v1/tribune/callers?service={service}"))?.json()
}

/// Checks the callers, each as `NODE DATACENTER PROTOCOL[ query][ for SCOPE]`.
pub(crate) fn lists(agent: &Agent, service: &str, expected: &[String]) -> Result<Value> {
    let body = read(agent, service)?;
    let describe = |caller: &Value| {
        let text = |field: &str| caller[field].as_str().unwrap_or_default().to_owned();
        let query = if caller["PreparedQuery"] == true { " query" } else { "" };
        let scope = if text("AskedFor").is_empty() { String::new() } else { format!(" for {}", text("AskedFor")) };
        format!("{} {} {}{query}{scope}", text("Node"), text("Datacenter"), text("Protocol"))
    };
    let found: BTreeSet<String> = body["Callers"].as_array().into_iter().flatten().map(describe).collect();
    ensure!(found == expected.iter().cloned().collect(), "{service}: {found:?} instead of {expected:?}");
    Ok(body)
}

/// Checks that the command exits with the code for an incomplete list, and prints these texts.
pub(crate) fn is_incomplete(agent: &Agent, arguments: &str, texts: &[&str]) -> Result<()> {
    let (code, text) = agent.try_run(&format!("callers {arguments}"))?;
    ensure!(code == Some(2) && !text.contains("Nobody"), "exited with {code:?}: {text}");
    contains(&text, texts)
}

fn applied_index(agent: &Agent) -> Result<Value> {
    Ok(agent.get("/v1/agent/self")?.json()?["Stats"]["raft"]["last_log_index"].clone())
}

fn start_invited(members: Vec<Member>) -> Federation {
    step("set up", || Federation::start_invited(FederationSettings::linked(members)))
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn callers_in_all_datacenters_are_listed_and_an_unreachable_one_is_named() {
    let federation = start_invited(vec![Member::new("fra", 1, 1), Member::new("ams", 1, 1), Member::new("lon", 1, 0)]);
    let [fra, fra_host, ams_host, lon] =
        [(0, 0), (0, 1), (1, 1), (2, 0)].map(|(dc, at)| Agent::new(federation.dc(dc), at));
    let [server, near, far, third] = [(0, 0), (0, 1), (1, 1), (2, 0)].map(|(dc, at)| federation.dc(dc).name(at));
    wait("register", || fra.register("web", "10.0.0.1"));
    wait("create a query", || fra.create_query("web", &json!({})));
    wait("the list is complete", || contains(&ams_host.run("callers web")?, &["Nobody has looked up web in the last"]));
    step("a misspelling is noticed", || contains(&fra.run("callers wbe")?, &["No service of that name"]));
    for command in ["health web", "health -datacenter=fra web", "catalog nodes -datacenter=fra -service=web"] {
        step("inspect the service", || ams_host.try_run(command));
    }
    step("the commands are no callers", || lists(&fra, "web", &[]));

    for _ in 0..3 {
        wait("DNS on a client agent", || fra_host.resolves("web.service", &["10.0.0.1"]));
        wait("a cached read", || fra_host.get("/v1/health/service/web?cached").map(drop));
        wait("a query over HTTP", || fra_host.get("/v1/query/web/execute").map(drop));
        wait("a query over DNS", || fra.resolves("web.query", &["10.0.0.1"]));
        wait("DNS from afar", || ams_host.resolves("web.service.fra", &["10.0.0.1"]));
        wait("a query from afar", || ams_host.get("/v1/query/web/execute?dc=fra").map(drop));
        wait("the mirror", || lon.get("/v1/catalog/service/web?dc=fra&stale").map(drop));
        wait("all datacenters", || lon.get("/v1/health/service/web?dc=_all").map(drop));
        wait("a remote query over DNS", || lon.resolves("web.query.fra", &["10.0.0.1"]));
    }
    let mut expected = vec![
        format!("{near} fra DNS"),
        format!("{near} fra HTTP"),
        format!("{near} fra HTTP query"),
        format!("{server} fra DNS query"),
        format!("{far} ams DNS for fra"),
        format!("{far} ams HTTP query for fra"),
        format!("{third} lon HTTP for fra"),
        format!("{third} lon HTTP for _all"),
        format!("{third} lon DNS query for fra"),
    ];
    for agent in [&fra, &ams_host, &lon] {
        wait("every datacenter lists all callers", || lists(agent, "web", &expected).map(drop));
    }

    step("deregister", || fra.deregister("web", "10.0.0.1"));
    let index = step("read the log", || applied_index(&fra));
    assert!(!index.is_null());
    step("look up a name that is gone", || {
        DnsProbe::new(federation.dc(0).node(0).dns()).query_tcp("_web._tcp.service.consul.", RecordType::SRV)
    });
    step("look up one that never was", || fra_host.query("v2.never.service", RecordType::A));
    expected.push(format!("{server} fra DNS"));
    wait("the first is listed", || lists(&lon, "WEB", &expected).map(drop));
    wait("the second is listed", || lists(&lon, "never", &[format!("{near} fra DNS")]).map(drop));
    assert_eq!(step("read the log again", || applied_index(&fra)), index);

    let nodes = r#"node_prefix "" { policy = "read" }"#;
    let reader = step("create a token", || {
        fra.create_token("reader", &format!(r#"{nodes} service "web" {{ policy = "read" }}"#))
    });
    wait("it suffices everywhere", || contains(&ams_host.using(&reader).run("callers web")?, &[&near, &far, &third]));
    step("but not for another service", || {
        fra.using(&reader).fails("GET", "/v1/tribune/callers?service=never", 403, "denied")
    });
    step("nor for a longer period", || {
        is_incomplete(&fra, "-since=30d idle", &["has not counted for the whole period"])
    });

    step("cut ams off", || federation.isolate(1));
    wait("the list is incomplete", || is_incomplete(&fra, "idle", &["ams could not be asked"]));
    step("unless ams is left out", || fra.run("callers -datacenter=lon idle"));
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn a_restricted_datacenter_neither_learns_nor_hides_callers() {
    let partner = Member { is_restricted: true, ..Member::new("partner", 1, 0) };
    let federation =
        step("set up", || Federation::invite(&FederationSettings::linked(vec![Member::new("fra", 1, 0), partner])));
    let [fra, partner] = [0, 1].map(|number| {
        Agent::new(federation.dc(number), 0).with_secret(&federation.dc(number).management_token().unwrap())
    });
    wait("look up", || fra.get("/v1/health/service/web").map(drop));
    wait("the partner is named", || contains(&fra.run("callers web")?, &["partner", "not asked", "600 seconds"]));
    step("and not asked", || is_incomplete(&fra, "-datacenter=partner web", &["partner is restricted"]));
    wait("the partner is refused", || is_incomplete(&partner, "web", &["No caller of web was found", "fra refused"]));

    wait("register", || fra.register("shared", "10.0.0.1"));
    wait("export", || fra.run("services export -name=shared -consumer-peers=partner").map(drop));
    wait("the partner looks up", || partner.resolves("shared.service.fra", &["10.0.0.1"]));
    // The read of a service that was cached in advance is reported with the next call, which a change brings about.
    wait("change it", || fra.register("shared", "10.0.0.2"));
    wait("its read is listed", || contains(&fra.run("callers shared")?, &["(some host)"]));
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn random_names_in_one_datacenter_leave_the_services_of_another_complete() {
    let federation = start_invited(vec![Member::new("fra", 1, 0), Member::new("ams", 1, 0)]);
    let [fra, ams] = [0, 1].map(|number| Agent::new(federation.dc(number), 0));
    wait("register", || fra.register("web", "10.0.0.1"));
    wait("register another", || fra.register("db", "10.0.0.2"));
    wait("create a query", || fra.create_query("db", &json!({})));
    for number in 0..5100 {
        ams.query(&format!("random-{number}.service"), RecordType::A).unwrap();
    }
    wait("a name that is nowhere has a gap", || is_incomplete(&fra, "gone", &["ams has dropped lookups", "-since"]));

    wait("look up", || ams.resolves("web.service.fra", &["10.0.0.1"]));
    // As above, a change makes the other datacenter report at once.
    wait("change it", || fra.register("web", "10.0.0.3"));
    wait("the read is listed", || contains(&fra.run("callers web")?, &["(some host)", "600 seconds"]));
    wait("execute the query", || ams.resolves("db.query.fra", &["10.0.0.2"]));
    wait("its host is listed", || contains(&fra.run("callers db")?, &[&federation.dc(1).name(0), "DNS query"]));
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn a_query_that_is_deleted_at_once_leaves_its_caller() {
    let cluster = step("start", || TestCluster::start(1, 1));
    for number in [0, 1] {
        let agent = Agent::new(&cluster, number);
        wait("the agent is ready", || agent.get("/v1/query").map(drop));
        // Several, because a sweep may come between the execution and the deletion.
        for service in (0..10).map(|round| format!("job-{number}-{round}")) {
            let definition = json!({"Name": service, "Service": {"Service": service}}).to_string();
            let created = cluster.send_until_ok(0, &Request::new("POST", "/v1/query").body(definition)).unwrap();
            let path = format!("/v1/query/{}", created.json().unwrap()["ID"].as_str().unwrap());
            agent.get(&format!("{path}/execute")).unwrap();
            cluster.send_until_ok(0, &Request::new("DELETE", &path)).unwrap();
            let expected = [format!("{} {} HTTP query", cluster.name(number), cluster.datacenter())];
            wait("the caller is listed", || lists(&agent, &service, &expected).map(drop));
        }
    }
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn callers_outlast_crashes_lost_hosts_and_replaced_servers() {
    let mut cluster = step("start", || TestCluster::start(3, 2));
    let [first, kept, lost] = [0, 3, 4].map(|number| Agent::new(&cluster, number));
    wait("register", || first.register("web", "10.0.0.1"));
    for agent in [&first, &kept, &lost] {
        wait("look up", || agent.resolves("web.service", &["10.0.0.1"]));
    }
    let expected = [0, 3, 4].map(|number| format!("{} {} DNS", cluster.name(number), cluster.datacenter()));
    wait("all are listed", || lists(&kept, "web", &expected).map(drop));
    let since = step("read", || read(&first, "web"))["CountedSince"].clone();
    let has_saved_all = |cluster: &TestCluster, server: usize| {
        let file = fs::read(cluster.node(server).data_dir().join("callers.bin"))?;
        ensure!(file.windows(3).filter(|bytes| bytes == b"DNS").count() == expected.len(), "rows are missing");
        Ok(())
    };
    for server in cluster.servers() {
        wait("a server has saved them", || has_saved_all(&cluster, server));
    }

    (0..5).for_each(|number| step("crash", || cluster.kill(number)));
    (0..4).for_each(|number| step("restart", || cluster.node_mut(number).relaunch()));
    let is_unchanged = |agent: &Agent| {
        let body = lists(agent, "web", &expected)?;
        ensure!(body["CountedSince"] == since, "{body}");
        Ok(())
    };
    wait("nothing is lost", || is_unchanged(&kept));

    // Without its record, a server is as empty as a new one. No client agent can fill it again.
    step("stop the other client agent", || cluster.kill(3));
    for server in cluster.servers() {
        step("crash", || cluster.kill(server));
        let other = Agent::new(&cluster, (server + 1) % 3);
        wait("the server is named", || is_incomplete(&other, "web", &["servers that could not be asked"]));
        let file = cluster.node(server).data_dir().join("callers.bin");
        if server == 0 { fs::write(file, "damaged") } else { fs::remove_file(file) }.unwrap();
        step("restart", || cluster.restart(server));
        wait("it has been given the record", || has_saved_all(&cluster, server));
    }
    wait("nothing is lost", || is_unchanged(&first));
    wait("the agent is named", || is_incomplete(&first, "web", &["failed or not reported", &cluster.name(3)]));
    wait("the list is complete without the hosts", || {
        for number in [3, 4] {
            first.try_run(&format!("force-leave {}", cluster.name(number)))?;
        }
        contains(&first.run("callers web")?, &[&cluster.name(4)])
    });
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn a_new_server_takes_over_the_record() {
    let mut federation = start_invited(vec![Member::new("fra", 3, 0)]);
    let expected = [format!("{} fra HTTP", federation.dc(0).name(1))];
    wait("look up", || Agent::new(federation.dc(0), 1).get("/v1/health/service/web").map(drop));
    let has_saved = |federation: &Federation, server: usize| {
        let file = fs::read(federation.dc(0).node(server).data_dir().join("callers.bin"))?;
        ensure!(file.windows(4).any(|bytes| bytes == b"HTTP"), "the row is missing");
        Ok(())
    };
    wait("another server has it", || has_saved(&federation, 0));
    step("replace the server", || federation.replace_server(0, 1).and_then(|()| federation.wait_enrolled(0)));
    wait("the new one has it", || has_saved(&federation, 1));
    wait("it is listed", || lists(&Agent::new(federation.dc(0), 0), "web", &expected).map(drop));
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn a_client_agent_counts_without_servers_and_repairs_a_damaged_record() {
    let mut cluster = step("start", || TestCluster::start(1, 1));
    let [server, host] = [0, 1].map(|number| Agent::new(&cluster, number));
    wait("register", || server.register("web", "10.0.0.1"));
    wait("the service has arrived", || host.finds("/v1/health/service/web", &["10.0.0.1"]).map(drop));
    let index = step("read", || index_of(&host.get("/v1/health/service/web")?));
    let address = cluster.http(1);
    let watch = Request::new("GET", &format!("/v1/health/service/web?index={index}"));
    let watching = std::thread::spawn(move || watch.send_within(address, crate::LIMIT));
    wait("the watch is current", || contains(&server.run("callers web")?, &["now (1 watch)"]));

    step("crash the server", || cluster.kill(0));
    let _ = host.query("offline.service", RecordType::A);
    let has_saved =
        || Ok(fs::read(cluster.node(1).data_dir().join("callers.bin"))?.windows(7).any(|it| it == b"offline"));
    tribune_integration::eventually("the agent has saved the lookup", crate::LIMIT, has_saved).unwrap();
    step("crash the agent", || cluster.kill(1));
    let _ = watching.join().unwrap();
    fs::write(cluster.node(0).data_dir().join("callers.bin"), "").unwrap();
    [0, 1].into_iter().for_each(|number| step("restart", || cluster.restart(number)));

    for (service, protocol) in [("web", "HTTP"), ("offline", "DNS")] {
        let expected = [format!("{} {} {protocol}", cluster.name(1), cluster.datacenter())];
        wait("the agent has reported again", || lists(&server, service, &expected).map(drop));
    }
    wait("the damage is a gap", || is_incomplete(&host, "idle", &["found a record damaged"]));
    wait("and a warning", || contains(&server.try_run("status")?.1, &["record of callers damaged"]));
}

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn a_failed_host_is_a_gap_only_for_the_services_that_it_has_used() {
    let mut cluster = step("start", || TestCluster::start(1, 1));
    let [server, host] = [0, 1].map(|number| Agent::new(&cluster, number));
    wait("look up", || host.get("/v1/health/service/web").map(drop));
    wait("it is listed", || contains(&server.run("callers web")?, &[&cluster.name(1)]));
    step("crash the host", || cluster.kill(1));
    wait("its service has a gap", || is_incomplete(&server, "web", &[&cluster.name(1), "force-leave"]));
    step("another has none", || server.run("callers idle"));
}
