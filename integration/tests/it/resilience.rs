//! Slow or full disks, slow links and restarts, with real processes. `.ci/suite resilience` runs these tests.

mod addresses;
mod alerts;
pub(crate) mod backups;
mod demo;
mod displaced_sites;
mod exhaustion;
mod external_check_load;
mod external_checks;
mod healing;
mod hostile_datacenter;
mod irregular_servers;
mod missing_hosts;
mod outage_answers;
pub(crate) mod remote_locks;
mod replaced_state;
mod request_memory;
mod restarts;
mod restored_server;
mod returning_quorum;
mod server_findings;
mod slow_servers;
mod slow_transfers;
mod staleness;
mod stream_floods;
mod undelivered_results;
mod watch_floods;
mod without_proc;
