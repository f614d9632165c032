//! Compares the whole answer of every kind of reader with a consistent read at the source, after random writes,
//! permission changes, partitions, restarts, restores and rebuilds.
//!
//! `TRIBUNE_TEST_SEED` repeats the choices of a run, though not its timing. `TRIBUNE_TEST_STEPS` sets the number of
//! steps of the random test.

pub(crate) mod changes;
pub(crate) mod views;

use rand::RngExt;
use rand::seq::SliceRandom;
use tribune_integration::Member;

use crate::gate::replicas::{Lab, Step};

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn random_histories_keep_every_replica_equal_to_its_source() {
    let members = vec![Member::new("dc1", 1, 1), Member::new("dc2", 3, 1), Member::new("dc3", 1, 1)];
    let mut lab = Lab::start(members, rand::rng().random());

    // Shuffled rounds give even a short run every kind of step.
    let mut round = [
        Step::Write,
        Step::ChangePolicies,
        Step::ChangeTokens,
        Step::Restrict,
        Step::Partition,
        Step::RestartLeader,
        Step::Restore,
        Step::Rebuild,
    ];
    let count = std::env::var("TRIBUNE_TEST_STEPS").map_or(round.len(), |count| count.parse().unwrap());
    let mut steps = Vec::new();
    while steps.len() < count {
        round.shuffle(&mut lab.rng);
        steps.extend(round);
    }
    lab.run(&steps[..count]);
}
