//! The rule about agents that lack the resources to run their checks.

use super::{Diagnosis, first_and_more};
use crate::diagnosis::ProblemKind as Kind;

impl Diagnosis<'_> {
    pub(super) fn check_shortages(&mut self) {
        let status = self.status;
        for (first, nodes) in self.split(&status.exhausted_nodes).filter_map(first_and_more) {
            let what = format!(
                "The agent of {nodes} lacks file descriptors, memory, ports or processes. The checks that it cannot \
                 run keep their last status, so a failure may go unnoticed."
            );
            let next = format!(
                "On {first}, look for \"postponing checks\" in the agent's log, and raise the limit that it has \
                 reached, such as LimitNOFILE or TasksMax."
            );
            self.fault(Kind::AgentsExhausted, first, &what, &next);
        }
    }
}
