//! This build starts on the files of each host in `quick/formats/fleet.rs`, and the hosts work together again.

use std::fs;
use std::path::Path;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use tribune_integration::agent::{Agent, READ_ALL};
use tribune_integration::machine::{HOST_KEY_FILE, Machine, PENDING_FILE, succeeded, tribune};
use tribune_integration::step::{step, wait};

use crate::fixtures::host_archive::unpack;
use crate::fixtures::released_hosts::{
    MIGRATED_TOKEN, RECORDS_FILE, SECRET_FILE, archive_of, decode, fleets, host, parse_records, point_at,
};
use crate::fixtures::releases::includes;

/// The kinds of records that a server changes by starting at another address. Only their presence is checked.
const CHANGING_KINDS: [&str; 8] =
    ["Header", "Topic", "Leasing", "Node", "Instance", "Check", "Coordinate", "Datacenter"];

#[test]
#[ignore = "slow; run .ci/suite upgrades"]
fn the_hosts_of_every_release_keep_their_data_and_find_each_other() {
    for fleet in fleets() {
        println!("{}", fleet.display());
        let mut primary = unpacked(&fleet, "primary");
        let token = primary.management_token();
        let operator = primary.operator();
        primary.start();
        wait("the primary has its records", || has_recorded_state(&primary, &operator));
        let secret = step("read the backup secret", || operator.get("/v1/tribune/backup-secret")?.json());
        step("it is unchanged", || includes(&secret, &serde_json::from_str(&primary.read(SECRET_FILE))?, ""));

        let [mut secondary, mut invited, mut client, mut unattended, interrupted] =
            ["secondary", "invited", "client", "unattended", "interrupted"].map(|name| unpacked(&fleet, name));
        for other in [&mut secondary, &mut invited, &mut client, &mut unattended] {
            step("resolve the primary", || point_at(&primary, other));
            other.start();
        }
        wait("the secondary has its records", || has_recorded_state(&secondary, &secondary.operator()));
        client.wait_for_dns();
        unattended.wait_for_dns();
        wait("the client has its service", || client.with_token(&token).get("/v1/agent/service/web").map(drop));
        invited.wait_for_management();
        let later = step("create a token", || operator.create_token("later", READ_ALL));
        for site in [&secondary, &invited] {
            wait("it is replicated", || site.agent().accepts(&later));
        }

        let key_in = |file| serde_json::from_str::<Value>(&interrupted.read(file)).unwrap()["key"].take();
        let pending_key = key_in(PENDING_FILE);
        step("complete the interrupted join", || interrupted.join("", &primary.invite("-client")));
        assert_eq!(key_in(HOST_KEY_FILE), pending_key);
    }
}

#[test]
#[ignore = "slow; run .ci/suite upgrades"]
fn the_lone_servers_of_every_release_keep_their_data() {
    for fleet in fleets() {
        println!("{}", fleet.display());
        let [mut promoted, mut migrated, mut restored, departed, primary] =
            ["promoted", "migrated", "restored", "departed", "primary"].map(|name| unpacked(&fleet, name));
        step("resolve the stopped primary", || point_at(&primary, &promoted));
        for server in [&mut promoted, &mut migrated, &mut restored] {
            server.start();
        }
        wait("the promoted one has its records", || has_recorded_state(&promoted, &promoted.operator()));
        let operator = migrated.with_token(MIGRATED_TOKEN);
        wait("so has the migrated one", || has_recorded_state(&migrated, &operator));
        wait("and Consul's services", || operator.get("/v1/agent/service/web-1").map(drop));

        let operator = restored.with_token(&primary.management_token());
        wait("the restored one has the data", || operator.get("/v1/acl/policy/name/replicated").map(drop));
        step("it accepts writes", || operator.ok("PUT", "/v1/kv/later", &json!(1)));

        // Without its mark, only -force would erase a server.
        let reset = format!("reset -config-dir={}", departed.path("config").display());
        step("the departed one is not needed", || succeeded(tribune(&reset).output()?));
    }
}

fn unpacked(fleet: &Path, name: &str) -> Machine {
    let machine = host(name);
    step("unpack", || unpack(&archive_of(fleet, name), &machine));
    machine
}

/// Checks that a running server has every record that the release has listed for it.
fn has_recorded_state(server: &Machine, operator: &Agent) -> Result<()> {
    let snapshot = server.path("current.snap");
    fs::write(&snapshot, operator.get("/v1/snapshot")?.body)?;
    let current = parse_records(&decode(&snapshot)?)?;
    for expected in parse_records(server.read(RECORDS_FILE).as_bytes())? {
        let is_changing = CHANGING_KINDS.iter().any(|kind| expected["Type"] == *kind);
        let mut same_kind = current.iter().filter(|found| found["Type"] == expected["Type"]);
        let is_present = same_kind.any(|found| is_changing || includes(found, &expected, "").is_ok());
        ensure!(is_present, "{} lacks {expected}", server.name);
    }
    Ok(())
}
