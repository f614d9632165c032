//! The events in which dc1 is silent to the other sites, or only seems so. The primary of `db` stays healthy throughout.

use std::thread;
use std::time::Duration;

use tribune_integration::BlockedPort;
use tribune_integration::machine::Machine;
use tribune_integration::step::step;

use super::fleet::Fleet;
use super::outages::cut_wan;
use super::workload::{LOCAL_DB, LOCAL_READERS, REMOTE_DB};

const SHORT_CUT: Duration = Duration::from_secs(2);

impl Fleet {
    /// Restarts the servers of dc1 one by one, as an operator does.
    pub(crate) fn restart_servers(&mut self) {
        self.settle();
        for number in 0..self.servers.len() {
            self.tell(format!("server-{number} is restarted"));
            self.servers[number].shut_down();
            self.servers[number].power_on();
            self.wait_for_servers();
        }
    }

    /// Cuts dc1 from the other sites for too short a time to move a name.
    pub(crate) fn cut_wan_briefly(&mut self) {
        self.settle();
        self.tell(format!("dc1 is cut from the other sites for {SHORT_CUT:?}"));
        let cut = self.cut_off_dc1();
        // This waits for nothing: the length of the cut is the input.
        thread::sleep(SHORT_CUT);
        drop(cut);
        self.settle();
    }

    /// Cuts dc1 from the other sites until those have moved to the standby.
    pub(crate) fn cut_wan_until_failover(&mut self) {
        self.settle();
        self.tell("dc1 is cut from the other sites".to_owned());
        let cut = self.cut_off_dc1();
        self.workload.require_failover_of(REMOTE_DB, |reader| reader.host != LOCAL_READERS);
        self.workload.require_failover_of(LOCAL_DB, |reader| reader.host == LOCAL_READERS);
        drop(cut);
        self.tell("the WAN is back".to_owned());
        self.settle();
    }

    fn cut_off_dc1(&self) -> Vec<BlockedPort> {
        let servers: Vec<&Machine> = self.servers.iter().map(|server| &server.machine).collect();
        let sites: Vec<&Machine> = self.sites.iter().collect();
        self.workload.oracle().moves.note_silence();
        step("cut the WAN", || cut_wan(&servers, &sites))
    }
}
