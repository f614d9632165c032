//! The transfer of a large service over a slow line, and the delay that it causes for changes of a small one.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::SocketAddr;
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use anyhow::Result;
use memchr::memmem::find_iter;
use serde_json::Value;

use super::deployment::{ChangingService, Deployment, POLL_INTERVAL};
use super::join;
use crate::figure::Readings;
use crate::record::Measure;
use crate::server::Program;

const LARGE: ChangingService = ChangingService::SPREAD;
const SMALL: ChangingService = ChangingService::DENSE;
const ROUND_TRIP: Duration = Duration::from_millis(200);
/// The approximate size of the records of one instance, of which its metadata are three quarters.
const INSTANCE_BYTES: usize = 2000;
const META_VALUES: usize = 3;
const META_VALUE_BYTES: usize = 500;
/// A transfer is abandoned after twice the line's time for one copy per server, plus this time for the registrations.
const GRACE: Duration = Duration::from_secs(15);
/// The pause between reads of the large service, and between changes of the small one.
const PAUSE: Duration = Duration::from_secs(1);

/// A line from a datacenter with one server to a site.
pub(super) struct ThinLine {
    bytes_per_second: u32,
    /// The number of servers of the site.
    servers: usize,
    /// The transfer's time, the servers that it did not reach, its bytes, and the longest delay of another change.
    measures: [Measure; 4],
}

pub(super) const TO_ONE: ThinLine = ThinLine {
    bytes_per_second: 32_000,
    servers: 1,
    measures: [
        Measure::lower("256 kbit/s, one server: until complete or abandoned", "s"),
        Measure::lower("256 kbit/s, one server: incomplete", "servers"),
        Measure::lower("256 kbit/s, one server: sent by the source", "kB"),
        Measure::lower("256 kbit/s, one server: longest delay of another name", "s"),
    ],
};
pub(super) const TO_THREE: ThinLine = ThinLine {
    bytes_per_second: 125_000,
    servers: 3,
    measures: [
        Measure::lower("1 Mbit/s, three servers: until complete or abandoned", "s"),
        Measure::lower("1 Mbit/s, three servers: incomplete", "servers"),
        Measure::lower("1 Mbit/s, three servers: sent by the source", "kB"),
        Measure::lower("1 Mbit/s, three servers: longest delay of another name", "s"),
    ],
};

impl ThinLine {
    /// Measures from the first registration, because a site that follows the source receives it before any lookup.
    pub(super) fn measure(&self, program: &Program, size: usize) -> Result<Readings> {
        let deployment = Deployment::start_linked(program, &[1, self.servers])?;
        deployment.load(SMALL, 1)?;
        SMALL.wait_cached(&deployment, 0)?;
        deployment.federation.delay(ROUND_TRIP)?;
        deployment.federation.limit_total_rate(self.bytes_per_second)?;
        deployment.change(SMALL, 1)?;
        SMALL.wait_cached(&deployment, 1)?;

        let line_time = (size * INSTANCE_BYTES * self.servers) as f64 / f64::from(self.bytes_per_second);
        let sent_before = deployment.federation.traffic(0).from_target;
        let started = Instant::now();
        let deadline = started + Duration::from_secs_f64(2.0 * line_time) + GRACE;
        deployment.put_all("/v1/catalog/register", 0..size, large_instance)?;
        let (arrivals, delay) = thread::scope(|scope| {
            let servers = deployment.local().server_addresses().into_iter();
            let readers: Vec<_> =
                servers.map(|server| scope.spawn(move || Ok(wait_complete(server, size, deadline)))).collect();
            let delay = longest_delay(&deployment, deadline, || readers.iter().all(|reader| reader.is_finished()))?;
            anyhow::Ok((readers.into_iter().map(join).collect::<Result<Vec<_>>>()?, delay))
        })?;

        let ended = arrivals.iter().map(|arrival| arrival.unwrap_or(deadline)).max().unwrap_or(deadline);
        let incomplete = arrivals.iter().filter(|arrival| arrival.is_none()).count();
        let sent = deployment.federation.traffic(0).from_target - sent_before;
        let values = [(ended - started).as_secs_f64(), incomplete as f64, sent as f64 / 1000.0, delay.as_secs_f64()];
        Ok(self.measures.into_iter().zip(values).collect())
    }
}

/// Returns when a server first responded with all `size` instances, unless that was not before `deadline`.
fn wait_complete(server: SocketAddr, size: usize, deadline: Instant) -> Option<Instant> {
    let field = format!("\"Service\":\"{}\"", LARGE.name);
    loop {
        let response = LARGE.read_cached().send_within(server, deadline.checked_duration_since(Instant::now())?);
        if response.is_ok_and(|response| find_iter(&response.body, &field).count() == size) {
            return Some(Instant::now());
        }
        sleep(PAUSE);
    }
}

/// Keeps changing the small service until `is_done`, and returns the longest time that a change took to reach all
/// servers. A change that is still on its way at `deadline` counts with its age.
fn longest_delay(deployment: &Deployment, deadline: Instant, is_done: impl Fn() -> bool) -> Result<Duration> {
    let mut longest = Duration::ZERO;
    for revision in 2..u16::MAX {
        let changed = Instant::now();
        deployment.change(SMALL, revision)?;
        for server in deployment.local().server_addresses() {
            while let Some(left) = deadline.checked_duration_since(Instant::now())
                && SMALL.cached_revision(server, left) != Some(revision)
            {
                sleep(POLL_INTERVAL);
            }
        }
        longest = longest.max(changed.elapsed());
        sleep(PAUSE);
        if is_done() {
            break;
        }
    }
    Ok(longest)
}

/// Returns a registration whose metadata are random letters, so that compression cannot make the transfer trivial.
fn large_instance(number: usize) -> Value {
    let mut instance = LARGE.instance(number, 0);
    let mut hasher = DefaultHasher::new();
    let mut letter = || {
        number.hash(&mut hasher);
        let random = hasher.finish();
        char::from(if random.is_multiple_of(2) { b'a' } else { b'A' } + (random / 2 % 26) as u8)
    };
    for key in 0..META_VALUES {
        let value: String = (0..META_VALUE_BYTES).map(|_| letter()).collect();
        instance["Service"]["Meta"][format!("key{key}")] = value.into();
    }
    instance
}
