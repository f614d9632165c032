//! Runs the benchmarks that are tables of rows, and end in a ranking.
//!
//! All rounds of a row follow each other, so that no other row evicts what its warm-up has cached. The products take
//! turns within each round. The code blocks.

use std::path::PathBuf;
use std::thread;
use std::time::Duration;

use anyhow::{Result, anyhow};
use tokio::runtime::Handle;

use crate::figure::{
    DistantSites, Figure, KEY_CASES, KeyStore, LimitServer, Measurement, TRIP_CASES, TripCase, TripPause, WideRow,
    WideSite, WideSize,
};
use crate::ranking::KNOT;
use crate::record::Measure;
use crate::server::Program;
use crate::{Arguments, Bench, resolve_peer};

/// Options for the benchmarks `keys`, `wide` and `wan-trips`.
#[derive(Debug, clap::Args)]
pub(crate) struct ComparisonArguments {
    /// Measure only the rows of keys, wide and wan-trips whose names contain all words of one of these filters, such
    /// as "dns agent,rack"
    #[arg(long, value_delimiter = ',')]
    rows: Vec<String>,
    /// etcd binary to compare keys against
    #[arg(long)]
    etcd: Option<PathBuf>,
    /// knotd binary that serves the same DNS answers in wide, to show the limit of the machine
    #[arg(long)]
    knot: Option<PathBuf>,
    /// nginx binary that serves the same HTTP responses in wide
    #[arg(long)]
    nginx: Option<PathBuf>,
    /// Seconds of the long pause in wan-trips
    #[arg(long, default_value_t = 95)]
    pause_seconds: u64,
    #[command(flatten)]
    size: WideSize,
}

/// A product, and the function that measures one round of a row on it.
struct Contender<'a> {
    label: &'a str,
    round: Box<dyn FnMut() -> Result<f64> + 'a>,
}

impl ComparisonArguments {
    fn selects(&self, measure: Measure) -> bool {
        let name = measure.name.to_lowercase();
        let matches = |filter: &String| filter.to_lowercase().split_whitespace().all(|word| name.contains(word));
        self.rows.is_empty() || self.rows.iter().any(matches)
    }
}

impl Bench {
    /// Measures keys, locks and watches on three members of each product.
    pub(crate) fn keys(&mut self, programs: &[Program]) {
        let cases: Vec<_> = KEY_CASES.iter().filter(|case| self.arguments.comparison.selects(case.measure)).collect();
        if !self.arguments.only.contains(&Figure::Keys) || cases.is_empty() {
            return;
        }
        let mut stores = self.start_all("three servers", programs, |program, _| KeyStore::start(program));
        if let Some(path) = &self.arguments.comparison.etcd {
            match resolve_peer(path).and_then(|path| KeyStore::start_etcd(&path)) {
                Ok(store) => stores.push(("etcd", store)),
                Err(error) => self.fail("three members of etcd", &error),
            }
        }

        let duration = self.options.duration;
        for case in cases {
            let mut contenders = Vec::new();
            for (label, store) in stores.iter().filter(|(_, store)| store.supports(case)) {
                contenders.push(Contender { label, round: Box::new(move || store.round(case, duration)) });
            }
            self.take_turns(case.measure, self.arguments.rounds, contenders);
        }
    }

    /// Measures every feature through every interface.
    pub(crate) fn wide(&mut self, programs: &[Program]) {
        let size = self.arguments.comparison.size;
        let mut rows = WideRow::all(size);
        rows.retain(|row| self.arguments.comparison.selects(row.measure));
        if !self.arguments.only.contains(&Figure::Wide) || rows.is_empty() {
            return;
        }
        let sites = self.start_all("two datacenters and their data", programs, |program, _| {
            let site = WideSite::start(program, size)?;
            site.settle().map(|()| site)
        });

        let duration = self.options.duration;
        for row in &rows {
            let mut contenders = Vec::new();
            for (label, site) in &sites {
                match Measurement::prepare(row, site) {
                    Ok(Some(it)) => contenders.push(Contender { label, round: Box::new(move || it.round(duration)) }),
                    Ok(None) => {}
                    Err(error) => self.fail(&format!("\"{}\" of {label}", row.measure.name), &error),
                }
            }
            if let Some((_, ours)) = sites.iter().find(|(label, _)| *label == programs[0].label) {
                match self.limit_of(row, ours) {
                    Ok(limit) => contenders.extend(limit),
                    Err(error) => self.fail(&format!("the limit of \"{}\"", row.measure.name), &error),
                }
            }
            self.take_turns(row.measure, row.rounds(self.arguments.rounds), contenders);
        }
    }

