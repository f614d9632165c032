//! Carries out a restore's plan. Every write is a check-and-set, so it cannot replace what the plan has not shown.

use anyhow::anyhow;
use indicatif::ProgressBar;
use tribune_client::kv::{KvDeleteRequest, KvPutRequest};
use tribune_client::txn::{OPERATIONS_MAX, TxnOperation};
use tribune_client::{Client, Error};

use super::plan::{KeyRestorePlan, KeyRestoreStep, count_keys};
use crate::cli::output::{error_text, print, replace_controls};

/// Maximum bytes of keys and values in one transaction. In base64 they fit the default of `limits.txn_max_req_len`.
const BATCH_BYTES_MAX: usize = 256 << 10;

/// The writes of a restore so far.
struct KeyRestoreWriter<'a> {
    client: &'a Client,
    progress: ProgressBar,
    done: usize,
    /// Number of keys that were refused, each of which has been reported.
    refused: usize,
    /// Number of keys in the last request.
    in_flight: usize,
}

/// Makes the writes of `plan`, and returns the number of keys that were refused. An error says how far it got.
pub(super) async fn apply_plan(client: &Client, plan: &KeyRestorePlan) -> anyhow::Result<usize> {
    let total = plan.writes().count();
    let progress = ProgressBar::new(total as u64);
    let mut writer = KeyRestoreWriter { client, progress, done: 0, refused: 0, in_flight: 0 };
    let written = writer.write_batches(split_into_batches(plan.writes())).await;
    writer.progress.finish_and_clear();

    let Err(error) = written else {
        print(format!("Changed {}.\n", count_keys(writer.done)))?;
        return Ok(writer.refused);
    };
    let mut outcome = format!("Changed {} of {}", writer.done, count_keys(total));
    if matches!(error, Error::OutcomeUnknown(_)) {
        outcome += &format!(", and possibly {} more", writer.in_flight);
    }
    Err(anyhow!("Error restoring the keys: {}\n{outcome}. Repeat the command to restore the rest.", error_text(&error)))
}

fn split_into_batches<'a>(steps: impl Iterator<Item = &'a KeyRestoreStep>) -> Vec<Vec<&'a KeyRestoreStep>> {
    let mut batches: Vec<Vec<&KeyRestoreStep>> = Vec::new();
    let mut batch_bytes = 0;
    for step in steps {
        let bytes = step.key.len() + step.earlier.as_ref().map_or(0, |earlier| earlier.value.len());
        match batches.last_mut() {
            Some(batch) if batch.len() < OPERATIONS_MAX && batch_bytes + bytes <= BATCH_BYTES_MAX => {
                batch.push(step);
                batch_bytes += bytes;
            }
            _ => {
                batches.push(vec![step]);
                batch_bytes = bytes;
            }
        }
    }
    batches
}

impl KeyRestoreWriter<'_> {
    async fn write_batches(&mut self, batches: Vec<Vec<&KeyRestoreStep>>) -> Result<(), Error> {
        for batch in batches {
            if self.try_transaction(&batch).await? {
                self.done += batch.len();
            } else {
                for step in &batch {
                    self.write_key(step).await?;
                }
            }
            self.progress.inc(batch.len() as u64);
        }
        Ok(())
    }

    /// Writes the keys together. Returns false if nothing was written, because of a conflict or the size.
    async fn try_transaction(&mut self, batch: &[&KeyRestoreStep]) -> Result<bool, Error> {
        let to_operation = |step: &&KeyRestoreStep| match &step.earlier {
            Some(earlier) => TxnOperation::compare_and_set_key(&step.key, &earlier.value, earlier.flags, step.index),
            None => TxnOperation::compare_and_delete_key(&step.key, step.index),
        };
        let operations: Vec<_> = batch.iter().map(to_operation).collect();
        self.in_flight = batch.len();
        match self.client.transact(&operations).await {
            Ok(failures) => Ok(failures.is_empty()),
            Err(Error::Refused { status: 409 | 413, .. }) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Writes one key. Reports a refusal that concerns only this key, and returns any other error.
    async fn write_key(&mut self, step: &KeyRestoreStep) -> Result<(), Error> {
        self.in_flight = 1;
        let written = match &step.earlier {
            Some(earlier) => {
                let put = KvPutRequest::new(&step.key, earlier.value.clone()).flags(earlier.flags);
                self.client.put(&put.cas(step.index)).await
            }
            None => self.client.delete(&KvDeleteRequest::key(&step.key).cas(step.index)).await,
        };
        let reason = match written {
            Ok(true) => {
                self.done += 1;
                return Ok(());
            }
            Ok(false) => "it has changed in the meantime".to_owned(),
            Err(error @ (Error::Refused { status: 413, .. } | Error::InvalidArgument(_))) => error_text(&error),
            Err(error) => return Err(error),
        };
        self.refused += 1;
        self.progress.suspend(|| eprintln!("{}", replace_controls(&format!("Skipped {}: {reason}", step.key))));
        Ok(())
    }
}
