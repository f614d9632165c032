//! Plays the stories of new seeds. `gate/healing.rs` has the rules.

use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;

use crate::gate::healing::fleet::FleetShape;
use crate::gate::healing::play;

/// The number of events in a story.
const LENGTH: usize = 4;
/// The number of stories that play at once, unless `TRIBUNE_TEST_PLAYERS` sets it. They mostly wait.
const PLAYERS: u64 = 4;

#[test]
#[ignore = "needs root; run .ci/suite resilience"]
fn a_fleet_heals_after_new_stories() {
    let number_in = |variable: &str| std::env::var(variable).ok().map(|text| text.parse::<u64>().unwrap());
    let first = number_in("TRIBUNE_TEST_SEED").unwrap_or_else(|| rand::random::<u32>().into());
    let end = first + number_in("TRIBUNE_TEST_SEEDS").unwrap_or(2 * PLAYERS);
    let player_count = number_in("TRIBUNE_TEST_PLAYERS").unwrap_or(PLAYERS);
    assert!(player_count > 0, "no story would be played");
    let next = AtomicU64::new(first);

    let play_remaining = || {
        let seeds = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed)).take_while(|seed| *seed < end);
        seeds.filter(|seed| !story_passes(*seed)).collect::<Vec<u64>>()
    };
    let failed: Vec<u64> = thread::scope(|scope| {
        let players: Vec<_> = (0..player_count).map(|_| scope.spawn(play_remaining)).collect();
        players.into_iter().flat_map(|player| player.join().unwrap()).collect()
    });
    assert!(failed.is_empty(), "the stories of these seeds have failed: {failed:?}");
}

/// Plays a story on a thread with the name of its seed, which a panic then prints.
fn story_passes(seed: u64) -> bool {
    let thread = thread::Builder::new().name(format!("seed {seed}"));
    thread.spawn(move || play(seed, LENGTH, FleetShape::ThreeSites)).unwrap().join().is_ok()
}