    /// Starts Knot or nginx with the answers of `ours`, if the row has a limit and that binary was given.
    fn limit_of<'a>(&self, row: &WideRow, ours: &'a WideSite) -> Result<Option<Contender<'a>>> {
        let ComparisonArguments { knot, nginx, .. } = &self.arguments.comparison;
        let Some(label) = LimitServer::label(row) else { return Ok(None) };
        let Some(path) = (if label == KNOT { knot } else { nginx }) else { return Ok(None) };
        let Some(mut measurement) = Measurement::prepare(row, ours)? else { return Ok(None) };
        let server = LimitServer::take_over(&mut measurement, &resolve_peer(path)?)?;
        let duration = self.options.duration;
        let round = move || {
            let _running = &server;
            measurement.round(duration)
        };
        Ok(Some(Contender { label, round: Box::new(round) }))
    }

    /// Measures the paths between two distant sites. Each product has its own line.
    pub(crate) fn wan_trips(&mut self, programs: &[Program]) {
        let cases: Vec<_> = TRIP_CASES.iter().filter(|case| self.arguments.comparison.selects(case.measure)).collect();
        if !self.arguments.only.contains(&Figure::WanTrips) || cases.is_empty() {
            return;
        }
        let mut products = self.start_all("two distant sites", programs, DistantSites::start);
        for case in cases {
            self.progress.set_status(case.measure.name.to_owned());
            self.share_pauses(case, products.iter_mut().filter(|(_, sites)| sites.supports(case)).collect());
        }
    }

    /// Measures one row. In each round, all products warm up, wait together, and are then timed in turn.
    fn share_pauses(&mut self, case: &TripCase, mut products: Vec<&mut (&str, DistantSites)>) {
        let (seconds, rounds) = match case.pause {
            TripPause::None => (0, self.arguments.rounds),
            TripPause::Seconds(seconds) => (seconds, self.arguments.rounds),
            TripPause::Long => (self.arguments.comparison.pause_seconds, 1),
        };
        // Without a pause, the warm-up of one product must not become the pause of another.
        let group = if seconds == 0 { 1 } else { products.len().max(1) };
        for _ in 0..rounds {
            let mut readings = Vec::new();
            for together in products.chunks_mut(group) {
                let warm_ups: Vec<_> = together.iter_mut().map(|(_, sites)| sites.warm_up(case)).collect();
                thread::sleep(Duration::from_secs(seconds));
                for ((_, sites), warm_up) in together.iter_mut().zip(warm_ups) {
                    readings.push(warm_up.and_then(|()| sites.round(case)));
                }
            }
            // Those that have succeeded go on, in reverse order.
            for (product, reading) in std::mem::take(&mut products).into_iter().zip(readings) {
                if self.note_row(case.measure, product.0, reading) {
                    products.insert(0, product);
                }
            }
        }
    }

    /// Starts all products at once, because most of that time is spent waiting. Returns those that have started.
    fn start_all<'a, T: Send>(
        &mut self,
        description: &str,
        programs: &'a [Program],
        start: impl Fn(&Program, &Arguments) -> Result<T> + Sync,
    ) -> Vec<(&'a str, T)> {
        self.progress.set_status(format!("starting {description}"));
        let runtime = Handle::current();
        let arguments = &self.arguments;
        let start = |program| {
            let _entered = runtime.enter();
            start(program, arguments)
        };
        let results: Vec<_> = thread::scope(|scope| {
            let threads: Vec<_> = programs.iter().map(|program| scope.spawn(move || start(program))).collect();
            threads.into_iter().map(|thread| thread.join().unwrap_or(Err(anyhow!("the setup panicked")))).collect()
        });

        let mut started = Vec::new();
        for (program, result) in programs.iter().zip(results) {
            match result {
                Ok(product) => started.push((program.label.as_str(), product)),
                Err(error) => self.fail(&format!("{description} of {}", program.label), &error),
            }
        }
        started
    }

    /// Measures one row. A product that fails in any round gets no result, because the others would flatter it.
    fn take_turns(&mut self, measure: Measure, rounds: usize, mut contenders: Vec<Contender<'_>>) {
        self.progress.set_status(measure.name.to_owned());
        for _ in 0..rounds {
            contenders.retain_mut(|contender| {
                let reading = (contender.round)();
                self.note_row(measure, contender.label, reading)
            });
            contenders.reverse();
        }
    }

    /// Records one reading, or discards all of this row and product. Returns whether it has succeeded.
    fn note_row(&mut self, measure: Measure, label: &str, reading: Result<f64>) -> bool {
        let has_succeeded = reading.is_ok();
        if !has_succeeded {
            self.records.series.retain(|series| series.measure != measure || series.server != label);
        }
        self.note(&format!("\"{}\"", measure.name), 0, label, reading.map(|value| vec![(measure, value)]));
        has_succeeded
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::Arguments;

    #[test]
    fn a_filter_selects_the_rows_with_all_of_its_words() {
        let arguments = Arguments::parse_from(["tribune-bench", "--rows", "dns Agent,rack"]).comparison;
        let selects = |name| arguments.selects(Measure::lower(name, ""));
        assert!(selects("DNS SRV, 10 names, agent") && selects("HTTP services of one rack, server"));
        assert!(!selects("DNS SRV, 10 names, server"));
    }
}
