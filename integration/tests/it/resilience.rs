//! Slow or full disks, slow links and restarts, with real processes. `.ci/resilience` runs these tests.

mod restarts;
mod slow_servers;
mod slow_transfers;
mod staleness;
