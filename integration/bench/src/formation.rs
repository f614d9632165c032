//! Runs the benchmarks that need their own servers: a fresh server, a three-server cluster, or a federation.

use serde_json::json;
use tribune_integration::{ClusterSettings, TestCluster};

use crate::Bench;
use crate::figure::{
    self, APPLIED_KEYS, AppliedSites, BackedUpServer, Distance, DistantSites, Figure, FleetFigure, LossyFederation,
    ProductionLoad, ProductionShape, ReadRates, WAN_INSTANCES,
};
use crate::server::Program;

impl Bench {
    /// Measures memory per watcher, once for each binary.
    pub(crate) async fn parked(&mut self, programs: &[Program]) {
        if !self.arguments.only.contains(&Figure::Parked) {
            return;
        }
        for program in programs {
            self.progress.set_status(format!("{}: measuring memory per watcher", program.label));
            let readings = figure::parked(program).await;
            self.note("Parked", 0, &program.label, readings);
        }
    }

    /// Runs the Nacos benchmarks, which have no counterpart in a peer.
    pub(crate) async fn nacos(&mut self, program: &Program) {
        if self.arguments.only.contains(&Figure::Nacos) {
            self.progress.set_status(format!("{}: measuring Nacos clients, for about three minutes", program.label));
            let readings = figure::nacos(program, self.arguments.rounds).await;
            self.note("Nacos", 0, &program.label, readings);
        }
    }

    /// Measures backups at each size, one binary after the other.
    pub(crate) fn backups(&mut self, programs: &[Program]) {
        if !self.arguments.only.contains(&Figure::Backup) {
            return;
        }
        let rounds = self.arguments.rounds;
        for megabytes in self.arguments.backup_megabytes.clone() {
            for program in programs {
                let label = &program.label;
                let description = format!("backups of {megabytes} MB");
                self.progress.set_status(format!("{label}: loading {megabytes} MB"));
                let server = match BackedUpServer::start(program, megabytes) {
                    Ok(server) => server,
                    Err(error) => {
                        self.fail(&format!("{description} of {label}"), &error);
                        continue;
                    }
                };
                // All saves come first, because the memory that a restore frees would hide what they take.
                for round in 1..=rounds {
                    self.progress.set_status(format!("{label}: saving {megabytes} MB, round {round} of {rounds}"));
                    self.note(&description, megabytes, label, server.save());
                }
                for round in 1..=rounds {
                    self.progress.set_status(format!("{label}: restoring {megabytes} MB, round {round} of {rounds}"));
                    self.note(&description, megabytes, label, server.restore());
                }
            }
        }
    }

    /// Measures `tribune apply` and `export`, which have no counterpart in a peer.
    pub(crate) fn directories(&mut self, program: &Program) {
        if !self.arguments.only.contains(&Figure::Apply) {
            return;
        }
        let label = &program.label;
        self.progress.set_status(format!("{label}: starting three datacenters"));
        let sites = match AppliedSites::start(program) {
            Ok(sites) => sites,
            Err(error) => return self.fail(&format!("apply of {label}"), &error),
        };
        let rounds = self.arguments.rounds;
        for round in 1..=rounds {
            self.progress.set_status(format!("{label}: applying a directory, round {round} of {rounds}"));
            self.note("apply", APPLIED_KEYS, label, sites.round());
        }
    }

    /// Runs the three-server benchmarks, alternating between one cluster per binary.
    pub(crate) async fn clustered(&mut self, programs: &[Program]) {
        let selected: Vec<_> =
            Figure::CLUSTERED.into_iter().filter(|figure| self.arguments.only.contains(figure)).collect();
        if selected.is_empty() {
            return;
        }

        let mut clusters = Vec::new();
        for program in programs {
            self.progress.set_status(format!("{}: starting three servers", program.label));
            let performance = json!({"performance": {"raft_multiplier": self.arguments.raft_multiplier}});
            let settings = ClusterSettings {
                program: program.under_test(),
                configuration: performance,
                ..ClusterSettings::default()
            };
            match tokio::task::block_in_place(|| TestCluster::start_with(settings)) {
                Ok(cluster) => clusters.push((&program.label, cluster)),
                Err(error) => self.fail(&format!("three servers of {}", program.label), &error),
            }
        }

        for figure in selected {
            let failover = figure == Figure::Failover;
            let rounds = if failover { self.arguments.kills } else { self.arguments.rounds };
            let instances = match self.arguments.sizes.last() {
                Some(&size) if figure == Figure::Install => size,
                _ => 0,
            };
            for round in 1..=rounds {
                for (label, cluster) in &mut clusters {
                    self.progress.set_status(format!("{label}: {figure:?}, round {round} of {rounds}"));
                    let readings = figure.clustered(cluster, instances, &self.options).await;
                    self.note(&format!("{figure:?}"), instances, label, readings);
                }
                clusters.reverse();
            }
        }
    }

    /// Runs the two-datacenter benchmarks at both distances.
    pub(crate) async fn federated(&mut self, programs: &[Program]) {
        if !self.arguments.only.contains(&Figure::Wan) {
            return;
        }
        for distance in Distance::ALL {
            let mut federations = Vec::new();
            for program in programs {
                self.progress.set_status(format!("{}: starting two datacenters, {distance:?}", program.label));
                match distance.start(program).await {
                    Ok(federation) => federations.push((&program.label, federation)),
                    Err(error) => self.fail(&format!("wan, {distance:?} of {}", program.label), &error),
                }
            }
            let rounds = self.arguments.rounds;
            for round in 1..=rounds {
                for (label, federation) in &federations {
                    self.progress.set_status(format!("{label}: wan, {distance:?}, round {round} of {rounds}"));
                    let readings = figure::wan(federation, distance, &self.options).await;
                    self.note(&format!("wan, {distance:?}"), WAN_INSTANCES, label, readings);
                }
                federations.reverse();
            }
        }
    }

