//! Applications that would notice a lost write, a lost lock, a missing instance or a failed request.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use hickory_proto::rr::RecordType;
use serde_json::{Value, json};
use tribune_integration::{Backend, DnsProbe, Response, SetOnDrop, eventually};

use crate::consul::lab::{APP, has_length};
use crate::fixtures::token_api::{Api, LIMIT};

/// The pause between two requests of an application, which leaves CPU time to the agents.
const THINK_TIME: Duration = Duration::from_millis(20);

/// Two instances of `web`, a counter and a lock on one host.
pub(crate) struct Workload {
    pub(crate) app: Api,
    pub(crate) holder: String,
    rival: String,
    _backend: Backend,
    acknowledged: AtomicU64,
    /// The increments whose outcome is unknown.
    unknown: AtomicU64,
    /// The highest value that the watcher has seen.
    watched: AtomicU64,
    slowest_micros: AtomicU64,
    failures: Mutex<Vec<String>>,
}

impl Workload {
    /// Registers everything through the agent at `address`.
    pub(crate) fn prepare(address: SocketAddr) -> Self {
        Self::prepare_with_ttls(address, "15s", "60s")
    }

    /// Like [`Self::prepare`], with the TTLs that the lock depends on. Only [`Self::run_during`] renews them.
    pub(crate) fn prepare_with_ttls(address: SocketAddr, session_ttl: &str, check_ttl: &str) -> Self {
        let app = Api(address, APP);
        let backend = Backend::start("web", Ipv4Addr::LOCALHOST).unwrap();
        let probe =
            json!({"HTTP": format!("http://{}/", backend.address()), "Interval": "1s", "SuccessBeforePassing": 2});
        for (id, port, check) in [("probed", 1, probe), ("renewed", 2, json!({"TTL": check_ttl}))] {
            app.put("/v1/agent/service/register", &json!({"ID": id, "Name": "web", "Port": port, "Check": check}));
        }

        app.put("/v1/agent/check/pass/service:renewed", &Value::Null);
        app.put("/v1/agent/service/register", &json!({"ID": "drained", "Name": "web", "Port": 3}));
        app.put("/v1/agent/service/maintenance/drained?enable=true&reason=repair", &Value::Null);
        app.wait_for("/v1/health/service/web?passing", has_length(2));
        let session = |body| app.put("/v1/session/create", &body)["ID"].as_str().unwrap().to_owned();
        let holder =
            session(json!({"TTL": session_ttl, "Checks": ["serfHealth", "service:renewed", "service:probed"]}));
        let rival = session(json!({}));
        assert_eq!(app.put(&format!("/v1/kv/app/lock?acquire={holder}"), &json!("held")), true);

        app.put("/v1/kv/app/counter", &json!(0));
        let (acknowledged, unknown, watched, slowest_micros, failures) = Default::default();
        Self { app, holder, rival, _backend: backend, acknowledged, unknown, watched, slowest_micros, failures }
    }

    /// Runs the applications during `test`. A second counter increments through `other`. Returns the failed requests,
    /// after asserting that the counter is exact and the lock still held.
    pub(crate) fn run_during(&self, other: SocketAddr, dns: SocketAddr, test: impl FnOnce()) -> Vec<String> {
        let stop = AtomicBool::new(false);
        let stop_watching = AtomicBool::new(false);
        let repeat = |stop: &AtomicBool, step: &mut dyn FnMut() -> Result<()>| {
            while !stop.load(SeqCst) {
                if let Err(error) = step() {
                    self.failures.lock().unwrap().push(format!("{error:#}"));
                }
                std::thread::sleep(THINK_TIME);
            }
        };
        std::thread::scope(|outer| {
            let _stop = SetOnDrop(&stop_watching);
            outer.spawn(|| {
                let mut index = String::new();
                repeat(&stop_watching, &mut || self.watch(&mut index));
            });
            std::thread::scope(|scope| {
                let _stop = SetOnDrop(&stop);
                scope.spawn(|| repeat(&stop, &mut || self.increment(self.app)));
                scope.spawn(|| repeat(&stop, &mut || self.increment(Api(other, APP))));
                scope.spawn(|| repeat(&stop, &mut || self.keep_lock()));
                scope.spawn(|| repeat(&stop, &mut || self.discover(dns)));
                self.wait_for_progress();
                test();
                self.wait_for_progress();
            });

            let counter = self.assert_nothing_lost();
            stop_watching.store(true, SeqCst);
            // Wakes the watcher, unless it has stopped already.
            self.app.put(&format!("/v1/kv/app/counter?flags={counter}"), &json!(counter));
        });
        std::mem::take(&mut self.failures.lock().unwrap())
    }

