//! Services, nodes, checks and DNS.

use anyhow::{Context, Result, ensure};
use hickory_proto::rr::{RData, RecordType};
use serde_json::json;

use super::{SHOW_LIMIT, TestedAgent, UNSERVED, expect_ok, index};
use crate::dns::DnsProbe;
use crate::http::Request;
use crate::wait::eventually;

pub(super) fn register_and_deregister_service(tested: &TestedAgent) -> Result<()> {
    let name = tested.unique_name("comes");
    let service = json!({"Name": name, "Port": 8080, "Tags": ["one"], "Meta": {"colour": "blue"}});
    tested.put_locally("/v1/agent/service/register", &service.to_string())?;
    let path = format!("/v1/catalog/service/{name}");
    tested.wait_for_count(&path, 1)?;
    let found = tested.json(&path)?;
    ensure!(found[0]["ServicePort"] == 8080 && found[0]["ServiceMeta"]["colour"] == "blue", "{found}");
    ensure!(found[0]["Node"] == tested.local_node.as_str(), "on another node: {found}");
    tested.wait_for_count(&format!("/v1/health/service/{name}?passing"), 1)?;
    tested.put_locally(&format!("/v1/agent/service/deregister/{name}"), "")?;
    tested.wait_for_count(&path, 0)
}

pub(super) fn health_follows_the_check(tested: &TestedAgent) -> Result<()> {
    let name = tested.unique_name("health");
    let service = json!({"Name": name, "Port": 80, "Check": {"TTL": "1h", "Status": "passing"}});
    tested.put_locally("/v1/agent/service/register", &service.to_string())?;
    let passing = format!("/v1/health/service/{name}?passing");
    tested.wait_for_count(&passing, 1)?;
    tested.put_locally(&format!("/v1/agent/check/fail/service:{name}?note=broken"), "")?;
    tested.wait_for_count(&passing, 0)?;
    let all = tested.json(&format!("/v1/health/checks/{name}"))?;
    ensure!(all[0]["Status"] == "critical" && all[0]["Output"] == "broken", "{all}");
    let critical = tested.json("/v1/health/state/critical")?.to_string();
    ensure!(critical.contains(&format!("service:{name}")), "not among the critical checks: {critical}");
    tested.put_locally(&format!("/v1/agent/check/pass/service:{name}"), "")?;
    tested.wait_for_count(&passing, 1)?;
    tested.put_locally(&format!("/v1/agent/service/deregister/{name}"), "")
}

pub(super) fn outside_node(tested: &TestedAgent) -> Result<()> {
    let node = tested.unique_name("outside");
    let name = tested.unique_name("legacy");
    let body = json!({
        "Node": node, "Address": "10.9.0.1",
        "Service": {"Service": name, "Port": 5432, "Meta": {"version": "9"}},
        "Check": {"CheckID": "alive", "Name": "alive", "Status": "warning", "ServiceID": name},
    });
    let response = tested.catalog("register", body)?;
    ensure!(response.text() == "true", "{}", response.text());

    let found = tested.json(&format!("/v1/health/service/{name}"))?;
    ensure!(found[0]["Node"]["Address"] == "10.9.0.1" && found[0]["Checks"][0]["Status"] == "warning", "{found}");
    let on_node = tested.json(&format!("/v1/catalog/node/{node}"))?;
    ensure!(on_node["Services"][&name]["Port"] == 5432, "{on_node}");

    tested.catalog("deregister", json!({"Node": node, "ServiceID": name}))?;
    tested.wait_for_count(&format!("/v1/catalog/service/{name}"), 0)?;
    tested.catalog("deregister", json!({"Node": node}))?;
    let gone = tested.send("GET", &format!("/v1/catalog/node/{node}"), "")?;
    ensure!(gone.text() == "null", "node still exists: {}", gone.text());
    Ok(())
}

pub(super) fn datacenter_in_the_body(tested: &TestedAgent) -> Result<()> {
    let node = tested.unique_name("body-node");
    let name = tested.unique_name("body");
    let service = json!({"Service": name, "Port": 1});
    let mut body = json!({"Node": node, "Address": "10.9.0.7", "Service": service});
    if let Some(datacenter) = &tested.datacenter {
        body["Datacenter"] = datacenter.as_str().into();
    }
    let register = "/v1/catalog/register";
    expect_ok("PUT", register, Request::new("PUT", register).body(body.to_string()).send(tested.address)?)?;
    tested.wait_for_count(&format!("/v1/catalog/service/{name}"), 1)?;
    tested.catalog("deregister", json!({"Node": node})).map(drop)
}

