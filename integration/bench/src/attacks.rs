//! Measures how hostile clients affect other clients: runs each attack in [`tribune_integration::attack`] against each
//! binary.

mod legitimate_client;
mod outcome;
mod table;
mod trial;

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};
use serde_json::{Value, json};
use tribune_integration::attack::{ATTACKS, Attack};

use crate::machine::MachineInfo;
use crate::progress::Progress;
use crate::report;
use crate::server::Program;
use outcome::Outcome;

/// Options for the attack benchmark.
#[derive(Debug, clap::Args)]
pub(crate) struct AttackArguments {
    /// Attacks to run (default: all)
    #[arg(value_name = "NAME", value_parser = named)]
    chosen: Vec<&'static Attack>,
    /// Duration of each attack, and of the baseline before it, in seconds
    #[arg(long, default_value_t = 3.0)]
    seconds: f64,
    /// Number of trials per attack, each on fresh servers
    #[arg(long, default_value_t = 1)]
    tries: usize,
    /// Time budget in minutes; no attack starts after it
    #[arg(long, default_value_t = 6.0)]
    minutes: f64,
    /// Scale factor for the servers' election timeouts, from 1 to 10 (Tribune and Consul both default to 5)
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=10))]
    raft_multiplier: u8,
}

/// The result of one attack against one binary.
struct AttackRow {
    attack: &'static Attack,
    server: String,
    outcome: Result<Outcome>,
}

fn named(name: &str) -> Result<&'static Attack> {
    let names: Vec<_> = ATTACKS.iter().map(|attack| attack.name).collect();
    Attack::named(name).ok_or_else(|| anyhow!("known attacks are {}", names.join(", ")))
}

/// Runs the attacks and prints the results. Also writes them to the file `json`, if given.
pub(crate) async fn run(
    arguments: &AttackArguments,
    programs: &[Program],
    progress: &Progress,
    json: Option<&Path>,
) -> Result<()> {
    let machine = MachineInfo::detect();
    let end = Instant::now() + Duration::from_secs_f64(arguments.minutes * 60.0);
    let attacks: Vec<_> = match &arguments.chosen[..] {
        [] => ATTACKS.iter().collect(),
        chosen => chosen.to_vec(),
    };
    let mut rows = Vec::new();
    for attack in &attacks {
        for program in programs {
            let number = rows.len() + 1;
            let all = attacks.len() * programs.len();
            progress.set_status(format!("{number} of {all}, {}: {}", program.label, attack.about));
            rows.push(AttackRow {
                attack,
                server: program.label.clone(),
                outcome: tries(attack, program, arguments, end).await,
            });
        }
    }

    progress.end();
    println!("{}", machine.line());
    programs.iter().for_each(|program| println!("{}: {}", program.label, program.version));
    table::print(&rows);
    let Some(path) = json else { return Ok(()) };
    report::write_json(
        path,
        &json!({"machine": machine, "attacks": rows.iter().map(AttackRow::json).collect::<Vec<_>>()}),
    )
}

async fn tries(
    attack: &'static Attack,
    program: &Program,
    arguments: &AttackArguments,
    end: Instant,
) -> Result<Outcome> {
    ensure!(Instant::now() < end, "time budget of {} minutes exhausted", arguments.minutes);
    let mut outcome = trial::once(attack, program, arguments).await?;
    for _ in 1..arguments.tries {
        if Instant::now() < end {
            outcome.merge(&trial::once(attack, program, arguments).await?)?;
        }
    }
    Ok(outcome)
}

impl AttackArguments {
    fn duration(&self) -> Duration {
        Duration::from_secs_f64(self.seconds)
    }
}

impl AttackRow {
    fn json(&self) -> Value {
        let outcome = match &self.outcome {
            Ok(outcome) => outcome.json(),
            Err(error) => json!({"not_measured": format!("{error:#}")}),
        };
        json!({"attack": self.attack.name, "server": self.server, "outcome": outcome})
    }
}