    /// Waits until the counter has been incremented several more times.
    pub(crate) fn wait_for_progress(&self) {
        let target = self.acknowledged.load(SeqCst) + 10;
        let progress = eventually("the counter increases", LIMIT, || Ok(self.acknowledged.load(SeqCst) >= target));
        progress.unwrap_or_else(|error| panic!("{error}: {:?}", self.failures.lock().unwrap().last()));
    }

    /// Returns the duration of the slowest request since the last call.
    pub(crate) fn take_slowest(&self) -> Duration {
        Duration::from_micros(self.slowest_micros.swap(0, SeqCst))
    }

    /// Returns the final value of the counter.
    fn assert_nothing_lost(&self) -> u64 {
        let (counter, _) = read_counter(&self.request(self.app, "GET", "/v1/kv/app/counter", "").unwrap()).unwrap();
        let acknowledged = self.acknowledged.load(SeqCst);
        let unknown = self.unknown.load(SeqCst);
        assert!((acknowledged..=acknowledged + unknown).contains(&counter), "{counter}: {acknowledged} + {unknown}");
        let lock = &self.app.get("/v1/kv/app/lock")[0];
        assert_eq!((&lock["Session"], &lock["LockIndex"]), (&json!(self.holder), &json!(1)));
        eventually("the watcher sees the last value", LIMIT, || Ok(self.watched.load(SeqCst) == counter)).unwrap();
        counter
    }

    fn request(&self, api: Api, method: &str, target: &str, body: &str) -> Result<Response> {
        let started = Instant::now();
        let response = api.try_send(method, target, body).with_context(|| target.to_owned())?;
        self.slowest_micros.fetch_max(u64::try_from(started.elapsed().as_micros())?, SeqCst);
        ensure!(response.status == 200, "{method} {target}: {} {}", response.status, response.text());
        Ok(response)
    }

    fn increment(&self, api: Api) -> Result<()> {
        let (value, index) = read_counter(&self.request(api, "GET", "/v1/kv/app/counter", "")?)?;
        let written = self.request(api, "PUT", &format!("/v1/kv/app/counter?cas={index}"), &(value + 1).to_string());
        self.unknown.fetch_add(u64::from(written.is_err()), SeqCst);
        self.acknowledged.fetch_add(u64::from(written?.json()? == true), SeqCst);
        Ok(())
    }

    fn keep_lock(&self) -> Result<()> {
        self.request(self.app, "PUT", &format!("/v1/session/renew/{}", self.holder), "")?;
        self.request(self.app, "PUT", "/v1/agent/check/pass/service:renewed", "")?;
        let taken = self.request(self.app, "PUT", &format!("/v1/kv/app/lock?acquire={}", self.rival), "")?;
        assert_eq!(taken.json()?, false, "the lock was given to another session");
        Ok(())
    }

    fn discover(&self, dns: SocketAddr) -> Result<()> {
        let passing = self.request(self.app, "GET", "/v1/health/service/web?passing", "")?.json()?;
        ensure!(has_length(2)(&passing), "the passing instances are {passing}");
        let response = DnsProbe::new(dns).query("web.service.consul.", RecordType::SRV)?;
        ensure!(response.answers.len() == 2, "the DNS answer is {response}");
        Ok(())
    }

    fn watch(&self, index: &mut String) -> Result<()> {
        let response = self.app.try_send("GET", &format!("/v1/kv/app/counter?wait=60s&index={index}"), "")?;
        ensure!(response.status == 200, "the blocking query failed: {}", response.text());
        *index = response.header("x-consul-index").context("no index")?.to_owned();
        let (value, _) = read_counter(&response)?;
        assert!(self.watched.fetch_max(value, SeqCst) <= value, "the counter went back to {value}");
        Ok(())
    }
}

/// Returns the value of the counter and its `ModifyIndex`.
fn read_counter(response: &Response) -> Result<(u64, u64)> {
    let entry = &response.json()?[0];
    let value = String::from_utf8(BASE64_STANDARD.decode(entry["Value"].as_str().context("no value")?)?)?;
    Ok((value.parse()?, entry["ModifyIndex"].as_u64().context("no index")?))
}
