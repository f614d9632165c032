//! Watches of keys that pass through a client agent and into another datacenter.

use std::fs;
use std::process::{Child, Command, Stdio};

use serde_json::{Value, json};
use tribune_integration::{Federation, Member, Program, Request, eventually, skip};

use crate::LIMIT;

/// Ends its process when the test does.
struct RunningWatch(Child);

impl Drop for RunningWatch {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn key_names(entries: &Value) -> Vec<&str> {
    entries.as_array().into_iter().flatten().filter_map(|entry| entry["Key"].as_str()).collect()
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn changed_keys_and_turns_for_a_lock_reach_a_client_of_another_datacenter() {
    if Program::under_test().is_consul() {
        return skip("Consul always sends all keys");
    }
    let federation = Federation::start(vec![Member::new("dc1", 1, 0), Member::new("dc2", 1, 1)]).unwrap();
    let source = federation.dc(0);
    let reader = federation.dc(1);
    let tribune = |command: &str| {
        let mut tribune = Command::new(Program::under_test().path().unwrap());
        tribune.args([command, &format!("-http-addr={}", reader.http(1)), "-datacenter=dc1"]).stdout(Stdio::null());
        tribune
    };
    source.write("app/a", "1").unwrap();
    source.write("app/b", "1").unwrap();
    let first = reader.send_until_ok(1, &Request::new("GET", "/v1/kv/app/?dc=dc1&recurse&changes=")).unwrap();

    let directory = tempfile::tempdir().unwrap();
    let output = directory.path().join("keys");
    let handler = format!("cat > {}", output.display());
    let _watch = RunningWatch(tribune("watch").args(["-type=keyprefix", "-prefix=app/", &handler]).spawn().unwrap());
    let wait_for_keys = |expected: [&str; 2]| {
        let has_them = || {
            let listed = serde_json::from_slice(&fs::read(&output).unwrap_or_default()).unwrap_or(Value::Null);
            Ok(key_names(&listed) == expected)
        };
        eventually("the handler gets all keys", LIMIT, has_them).unwrap();
    };
    wait_for_keys(["app/a", "app/b"]);
    source.send_until_ok(0, &Request::new("DELETE", "/v1/kv/app/a")).unwrap();
    source.write("app/c", "1").unwrap();
    wait_for_keys(["app/b", "app/c"]);

    let cursor = first.json().unwrap()["Cursor"].take();
    let index = first.header("x-consul-index").unwrap();
    let next = format!("/v1/kv/app/?dc=dc1&recurse&changes={}&index={index}", cursor.as_str().unwrap());
    let changes = reader.get(1, &next).unwrap().json().unwrap();
    assert_eq!((key_names(&changes["Entries"]), &changes["Deleted"]), (vec!["app/c"], &json!(["app/a"])));

    // The directory cannot be created while another holder has it.
    let held = directory.path().join("held");
    let job = format!("mkdir {0} && sleep 0.1 && rmdir {0}", held.display());
    let contend = |_| tribune("lock").args(["-child-exit-code", "-timeout=60s", "job", &job]).spawn().unwrap();
    let contenders: Vec<Child> = (0..5).map(contend).collect();
    for mut contender in contenders {
        assert!(contender.wait().unwrap().success());
    }
}