pub(super) fn filters(tested: &TestedAgent) -> Result<()> {
    let node = tested.unique_name("filtered");
    let name = tested.unique_name("filter");
    for (id, color) in [("one", "red"), ("two", "blue"), ("three", "blue")] {
        let service = json!({"ID": format!("{name}-{id}"), "Service": name, "Tags": [id], "Meta": {"colour": color}});
        tested.catalog("register", json!({"Node": node, "Address": "10.9.0.2", "Service": service}))?;
    }

    let count = |filter: &str| -> Result<usize> {
        let list = tested.json(&format!("/v1/catalog/service/{name}?filter={filter}"))?;
        Ok(list.as_array().context("not a list")?.len())
    };
    let blue = count("ServiceMeta.colour%20==%20%22blue%22")?;
    let two = count("%22two%22%20in%20ServiceTags%20and%20ServiceMeta.colour%20!=%20red")?;
    let none = count("not%20ServiceTags%20is%20not%20empty")?;
    ensure!((blue, two, none) == (2, 1, 0), "blue {blue}, two {two}, none {none}");

    let tagged = tested.json(&format!("/v1/catalog/service/{name}?tag=three"))?;
    ensure!(tagged.as_array().is_some_and(|list| list.len() == 1), "{tagged}");
    tested.catalog("deregister", json!({"Node": node})).map(drop)
}

pub(super) fn dns(tested: &TestedAgent) -> Result<()> {
    let node = tested.unique_name("dns-node");
    let name = tested.unique_name("dns");
    let service = json!({"Service": name, "Port": 4242, "Address": "10.9.0.3", "Tags": ["first"]});
    tested.catalog("register", json!({"Node": node, "Address": "10.9.0.4", "Service": service}))?;
    let label = tested.datacenter.as_ref().map(|datacenter| format!("{datacenter}.")).unwrap_or_default();
    let probe = DnsProbe::new(tested.dns);
    let srv = format!("first.{name}.service.{label}consul.");
    let address = format!("{name}.service.{label}consul.");
    let mut last = String::new();
    let result = eventually("DNS answers", SHOW_LIMIT, || {
        let ports = probe.query(&srv, RecordType::SRV)?;
        let addresses = probe.query(&address, RecordType::A)?;
        last = format!("{:?} {:?}", ports.answers, addresses.answers);
        let port = ports.answers.iter().any(|record| matches!(&record.data, RData::SRV(srv) if srv.port == 4242));
        let at =
            |record: &hickory_proto::rr::Record| matches!(&record.data, RData::A(a) if a.0.octets() == [10, 9, 0, 3]);
        Ok(port && addresses.answers.iter().any(at))
    });
    result.with_context(|| format!("last answers: {last}"))?;
    tested.catalog("deregister", json!({"Node": node})).map(drop)
}

pub(super) fn lists(tested: &TestedAgent) -> Result<()> {
    let nodes = tested.json("/v1/catalog/nodes")?;
    ensure!(nodes.to_string().contains(&format!("\"{}\"", tested.local_node)), "no {}: {nodes}", tested.local_node);
    let services = tested.json("/v1/catalog/services")?;
    ensure!(services["consul"].is_array(), "{services}");

    let datacenters = tested.json("/v1/catalog/datacenters")?;
    if let Some(datacenter) = &tested.datacenter {
        ensure!(datacenters.to_string().contains(datacenter), "{datacenters}");
        let all = nodes.as_array().context("not a list")?;
        ensure!(
            all.iter().all(|node| node["Datacenter"] == datacenter.as_str()),
            "nodes from another datacenter: {nodes}"
        );
    }

    let path = "/v1/status/leader";
    let leader = tested.send("GET", path, "")?;
    ensure!(leader.text() != "\"\"", "{UNSERVED}: {path}");
    ensure!(leader.status == 200 && leader.body.len() > 2, "leader: {} {}", leader.status, leader.text());
    Ok(())
}

pub(super) fn headers(tested: &TestedAgent) -> Result<()> {
    for mode in ["", "?stale", "?consistent"] {
        for path in ["/v1/catalog/nodes", "/v1/health/state/any", "/v1/catalog/services"] {
            let response = expect_ok("GET", path, tested.send("GET", &format!("{path}{mode}"), "")?)?;
            ensure!(index(&response)? > 0, "index 0");
            ensure!(response.header("x-consul-knownleader") == Some("true"), "{path}{mode}: {UNSERVED}");
            let contact = response.header("x-consul-lastcontact").context("no X-Consul-Lastcontact")?;
            contact.parse::<u64>().with_context(|| format!("X-Consul-Lastcontact: {contact}"))?;
        }
    }
    let both = tested.send("GET", "/v1/catalog/nodes?stale&consistent", "")?;
    ensure!(both.status == 400, "combining stale and consistent returned {}", both.status);
    Ok(())
}

pub(super) fn cached(tested: &TestedAgent) -> Result<()> {
    let path = "/v1/health/service/consul?cached";
    let first = expect_ok("GET", path, tested.send("GET", path, "")?)?;
    ensure!(first.header("x-cache").is_some(), "first response has no X-Cache");
    let mut last = String::new();
    let hit = eventually("a cache hit", SHOW_LIMIT, || {
        let response = expect_ok("GET", path, tested.send("GET", path, "")?)?;
        last = format!("{:?}", response.headers);
        Ok(response.header("x-cache") == Some("HIT") && response.header("age").is_some())
    });
    hit.with_context(|| format!("last headers: {last}"))
}

pub(super) fn unknown_datacenter(tested: &TestedAgent) -> Result<()> {
    let response = Request::new("GET", "/v1/catalog/nodes?dc=nowhere").send(tested.address)?;
    ensure!(response.status == 500, "unexpected response: {}", response.status);
    ensure!(response.text().contains("No path to datacenter"), "unexpected response: {}", response.text());
    Ok(())
}
