//! The soak test: two datacenters with TLS and ACLs under an hour of churn, restarts and link cuts.
//!
//! ```text
//!   churn   ──────────────────────────────────────────────────────────────────────────────────
//!   faults  restart all │ round 1: overflow caches, cut link, restart some │ … │ restart all
//! ```
//!
//! A restart hides a leak, so the rounds leave two servers and a client agent of each datacenter running. Their use of
//! memory, descriptors and disk must level off.

mod caches;
mod churn;
mod site;
mod usage;

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::ensure;
use tribune_integration::SetOnDrop;
use tribune_integration::agent::READ_ALL;
use tribune_integration::step::{hold, step, wait};

use churn::ChurnWorker;
use site::{SoakSite, WEB_ADDRESS};
use usage::UsageMonitor;

/// The variable with the duration of all rounds, in minutes.
const MINUTES: &str = "TRIBUNE_SOAK_MINUTES";
/// The approximate duration of a round, so that a longer run has more of them.
const ROUND_MINUTES: u32 = 10;
/// Long enough for each datacenter to consider the other unreachable.
const CUT_SECONDS: u64 = 40;

#[test]
#[ignore = "slow; run .ci/suite soak"]
fn resource_use_levels_off_under_churn_restarts_and_link_cuts() {
    let minutes: u32 = std::env::var(MINUTES).map_or(60, |text| text.parse().unwrap());
    let mut sites = SoakSite::start_two();
    let reader = step("create a token", || sites[0].operator().create_token("read-all", READ_ALL));
    sites.iter().for_each(caches::register_large_service);
    caches::overflow_mirror(&sites[0], &sites[1]);

    let is_done = AtomicBool::new(false);
    let mut workers =
        [ChurnWorker::all(&sites[0], &sites[1], &reader), ChurnWorker::all(&sites[1], &sites[0], &reader)];
    let usage = thread::scope(|scope| {
        let _stop = SetOnDrop(&is_done);
        for worker in workers.iter_mut().flatten() {
            scope.spawn(|| worker.run(&is_done));
        }
        sites.iter_mut().rev().for_each(SoakSite::restart_all);
        let usage = run_rounds(&mut sites, minutes, &is_done);
        sites.iter().for_each(SoakSite::assert_log_was_compacted);
        sites.iter_mut().rev().for_each(SoakSite::restart_all);
        usage
    });

    for (site, workers) in sites.iter().zip(&workers) {
        churn::report(site, workers);
        wait("nothing is left of the churn", || churn::check_nothing_left(site));
    }
    sites.iter().for_each(SoakSite::assert_no_false_alarms);
    // This comes last, because a short run may end before the usage has leveled off.
    usage.assert_leveled_off();
}

fn run_rounds(sites: &mut [SoakSite; 2], minutes: u32, is_done: &AtomicBool) -> UsageMonitor {
    let duration = Duration::from_secs(60) * minutes;
    // A multiple of three, because the last third is compared with the one before it.
    let rounds = (minutes / ROUND_MINUTES).max(6).next_multiple_of(3);
    let mut usage = UsageMonitor::new(sites.iter().flat_map(SoakSite::long_lived));
    let started = Instant::now();
    for round in 1..=rounds {
        usage.record_round(|| {
            caches::overflow(&sites[0], &sites[1], round);
            caches::overflow(&sites[1], &sites[0], round);
            cut_link(sites);
            sites.iter_mut().rev().for_each(SoakSite::restart_some);

            let remaining = (duration * round / rounds).saturating_sub(started.elapsed());
            hold("every worker is running", remaining.as_secs(), || {
                ensure!(!is_done.load(Ordering::Acquire), "a worker has failed");
                Ok(())
            });
        });
    }
    usage
}

/// Cuts the link for a while, during which each datacenter must resolve the other's service.
fn cut_link(sites: &[SoakSite; 2]) {
    let directions = [(&sites[0], &sites[1]), (&sites[1], &sites[0])];
    let resolves = |from: &SoakSite, to: &SoakSite| {
        let found = from.client().addresses(&format!("web.service.{}", to.name))?;
        ensure!(found == [WEB_ADDRESS], "{} resolves web in {} to {found:?}", from.name, to.name);
        Ok(())
    };
    let both_resolve = || directions.iter().try_for_each(|(from, to)| resolves(from, to));

    wait("each datacenter resolves the other's service", both_resolve);
    step("cut the link", || directions.iter().try_for_each(|(from, to)| to.silence(from)));
    hold("discovery works during the cut", CUT_SECONDS, both_resolve);
    assert!(sites[0].operator().reaches(sites[1].name).is_err(), "the cut has no effect");

    step("heal the link", || sites.iter().try_for_each(SoakSite::heal));
    wait("the link recovers", || directions.iter().try_for_each(|(from, to)| from.operator().reaches(to.name)));
}