    /// Measures the production shape. The binaries alternate for each load in each round. Blocks.
    pub(crate) fn production(&mut self, programs: &[Program]) {
        if !self.arguments.only.contains(&Figure::Production) {
            return;
        }
        let mut shapes = Vec::new();
        for program in programs {
            self.progress.set_status(format!("{}: starting the production shape", program.label));
            match ProductionShape::start(program) {
                Ok(shape) => shapes.push((&program.label, shape)),
                Err(error) => self.fail(&format!("production of {}", program.label), &error),
            }
        }

        let rounds = self.arguments.rounds;
        for round in 1..=rounds {
            self.progress.set_status(format!("production, round {round} of {rounds}"));
            for load in ProductionLoad::ALL {
                for (label, shape) in &shapes {
                    let readings = shape.round(load, self.options.duration);
                    self.note(&format!("production, {load:?}"), WAN_INSTANCES, label, readings);
                }
            }
            shapes.reverse();
        }
    }

    /// Measures idle federations of each size, one at a time. The size of a reading is the number of datacenters.
    pub(crate) fn idle(&mut self, programs: &[Program]) {
        if !self.arguments.only.contains(&Figure::WanIdle) {
            return;
        }
        for size in self.arguments.idle.datacenters.clone().into_iter().map(usize::from) {
            for program in programs {
                self.progress.set_status(format!("{}: measuring {size} idle datacenters", program.label));
                let readings = tokio::task::block_in_place(|| figure::wan_idle(program, size, &self.arguments.idle));
                self.note(&format!("wan-idle, {size} datacenters"), size, &program.label, readings);
            }
        }
    }

    /// Measures forwarded reads on a line with packet loss, for one binary at a time. Blocks.
    pub(crate) fn lossy(&mut self, programs: &[Program]) {
        if !self.arguments.only.contains(&Figure::WanRead) {
            return;
        }
        for program in programs {
            self.progress.set_status(format!("{}: starting two datacenters on a lossy line", program.label));
            let federation = match LossyFederation::start(program) {
                Ok(federation) => federation,
                Err(error) => {
                    self.fail(&format!("wan-read of {}", program.label), &error);
                    continue;
                }
            };
            let rounds = self.arguments.rounds;
            for round in 1..=rounds {
                self.progress.set_status(format!("{}: wan-read, round {round} of {rounds}", program.label));
                for size in LossyFederation::SIZES {
                    self.note(&format!("wan-read at {size} instances"), size, &program.label, federation.round(size));
                }
            }
        }
    }

    /// Measures two distant sites, for one binary at a time. The faults come last. Blocks.
    pub(crate) fn distant(&mut self, programs: &[Program]) {
        if !self.arguments.only.contains(&Figure::WanLossy) {
            return;
        }
        let rounds = self.arguments.rounds;
        for program in programs {
            let label = &program.label;
            self.progress.set_status(format!("{label}: starting two distant sites"));
            let mut sites = match DistantSites::start(program, &self.arguments) {
                Ok(sites) => sites.with_loss(),
                Err(error) => {
                    self.fail(&format!("wan-lossy of {label}"), &error);
                    continue;
                }
            };
            for round in 1..=rounds {
                self.progress.set_status(format!("{label}: wan-lossy, requests, round {round} of {rounds}"));
                self.note("wan-lossy, requests", 0, label, sites.requests());
            }
            for round in 1..=rounds {
                self.progress.set_status(format!("{label}: wan-lossy, hung leader, round {round} of {rounds}"));
                self.note("wan-lossy, hung leader", 0, label, sites.hang_leader());
            }
            self.progress.set_status(format!("{label}: wan-lossy, cut line"));
            self.note("wan-lossy, cut line", 0, label, sites.cut_line());
        }
    }

    /// Measures the selected fleet figures. Blocks.
    pub(crate) fn fleet(&mut self, programs: &[Program]) {
        if !self.arguments.only.contains(&Figure::Fleet) {
            return;
        }
        for figure in self.arguments.fleet.figures() {
            if figure == FleetFigure::Reads {
                self.read_rates(programs);
                continue;
            }
            for size in figure.sizes(&self.arguments.sizes, &self.arguments.fleet) {
                self.progress.set_status(format!("fleet: {figure:?} at size {size}"));
                for (program, readings) in figure.measure(programs, size) {
                    self.note(&format!("{figure:?} at size {size}"), size, &program.label, readings);
                }
            }
        }
    }

    /// Measures each kind of read in rounds, alternating between one deployment per binary.
    fn read_rates(&mut self, programs: &[Program]) {
        let mut deployments = Vec::new();
        for program in programs {
            self.progress.set_status(format!("{}: starting two datacenters and a client agent", program.label));
            match ReadRates::start(program) {
                Ok(deployment) => deployments.push((&program.label, deployment)),
                Err(error) => self.note("Reads", WAN_INSTANCES, &program.label, Err(error)),
            }
        }

        let rounds = self.arguments.rounds;
        for round in 1..=rounds {
            self.progress.set_status(format!("fleet: Reads, round {round} of {rounds}"));
            for read in &ReadRates::READS {
                for (label, deployment) in &deployments {
                    self.note("Reads", WAN_INSTANCES, label, deployment.round(read, self.options.duration));
                }
            }
            deployments.reverse();
        }
    }
}
