//! Counts the round trips of forwarded requests, which share the connection of the link and rely on its heartbeats.

use std::time::Duration;

use http::Request;
use http_body_util::{BodyExt, Full};
use tokio::time::{Instant, sleep};

use crate::sim::chaos::cut_all;
use crate::sim::gateway::Alive;
use crate::sim::scenarios::{add_all, check};
use crate::sim::site::WRITE_PATH;
use crate::sim::world::World;

const SECOND: Duration = Duration::from_secs(1);
const ROUND_TRIP: Duration = Duration::from_millis(100);

/// Writes to the first datacenter, and returns the body of the response. The oracle rejects a repeated write.
async fn write(world: &World, gateway: &Alive, id: u64) -> String {
    world.oracle.intend(0, id);
    let request = Request::put(format!("{WRITE_PATH}{id}?dc=dc0")).body(Full::from(id.to_string())).unwrap();
    let body = gateway.handle(request).await.into_body().collect().await.unwrap().to_bytes();
    String::from_utf8(body.to_vec()).unwrap()
}

#[test]
fn a_write_or_a_read_after_a_pause_takes_one_round_trip() {
    let build = |world: &mut World| add_all(world, &[3, 3]);
    check(build, async |world| {
        world.network.set_latency(Some(ROUND_TRIP / 2));
        world.federate(&[0, 1]).await;
        let mut id = 0;
        for gateway in world.gateways(&[1]) {
            for pause in [4, 95, 4, 95] {
                sleep(pause * SECOND).await;
                let started = Instant::now();
                id += 1;
                assert!(write(world, &gateway, id).await.ends_with("wrote"));
                assert!(started.elapsed() <= ROUND_TRIP * 11 / 10, "a write after {pause} s: {:?}", started.elapsed());

                sleep(pause * SECOND).await;
                let started = Instant::now();
                assert!(world.can_read(&gateway, 0).await);
                assert!(started.elapsed() <= ROUND_TRIP * 11 / 10, "a read after {pause} s: {:?}", started.elapsed());
            }
        }
    });
}

#[test]
fn a_write_takes_a_relay_once_a_heartbeat_is_late() {
    let build = |world: &mut World| add_all(world, &[1, 1, 1]);
    check(build, async |world| {
        world.federate(&[0, 1, 2]).await;
        let gateway = &world.gateways(&[1])[0];
        let name = &world.sites[0].name;
        sleep(60 * SECOND).await;
        let last_heartbeat = gateway.links.last_contact(name).unwrap();
        cut_all(world, &world.addresses(0), &world.addresses(1), false);
        // The heartbeat is late, but the probe has not given up yet.
        tokio::time::sleep_until(last_heartbeat + SECOND * 13 / 2).await;
        assert!(write(world, gateway, 1).await.ends_with("wrote"));
    });
}
