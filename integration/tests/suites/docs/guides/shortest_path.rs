//! Runs the commands that lead from installed packages to failover between two datacenters.

use super::lab::Lab;
use super::{BINARY, DC1, DC2};
use crate::fixtures::shortest_path::{GUIDES, steps};

#[test]
#[ignore = "needs root and network namespaces; run .ci/suite docs"]
fn the_shortest_path_alone_leads_to_failover_by_name() {
    let lab = Lab::start("shortest-path", &format!("{DC1} {DC2}"), BINARY);
    for guide in GUIDES {
        lab.follow(guide, &steps(guide));
    }
}
