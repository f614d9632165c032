//! Healing as a property. A seed chooses a story of what happens to a fleet that was set up by invitation, and the test
//! requires that:
//!
//! 1. Once the faults end, DNS and HTTP on every host that should be a member equal the truth, without any command on
//!    that host.
//! 2. While an answer stays wrong, or a member is missing, `status` on a server does not say healthy.
//! 3. No reader of a service that is redeployed throughout gets older data than it had, or an empty answer while an
//!    instance was always healthy. `oracle.rs` has the exceptions.
//! 4. Readers see deployments and failovers within a deadline, during an outage and after each event that the next one
//!    does not overlap.
//! 5. With three datacenters, a replicated prefix never loses a key that its source has, and a lock that two sites
//!    contend for never has two holders. Only a restore of the source may freeze a copy until a command releases it.
//! 6. `db` has its primary in dc1 and a standby in dc2, and all sites prefer dc1. No reader gets the standby without one
//!    of the reasons in `moves.rs`.
//! 7. The truth of point 1 includes a traffic rule, which changes just before each event.
//!
//! A failure prints the seed and the story so far. The seed fixes the story but not the timing of the processes. To play
//! it again: `TRIBUNE_TEST_SEED=N TRIBUNE_TEST_SEEDS=1 .ci/suite resilience new_stories`.

mod events;
pub(crate) mod fleet;
mod lost_contact;
mod moves;
mod oracle;
pub(crate) mod outages;
mod readers;
mod releases;
mod shared_keys;
mod sites;
mod wan_silence;
pub(crate) mod workload;

use rand::SeedableRng as _;
use rand::rngs::StdRng;

use fleet::{Fleet, FleetShape};

#[test]
#[ignore = "slow; run .ci/run"]
fn a_fleet_heals_after_a_short_story() {
    play(GATE_SEED, 4, FleetShape::OneSite);
}

/// Chosen because its story has a wrong clock, a long absence, an expulsion and a restore at a new address.
const GATE_SEED: u64 = 7;

/// Plays the story of a seed with this many events.
pub(crate) fn play(seed: u64, length: usize, shape: FleetShape) {
    let mut random = StdRng::seed_from_u64(seed);
    let mut fleet = Fleet::start(&format!("seed {seed}"), shape);
    for _ in 0..length {
        events::play_one(&mut fleet, &mut random);
    }
    fleet.end_faults();
}
