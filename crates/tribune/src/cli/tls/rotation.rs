//! `tribune tls ca rotate`: starts a rotation of the built-in CA, and shows its progress.

use std::time::{Duration, Instant};

use anyhow::{bail, ensure};
use tribune_client::ca::{self, CaStatusBody};

use crate::cli::backup::SAVE_ADVICE;
use crate::cli::connection::{ConnectionArguments, block_on};
use crate::cli::output::{CommandResult, request_failed, succeed_with};

/// Interval between requests for the progress.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);

/// How long the servers may take to retire the old root. It leaves room for a change of the leader.
const RETIREMENT_WAIT: Duration = Duration::from_secs(180);

/// How long the hosts and datacenters that are online may take to confirm the retirement.
const CONFIRMATION_WAIT: Duration = Duration::from_secs(30);

/// Replaces the CA of a datacenter that `tribune init` or `tribune join` has set up, without interrupting requests.
/// Hosts and datacenters that are offline get the new CA when they reconnect.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct CaRotateArguments {
    #[command(flatten)]
    connection: ConnectionArguments,
}

pub(super) fn run(arguments: &CaRotateArguments) -> CommandResult {
    let client = arguments.connection.build_client()?;
    let summary = block_on(async {
        let started = client.rotate_ca().await.map_err(|error| request_failed("Error rotating the CA", &error))?;
        wait_for_ca(&arguments.connection, started.generation).await
    })?;
    succeed_with(summary)
}

/// Prints the progress until the CA has at least this generation and no rotation is pending. Returns the summary.
pub(in crate::cli) async fn wait_for_ca(connection: &ConnectionArguments, generation: u32) -> anyhow::Result<String> {
    let started = Instant::now();
    let mut retired: Option<Instant> = None;
    let mut printed = String::new();
    loop {
        tokio::time::sleep(PROGRESS_INTERVAL).await;
        // A new client reads this host's roots again. A failure, as during an election, does not stop the rotation.
        let client = connection.build_client()?;
        let status = match client.query(&ca::status()).await {
            Ok(response) => response.value,
            Err(_) if started.elapsed() < RETIREMENT_WAIT => continue,
            Err(error) => {
                return Err(request_failed(
                    "Error reading the progress of the CA rotation, which continues on the servers",
                    &error,
                ));
            }
        };

        let is_retired = !status.rotating && status.generation >= generation;
        let awaited = status.describe_outdated(|peer| peer.reachable);
        if is_retired && (awaited.is_none() || retired.get_or_insert_with(Instant::now).elapsed() > CONFIRMATION_WAIT) {
            return Ok(summary(&status));
        }
        if !is_retired && started.elapsed() > RETIREMENT_WAIT {
            ensure!(
                status.generation >= generation,
                "the servers have no new CA key, probably because the leader failed before they had copied it: run \
                 tribune tls ca rotate"
            );
            bail!("the old root has not been retired yet. The servers keep trying: see tribune status, and their logs");
        }

        if !status.rotating && status.generation < generation {
            // The leader has failed before another server had copied the key. The next round repeats a failed request.
            let _outcome = client.rotate_ca().await;
        }

        let progress = match (is_retired, awaited) {
            (true, Some(awaited)) => format!("The old root is retired. Waiting for {awaited}."),
            (false, Some(awaited)) => format!("The CA has a new key. Waiting for {awaited} to use it."),
            (_, None) => "Waiting for the servers to retire the old root of the CA.".to_owned(),
        };
        if progress != printed {
            eprintln!("{progress}");
            printed = progress;
        }
    }
}

fn summary(status: &CaStatusBody) -> String {
    let mut text = format!("Rotated the CA to generation {}. The servers reject the old key.\n", status.generation);
    if let Some(outdated) = status.describe_outdated(|_| true) {
        text.push_str(&format!(
            "These hosts or datacenters may trust the old key until they connect again: {outdated}.\n"
        ));
    }
    text.push_str(
        "Every enrolled server can fetch the new key. If the disk of one has leaked, run: tribune expel NAME\n",
    );
    text.push_str("HTTPS clients trust the old key until you give them ca.pem from the data directory of any agent.\n");
    text.push_str(&format!("Earlier backups have the old key.\n{SAVE_ADVICE}\n"));
    text
}
