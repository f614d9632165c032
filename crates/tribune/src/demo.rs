//! A local demo of two federated datacenters. By default they have three servers and one, each in its own process, with
//! throwaway certificates, services with real checks, and a WAN link that can be cut.
//!
//! ```text
//!   plan ─▶ certificates, configuration ─▶ process        the agents
//!     └───▶ instance, link                                 the checked services and the WAN link
//!   running_demo owns all of it and observes it (view); tour changes it; screen and guide
//!   print; keys reads the terminal
//! ```
//!
//! Read the modules in this order.

mod ports;

mod plan;

mod dir;

mod configuration;

mod certificates;

mod process;

mod instance;

mod link;

mod view;

mod screen;

mod guide;

mod running_demo;

mod tour;

mod quorum_loss;

mod keys;

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, bail};
use nix::sys::signal::Signal;
use tribune_api::duration_text::DurationPrecision::Fractional;
use tribune_api::duration_text::format_duration;

pub(crate) use keys::KeyPresses;

use crate::signals::HandledSignals;
use running_demo::RunningDemo;
use screen::Screen;

const COMMANDS_HEADING: &str = "Try these in another terminal";

/// Timeout for the whole scripted tour.
const SCRIPT_WAIT: Duration = Duration::from_secs(900);

/// Runs the demo with `servers` servers in the first datacenter until a key or signal stops it. With `script`, runs the
/// scripted tour and then exits unless `keep_alive` is set. Fails if a step does not have the expected result.
pub(crate) fn run(servers: u8, script: bool, keep_alive: bool) -> anyhow::Result<ExitCode> {
    // Use one thread: the parent-death signal fires when the spawning thread exits, so that thread must stay alive.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let ended = runtime.block_on(run_until_signal(servers, script, keep_alive));
    // A thread may still be blocked waiting for a key press.
    runtime.shutdown_background();
    ended
}

async fn run_until_signal(servers: u8, script: bool, keep_alive: bool) -> anyhow::Result<ExitCode> {
    // SIGHUP arrives when the terminal is closed.
    let mut signals = HandledSignals::listen(&[Signal::SIGINT, Signal::SIGTERM, Signal::SIGHUP])?;
    let mut screen = Screen::new();
    screen.heading("Tribune demo: two federated datacenters on this machine");
    let mut demo = tokio::select! {
        stage = RunningDemo::start(servers, screen) => stage?,
        _ = signals.next() => return Ok(ExitCode::FAILURE),
    };
    let result = tokio::select! {
        result = run_tour(&mut demo, script, keep_alive) => result,
        _ = signals.next() => {
            demo.screen.heading("Stopped by a signal");
            if script { Err(anyhow::anyhow!("the tour was interrupted")) } else { Ok(()) }
        }
    };

    demo.screen.text("\n  stopping the agents and removing their files");
    tokio::select! {
        () = demo.stop_agents() => {}
        _ = signals.next() => {}
    }
    result.map(|()| ExitCode::SUCCESS)
}

async fn run_tour(demo: &mut RunningDemo, script: bool, keep_alive: bool) -> anyhow::Result<()> {
    tour::wait_until_ready(demo).await?;
    let took = format_duration(demo.started_at.elapsed(), Fractional);
    let pages = guide::web_address(&demo.plan);
    demo.screen.text(&format!("\nReady in {took}. Watch it live in the web UI: {pages}"));
    if script {
        show_servers(demo);
        let tour = tokio::time::timeout(SCRIPT_WAIT, tour::run_script(demo));
        tour.await
            .with_context(|| format!("the tour timed out after {}", format_duration(SCRIPT_WAIT, Fractional)))??;
        if !demo.problems.is_empty() {
            bail!("unexpected results:\n  {}", demo.problems.join("\n  "));
        }
        demo.screen.heading(&format!("Tour completed in {}", format_duration(demo.started_at.elapsed(), Fractional)));
        if !keep_alive {
            return Ok(());
        }
        demo.screen.heading(&format!("Web UI: {pages}"));
    }
    run_interactive(demo).await
}

/// Runs the step for each key press until the user quits.
async fn run_interactive(demo: &mut RunningDemo) -> anyhow::Result<()> {
    let mut keys = KeyPresses::open();
    // Together with the lines of the start, this fits a terminal of 80 by 24.
    demo.screen.heading(COMMANDS_HEADING);
    demo.screen.text(guide::first_commands(&demo.plan).trim_end());
    show_keys(demo, &keys);
    loop {
        let key = tokio::select! {
            key = keys.next_key() => key,
            failed = demo.keep_refreshing() => return failed,
        };
        match key {
            'w' => tour::toggle_link(demo).await?,
            'i' => tour::toggle_instance(demo).await?,
            'f' => tour::toggle_failover(demo).await?,
            'l' => tour::kill_leader(demo).await?,
            'k' => quorum_loss::kill_quorum(demo).await?,
            'h' | '?' => show_guide(demo, &keys),
            'q' => return Ok(()),
            _ => {}
        }
    }
}

fn show_guide(demo: &mut RunningDemo, keys: &KeyPresses) {
    demo.screen.heading(&format!("Web UI: {}", guide::web_address(&demo.plan)));
    show_servers(demo);
    demo.screen.heading(COMMANDS_HEADING);
    demo.screen.text(guide::commands(&demo.plan, &program_path()).trim_end());
    show_keys(demo, keys);
}

fn show_servers(demo: &mut RunningDemo) {
    demo.screen.text(&format!("\n{}", guide::server_table(&demo.plan).trim_end()));
}

fn show_keys(demo: &mut RunningDemo, keys: &KeyPresses) {
    demo.screen.heading("Keys");
    let lines = guide::KEYS.map(|(key, about)| format!("  {key}  {about}\n"));
    demo.screen.text(lines.concat().trim_end());
    if !keys.is_terminal() {
        demo.screen.text("Without a terminal, stop the demo with SIGTERM, or use -script for a tour.");
    }
}

/// Returns the path of this binary, relative to the current directory if possible.
fn program_path() -> String {
    let path = std::env::current_exe().unwrap_or_else(|_| "tribune".into());
    let current_dir = std::env::current_dir().unwrap_or_default();
    path.strip_prefix(&current_dir).unwrap_or(&path).display().to_string()
}
