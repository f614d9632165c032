//! Runs the battery of checks across datacenters.

use tribune_integration::{Federation, Member, TestedAgent};

use crate::fixtures::battery::inside;

#[test]
#[ignore = "slow; run .ci/suite entry-points"]
fn battery_passes_across_datacenters_in_both_directions() {
    let members = vec![Member::new("dc1", 3, 1), Member::new("dc2", 3, 1)];
    let federation = Federation::start(members).unwrap();
    let mut failures = Vec::new();
    for (local, remote) in [(0, 1), (1, 0)] {
        let entry = federation.dc(local);
        let target = federation.dc(remote);
        let (leader, followers) = entry.roles().unwrap();
        let agents = [("leader", leader), ("follower", followers[0]), ("client", entry.clients().start)];
        for (name, agent) in agents {
            let name = format!("{}-{name}", entry.datacenter());
            let local_agent = target.clients().start;
            let tested = TestedAgent {
                datacenter: Some(target.datacenter().to_owned()),
                local_agent: target.http(local_agent),
                local_node: target.name(local_agent),
                ..inside(&name, entry, agent)
            };
            failures.extend(tested.battery().err().map(|error| format!("{error:#}")));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n\n"));
}
